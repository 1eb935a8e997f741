"""Grants, audit events and the content policy for streams."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import nats
import pytest

from broker_node.protocols.jetstream.api.calls import KINDS
from mq9.testing.broker import InProcessBroker
from tests.mailbox.audit_events import events
from tests.policy.samples import CARD
from tests.protocols.jetstream.clients import JsClient, eve
from tests.support.server import ServerProcess

DOCUMENT: Final = """
anyone may manage, receive $js.KV_own
anyone may publish $KV.own.>
"""
PULL: Final = {"stream_name": "S", "config": {"durable_name": "C", "ack_policy": "explicit"}}


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    """It has the stream S with one message and the consumer C, and the stream T."""
    (tmp_path / "grants").write_text("")
    broker = InProcessBroker(
        access_file=str(tmp_path / "grants"), embedding="none", audit_retention_s=3600
    )
    operator = JsClient(broker)
    for name in "ST":
        operator.api(
            f"STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name}.>"], "allow_direct": True}
        )
    operator.put("S.x", b"secret")
    operator.api("CONSUMER.CREATE.S.C", PULL)
    yield broker
    broker.close()


@pytest.mark.parametrize("permission", ["receive", "manage"])
def test_every_request_needs_its_grant(broker: InProcessBroker, permission: str) -> None:
    other = "manage" if permission == "receive" else "receive"
    client = eve(
        broker,
        f"send, {other} $js.S",
        "receive, manage $js.T",
        "send, receive, manage, publish, subscribe >",
    )
    for name, kind in KINDS.items():
        if kind.permission == permission and not name.endswith(
            (".INFO", ".NAMES", ".LIST", "CONSUMER.DELETE")
        ):
            subject = (
                f"$JS.{'' if name in {'ACK', 'FC'} else 'API.'}{name}" + ".S.C"[: 2 * kind.names]
            )
            [reply] = client.request(subject + ".1.1.1.1.0" * (name == "ACK"), b"{}")
            assert reply.status[:3] in {"403", "503"} or b'"code":403' in reply.payload, name
    assert JsClient(broker).api("CONSUMER.INFO.S.C")["num_pending"] == 1


def test_lists_show_only_permitted_streams(broker: InProcessBroker) -> None:
    client = eve(broker, "manage $js.T")
    assert client.api("STREAM.NAMES")["streams"] == ["T"]
    assert [each["config"]["name"] for each in client.api("STREAM.LIST")["streams"]] == ["T"]
    assert (client.api("INFO")["streams"], client.api("INFO")["storage"]) == (1, 0)
    assert "error" not in client.api("STREAM.INFO.T")
    assert client.api("STREAM.INFO.S")["error"]["code"] == 403


def test_mailbox_commands_are_no_way_around(broker: InProcessBroker) -> None:
    assert "messages" not in eve(broker).command(f"MSG.QUERY.$js.S~{'t' * 32}")
    client = eve(broker, "send, receive $js.S")
    assert client.command("MSG.DELETE.$js.S.1")["error"]
    assert client.send("$js.S", b"m")["error"]
    assert client.api("STREAM.INFO.S")["state"]["messages"] == 1


def test_stream_stores_only_what_its_creator_may_read(broker: InProcessBroker) -> None:
    client = eve(broker, "manage $js.>", "subscribe open.>")
    for name, subjects in (
        ("A", ["closed"]),
        ("A", ["open.a", "*.b"]),
        ("A", []),
        ("KV_a", ["$KV.b.>"]),
        ("A", ["_INBOX.>"]),
    ):
        for call in ("CREATE", "UPDATE"):
            assert (
                client.api(f"STREAM.{call}.{name}", {"name": name, "subjects": subjects})["error"][
                    "code"
                ]
                == 403
            )
    for name, subject in (("A", "open.*"), ("KV_a", "$KV.a.>"), ("OBJ_a", "$O.a.C.>")):
        assert "error" not in client.api(
            f"STREAM.CREATE.{name}", {"name": name, "subjects": [subject]}
        )


def test_consumer_is_no_way_around_publish(broker: InProcessBroker) -> None:
    client = eve(
        broker,
        "receive $js.S",
        "publish open",
        "publish slow rate=1/s",
        "publish $mq9.>",
        "publish $JS.>",
    )
    codes = {
        "open": None,
        "_INBOX.x": None,
        "closed": 403,
        "slow": 403,
        "$mq9.AI.MSG.SEND.a": 400,
        "$JS.API.INFO": 400,
    }
    for to, code in codes.items():
        reply = client.api(
            "CONSUMER.CREATE.S", {"stream_name": "S", "config": {"deliver_subject": to}}
        )
        assert reply.get("error", {}).get("code") == code, to
    received = JsClient(broker).listen("closed")
    [message] = client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", b"1")
    client.put("S.x", b"second")
    client.post("$JS.API.CONSUMER.MSG.NEXT.S.C", b"1", reply="closed")
    client.post(message.reply, b"+NXT", reply="closed")
    broker.advance(1)
    assert not received


def test_subscriber_without_a_grant_gets_no_delivery(broker: InProcessBroker) -> None:
    seen = eve(broker, "subscribe >", "receive $js.T").listen(">")
    [message] = JsClient(broker).request("$JS.API.CONSUMER.MSG.NEXT.S.C", b"1")
    assert message.payload == b"secret"
    assert not seen


def test_requests_have_audit_events(broker: InProcessBroker) -> None:
    client = eve(broker, "receive $js.S")
    [message] = client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", b"1")
    client.post(message.reply)
    broker.advance(1)
    client.api("STREAM.DELETE.S")
    broker.advance(2)
    found = [
        (each["command"], each["mailbox"], each["result"])
        for each in events(broker)
        if each["command"].startswith("JS.")
    ]
    names = ("STREAM.CREATE", "PUBLISH", "CONSUMER.CREATE", "CONSUMER.MSG.NEXT", "ACK")
    assert [each for each in found if each[1] == "$js.S"] == [
        *[(f"JS.{name}", "$js.S", "ok") for name in names],
        ("JS.STREAM.DELETE", "$js.S", "FORBIDDEN"),
    ]


@pytest.mark.parametrize("action", ["tag", "reject", "quarantine"])
def test_content_policy_applies_to_publications(broker: InProcessBroker, action: str) -> None:
    broker.broker.access.load(
        f"check $js.S card={action}" + " into=review" * (action == "quarantine")
    )
    client = JsClient(broker)
    reply = client.put("S.y", CARD.encode(), {"Nats-Expected-Last-Subject-Sequence": 0})
    [stored] = client.request("$JS.API.DIRECT.GET.S.S.y")
    if action == "tag":
        assert stored.headers["mq9-tags"] == "policy:card"
    else:
        assert (reply["error"]["code"], stored.status[:3]) == (403, "404")
    assert client.put("T.y", CARD.encode())["seq"] == 1


@pytest.mark.anyio
async def test_bucket_works_with_two_grants(server: ServerProcess) -> None:
    """The inbox of a watch needs no grant to subscribe."""
    violations: list[Exception] = []

    async def on_error(failure: Exception) -> None:
        violations.append(failure)

    async with await nats.connect(server.url, error_cb=on_error) as client:
        bucket = await client.jetstream(timeout=30).create_key_value(bucket="own")
        await bucket.put("key", b"value")
        assert await bucket.keys() == ["key"]
        await client.publish("$KV.other.key", b"value")
        await client.flush(30)
        await client.flush(30)
    assert ["$kv.other.key" in str(each).lower() for each in violations] == [True]
