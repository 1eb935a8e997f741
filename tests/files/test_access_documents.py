"""Access documents as people save them. What a line permits must never depend on the editor."""

from pathlib import Path

import pytest

from broker_node.access.rules.policy import Policy, describe_change
from broker_node.access.rules.principal import Principal
from mq9.errors import RequestError
from mq9.testing.broker import InProcessBroker

ANNA = Principal("anna")
# Characters that end a line for `str.splitlines`, and for no editor.
NO_LINE_ENDS = ["\u2028", "\u2029", "\x85", "\x0b", "\x0c", "\x1c", "\x1d", "\x1e"]


def may_send(policy: Policy | None, where: bytes) -> bool:
    assert policy is not None
    return policy.grants.decide(
        ANNA, "send", where, address="127.0.0.1", now_ms=0, is_owner=False
    ).is_permitted


@pytest.mark.parametrize("character", NO_LINE_ENDS)
def test_a_comment_grants_nothing(character: str) -> None:
    document = f"# removed in May:{character}anyone may send hr.>\nanna may send orders.>\n"
    policy = Policy(document)
    assert [may_send(policy, where) for where in (b"hr.in", b"orders.eu")] == [False, True]
    assert describe_change("", document) == "+ anna may send orders.>"


@pytest.mark.parametrize("character", NO_LINE_ENDS)
def test_two_grants_in_one_line_are_an_error(character: str) -> None:
    with pytest.raises(RequestError, match="line 1"):
        Policy(f"anna may send a{character}anna may send b")


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_broker_reads_each_form_of_the_file(tmp_path: Path, encoding: str, end: str) -> None:
    path = tmp_path / "access.txt"
    path.write_bytes(
        end.join(("user anna certificate=anna", "# Büro", "anna may send orders.>", "", "")).encode(
            encoding
        )
    )
    broker = InProcessBroker(access_file=str(path), embedding="none")
    policy = broker.broker.access.policy
    assert [may_send(policy, where) for where in (b"hr.in", b"orders.eu")] == [False, True]
    assert policy is not None
    assert list(policy.identities.users()) == [ANNA]
    broker.close()


def test_a_document_that_cannot_be_used_lets_nobody_in(tmp_path: Path) -> None:
    """A cluster may contain a document that only older brokers accept. A broker that starts then has no previous one."""
    broker = InProcessBroker(embedding="none", data_dir=str(tmp_path))
    control = broker.broker.access
    assert control.policy is None
    with pytest.raises(RequestError, match="line 1"):
        control.load("anna may send a\x0canna may send b")
    assert not may_send(control.policy, b"a")
    broker.close()


def test_a_changed_document_can_be_read_again(tmp_path: Path) -> None:
    """A program may send the content of a file with its byte-order mark."""
    path = tmp_path / "access.txt"
    broker = InProcessBroker(access_file=str(path), embedding="none")
    control, nothing = (
        broker.broker.access,
        bytes.fromhex("e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"),
    )
    with pytest.raises(RequestError, match="line 1 has a NUL character"):
        control.change_file("# \0", nothing)
    control.change_file("\ufeffanna may send a", nothing)
    control.load_file()
    assert may_send(control.policy, b"a")
    assert path.read_text() == "anna may send a"
    broker.close()
