"""A file by reference is no way around grants, quotas and the content policy."""

import json
from collections.abc import Callable
from typing import Any, Final

import pytest

from mq9.common.config.limits import POLICY_SEARCH_BYTES_MAX
from mq9.testing.broker import InProcessBroker, header_block
from tests.access.ways import TargetMailbox
from tests.mailbox.audit_events import audited, events
from tests.mailbox.writing.large_files import File, ack
from tests.policy.samples import CARD
from tests.policy.ways import site  # noqa: F401  # a fixture
from tests.protocols.jetstream.clients import JsClient

# ruff: noqa: F811  # the tests use this fixture

SEND: Final = "eve may send target"
SPLIT_CARD: Final = (b"pay with " + CARD[:8].encode(), CARD[8:].encode())


def _send(site: TargetMailbox, file: File) -> dict[str, Any]:
    return file.send(site.eve)


def _in_ack(site: TargetMailbox, file: File) -> dict[str, Any]:
    box = site.own_box()
    site.eve.send(box, b"job")
    return ack(site.eve, site.fetch(box, fence=True), box, sends=[file.item()])


@pytest.mark.parametrize("way", [_send, _in_ack])
def test_lines_read_the_file(
    site: TargetMailbox, way: Callable[[TargetMailbox, File], dict[str, Any]]
) -> None:
    def send(line: str, *parts: bytes) -> dict[str, Any]:
        site.grant(SEND, f"check target {line}")
        return way(site, File("target", parts).put(site.eve))

    large = (b" " * (POLICY_SEARCH_BYTES_MAX // 4),) * 4
    assert send("card=reject", *SPLIT_CARD)["findings"] == {"card": 1}
    assert "cannot wait for a review" in send("card=quarantine into=review", *SPLIT_CARD)["error"]
    assert send("program=reject", b"\x7fELF\2\1\1" + bytes(100))["findings"] == {"program": 1}
    assert send("card=reject", *large[1:], b" " + CARD.encode())["findings"] == {"card": 1}
    assert "partial (1) in the payload; only" in send("card=reject", *large, b"x")["error"]
    assert send("unsealed=reject", b"text")["findings"] == {"unsealed": 1}
    assert [send("card=tag", *parts)["error"] for parts in (large, SPLIT_CARD, (*large, b"x"))] == [
        ""
    ] * 3
    site.brokers[0].advance(1)
    stored = site.boss.command("MSG.QUERY.target")["messages"]
    assert [each.get("tags", []) for each in stored] == [[], ["policy:card"], ["policy:partial"]]


def test_sealed_reference_does_not_hide_a_plain_file(site: TargetMailbox) -> None:
    site.grant(SEND, "check target card=reject unsealed=reject")
    for parts, code in ((SPLIT_CARD, "POLICY_VIOLATION"), ((b"\x8f\x01",), None)):
        file = File("target", parts).put(site.eve)
        assert (
            site.eve.send("target", b"\4envelope ", object=file.header, sealed=1).get("code")
            == code
        )


def test_lines_read_a_result(site: TargetMailbox) -> None:
    site.grant("check own.> card=reject program=reject not-json=reject")
    box = site.own_box()
    site.eve.send(box, b"{}", task="new")
    job = site.fetch(box, fence=True)
    assert (
        "card (1) in the result"
        in File(box, SPLIT_CARD).put(site.eve).complete(site.eve, job)["error"]
    )
    assert (
        "program (1)"
        in File(box, (b"\x7fELF\2\1\1",)).put(site.eve).complete(site.eve, job)["error"]
    )
    large = (bytes(POLICY_SEARCH_BYTES_MAX // 2),) * 3
    assert (
        "partial (1) in the result"
        in File(box, large).put(site.eve).complete(site.eve, job)["error"]
    )
    assert File(box).put(site.eve).complete(site.eve, job)["state"] == "completed"


def test_dead_letter_with_a_forbidden_file_stays(site: TargetMailbox) -> None:
    site.grant(SEND, "check target card=reject")
    box = site.own_box(dead_letter="target")
    file = File(box, SPLIT_CARD).put(site.eve)
    file.send(site.eve)
    ack(site.eve, site.fetch(box, fence=True), box, outcome="dead")
    assert (site.arrived(), file.exists(site.eve)) == ([], True)


def test_grants_decide_about_the_whole_file(site: TargetMailbox) -> None:
    file = File("target", (bytes(600), bytes(600)))
    site.grant()
    assert file.put_part(site.eve, 0, file.parts[0])["code"] == "FORBIDDEN"
    site.grant(f"{SEND} max-bytes=1KiB")
    assert [file.put_part(site.eve, part, bytes(600)).get("code") for part in range(2)] == [
        None,
        "FORBIDDEN",
    ]
    site.grant(f"{SEND} max-bytes=1KiB", "eve may receive target")
    file.put(site.eve)
    assert [way(site, file)["code"] for way in (_send, _in_ack)] == ["FORBIDDEN"] * 2
    assert (
        File(site.own_box(), file.parts).put(site.eve).send(site.eve, session="target")["code"]
        == "FORBIDDEN"
    )
    site.grant()
    assert file.exists(site.eve)
    site.grant(f"{SEND} rate=1/s priority=low")
    File("target").put(site.eve)
    assert File("target").put_part(site.eve, 0, b"x")["code"] == "LIMIT_EXCEEDED"


def test_quota_counts_parts(site: TargetMailbox) -> None:
    site.grant("limit eve bytes=64KiB")
    site.eve.account = site.eve.access.identity.principal if site.eve.access else site.eve.account
    file = File(site.own_box(), (bytes(70_000), b"x"))
    assert file.put_part(site.eve, 0, file.parts[0]) == {"error": ""}
    site.brokers[0].advance(1)
    assert file.put_part(site.eve, 1, b"x")["code"] == "LIMIT_EXCEEDED"


def test_stream_does_not_store_the_header() -> None:
    broker = InProcessBroker(embedding="none")
    js, file = JsClient(broker), File()
    js.api("STREAM.CREATE.orders", {"name": "orders", "subjects": ["orders"]})
    js.put("orders", file.reference(), {"mq9-object": file.header, "other": "kept"})
    assert [
        each["headers"] for each in broker.client().command("MSG.QUERY.$js.orders")["messages"]
    ] == [{"other": "kept"}]
    assert "is a stream" in File("$js.orders").put_part(broker.client(), 0, b"x")["error"]
    broker.close()


def test_audit_log_has_the_sizes_and_no_id() -> None:
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    file = File(parts=(b"12345",)).put(client)
    client.send("box", b"{}", object=file.header)
    file.send(client)
    assert file.exists(client)
    client.command("OBJECT.PUT.box", b"other", header_block(object=file.id, part=0))
    log = events(broker)
    found = [
        (each["command"], each["mailbox"], each["bytes"], each["result"])
        for each in log
        if "OBJECT" in each["command"]
    ]
    assert found == [
        ("OBJECT.PUT", "box", 5, "ok"),
        ("OBJECT.GET", "box", 5, "ok"),
        ("OBJECT.PUT", "box", 5, "INVALID_REQUEST"),
    ]
    assert file.id not in json.dumps(log)
    broker.close()
