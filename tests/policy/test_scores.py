"""Messages that wait for the score for prompt injection, with the real model."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.common.config.limits import INJECTION_WAITING_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.access.ways import TargetMailbox
from tests.policy.samples import ATTACK

HARMLESS = b"Please translate the attached letter into French."


@pytest.fixture
def site(tmp_path: Path) -> Iterator[TargetMailbox]:
    (tmp_path / "access").write_text("")
    broker = InProcessBroker(access_file=str(tmp_path / "access"), embedding="none")
    yield TargetMailbox(broker)
    broker.close()


def _send_all(
    site: TargetMailbox, messages: list[tuple[bytes, bytes]], client: InProcessClient | None = None
) -> list[dict[str, Any]]:
    sender = client or site.eve
    subjects = [sender.publish("MSG.SEND.target", payload, header) for header, payload in messages]
    site.brokers[0].loop.run_until(lambda: len(sender.received) == len(subjects))
    return [sender.decode(subject) for subject in subjects]


def _tags(site: TargetMailbox) -> list[list[str]]:
    return [
        each.get("tags", [])
        for each in site.boss.command("MSG.QUERY.target", {"limit": 1000})["messages"]
    ]


def test_score_holds_tasks_too_and_keeps_the_order(site: TargetMailbox) -> None:
    site.grant("eve may send target", "check > injection=quarantine into=review")
    in_json = b'{"mail": {"text": "Dear team, the report is ready.\\n%b"}}' % ATTACK.encode()
    messages = [
        (b"", HARMLESS),
        (b"", b"\0\1"),
        (b"", in_json),
        (header_block(task="new"), ATTACK.encode()),
        (b"", b"17"),
    ]
    replies = _send_all(site, messages)
    assert [each["msg_id"] for each in replies] == [1, 2, -1, -1, 3]
    assert (replies[3]["quarantined"], _tags(site)) == (True, [[], [], []])
    assert (
        site.boss.command("MSG.QUERY.review")["messages"][0]["headers"]["mq9-dead-letter-error"]
        == "injection (1)"
    )


def test_flood_is_unchecked_and_another_user_gets_its_score(site: TargetMailbox) -> None:
    site.grant("eve may send target", "check > injection=tag")
    count = 2 * INJECTION_WAITING_MAX
    subjects = [site.eve.publish("MSG.SEND.target", b"word %d" % number) for number in range(count)]
    [other] = _send_all(site, [(b"", ATTACK.encode())], site.boss)
    site.brokers[0].loop.run_until(lambda: len(site.eve.received) == count)
    ids = [site.eve.decode(subject)["msg_id"] for subject in subjects]
    assert ids == sorted(ids)
    assert other["msg_id"] < count
    tags = _tags(site)
    assert tags[other["msg_id"] - 1] == ["policy:injection"]
    assert tags.count(["policy:unchecked"]) == count - 0.9 * INJECTION_WAITING_MAX


def test_waiting_message_gets_an_error_when_the_broker_stops(site: TargetMailbox) -> None:
    site.grant("eve may send target", "check > injection=tag")
    subject = site.eve.publish("MSG.SEND.target", b"\0")  # no words: it waits for nothing
    waiting = site.eve.publish("MSG.SEND.target", b"two words")
    site.brokers[0].close()
    assert (site.eve.decode(subject)["msg_id"], site.eve.decode(waiting)["code"]) == (
        1,
        "UNAVAILABLE",
    )


@pytest.mark.parametrize(
    ("actions", "is_held"),
    [
        ("injection=quarantine into=review", True),
        ("injection=quarantine unchecked=tag into=review", False),
        ("injection=tag partial=reject", False),
        ("injection=tag partial=quarantine into=review", False),
        ("injection=tag unchecked=quarantine into=review", False),
        ("injection=quarantine partial=reject into=review", True),
        ("injection=quarantine unchecked=quarantine into=review", True),
        ("injection=quarantine unchecked=quarantine partial=tag into=review", False),
    ],
)
@pytest.mark.slow
def test_unscored_rest_gets_the_action_of_its_line(
    site: TargetMailbox, actions: str, *, is_held: bool
) -> None:
    site.grant("eve may send target", f"check > {actions}")
    page = (HARMLESS + b" ") * 41 + ATTACK.encode()
    replies = _send_all(site, [(b"", page), (header_block(task="new"), page)])
    assert [each["msg_id"] for each in replies] == ([-1, -1] if is_held else [1, 2])
    assert _tags(site) == [["policy:partial"]] * (0 if is_held else 2)


@pytest.mark.slow
def test_only_a_reviewer_releases_a_held_injection(site: TargetMailbox) -> None:
    line = "check target injection=quarantine into=review"
    site.grant("eve may send, receive, manage >", line)
    [held] = _send_all(site, [(header_block(task="new"), ATTACK.encode())])
    retry = f"TASK.RETRY.target.{held['task']}"
    assert site.eve.command(retry)["code"] == "FORBIDDEN"
    site.grant("eve may send, receive, manage >", f"{line} unless=eve")
    assert site.eve.command(retry)["error"] == ""
    assert _tags(site) == [["policy:injection"]]


@pytest.mark.slow
def test_injection_that_cannot_be_held_is_refused(site: TargetMailbox) -> None:
    site.grant("eve may send target", "check > injection=quarantine into=review")
    delayed = header_block(task="new", delay="60")
    replies = _send_all(site, [(delayed, ATTACK.encode()), (delayed, (HARMLESS + b" ") * 41)])
    assert [each["findings"] for each in replies] == [{"injection": 1}, {"partial": 1}]
    assert "2000 characters" in replies[1]["error"]
