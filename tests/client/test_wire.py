"""Encoding of requests and decoding of replies."""

import base64
import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import pytest

import mq9
from mq9.client.data import wire
from mq9.client.data.message import Mailbox, Message, Priority
from mq9.nats.replies import read_headers
from mq9.protocol.headers import with_task
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.priority import NORMAL
from mq9.protocol.replies import stream_parts


def _item(**changes: Any) -> dict[str, Any]:
    """A message of a JSON reply in the form that the broker sends."""
    return {
        "msg_id": 7,
        "payload": base64.b64encode(b"hi\xff").decode(),
        "payload_encoding": "base64",
        "priority": "urgent",
        "create_time": 1700000000,
        "create_time_ms": 1700000000123,
        "headers": {"X-A": "1", "mq9-key": "k"},
        "deliveries": 2,
        "key": "k",
        "tags": ["a"],
        "expires_at": 1700000100,
        **changes,
    }


def _reply(*items: dict[str, Any], **changes: Any) -> bytes:
    return json.dumps({"error": "", "messages": list(items), **changes}).encode()


EXPECTED = Message(
    7,
    b"hi\xff",
    Priority.URGENT,
    1700000000,
    1700000000123,
    {"X-A": "1"},
    "k",
    ["a"],
    2,
    1700000100,
)


def test_json_reply_is_decoded() -> None:
    assert wire.json_messages(_reply(_item())) == [EXPECTED]


def test_text_payload_is_not_decoded_as_base64() -> None:
    text = _item(payload="abcd", payload_encoding="text", header=[1, 2])
    assert [message.payload for message in wire.json_messages(_reply(text, _item()))] == [
        b"abcd",
        b"hi\xff",
    ]
    assert [
        message.payload
        for message in wire.json_messages(_reply(_item(payload="a b", payload_encoding="text")))
    ] == [b"a b"]


def test_reply_with_missing_fields_is_decoded() -> None:
    """Published brokers send base64 without `payload_encoding`, only seconds, and no headers."""
    bare = {"msg_id": 1, "payload": "aGk=", "priority": "high", "create_time": 1700000000}
    (message,) = wire.json_messages(_reply(bare))
    assert message == Message(1, b"hi", Priority.CRITICAL, 1700000000, 1700000000000)
    odd: dict[str, Any] = {
        "msg_id": "1",
        "payload": "aGk=",
        "priority": None,
        "create_time": 1700000000.5,
        "extra": {},
    }
    assert wire.json_messages(_reply(odd)) == [
        Message(1, b"hi", Priority.NORMAL, 1700000000, 1700000000000)
    ]


@pytest.mark.parametrize(
    "reply",
    [
        b"",
        b"nonsense",
        b"[]",
        b"null",
        _reply({"payload": "aGk="}),
        _reply(_item(payload="?")),
        _reply(_item(payload=5)),
        _reply(_item(headers="?")),
        b'{"error":"","messages":[5]}',
    ],
)
def test_invalid_reply_raises_invalid_request(reply: bytes) -> None:
    with pytest.raises(mq9.RequestError) as caught:
        wire.json_messages(reply)
    assert caught.value.code == "INVALID_REQUEST"


def test_missing_field_of_a_reply_asks_for_an_upgrade() -> None:
    with pytest.raises(mq9.RequestError, match="must be upgraded: it sent no `task`"):
        wire.reply_fields(b'{"error":"","msg_id":7}')["task"]


@pytest.mark.parametrize("read", [wire.json_messages, wire.reply_fields])
def test_error_reply_raises_its_exception(read: Any) -> None:
    with pytest.raises(mq9.NotFound, match="gone"):
        read(b'{"error":"gone","code":"MAILBOX_NOT_FOUND","messages":[]}')
    with pytest.raises(mq9.UnavailableError) as caught:
        read(b'{"error":"wait","code":503}')
    assert caught.value.retryable
    with pytest.raises(mq9.CapacityError, match="limit exceeded"):
        read(b'{"error":"limit exceeded: 5 mailboxes","code":409,"error_code":"LIMIT_EXCEEDED"}')
    with pytest.raises(mq9.RequestError) as other:
        read(b'{"error":"an unknown problem","code":"NEW_CODE"}')
    assert (other.value.code, other.value.text) == ("NEW_CODE", "an unknown problem")


def test_streamed_message_is_decoded() -> None:
    headers = {
        "X-A": "1",
        "mq9-key": "k",
        "mq9-tags": "a, ,b",
        "mq9-msg-id": "7",
        "mq9-priority": "urgent",
        "mq9-create-time": "1700000000123",
        "mq9-deliveries": "2",
        "mq9-expires-at": "1700000100",
    }
    assert wire.is_streamed(headers)
    message = wire.streamed_message(headers, b"hi\xff")
    assert message == Message(
        7,
        b"hi\xff",
        Priority.URGENT,
        1700000000,
        1700000000123,
        {"X-A": "1"},
        "k",
        ["a", "b"],
        2,
        1700000100,
    )
    assert not wire.is_streamed(None)
    assert not wire.is_streamed({"Status": "204", "mq9-count": "1"})


def test_dead_letter_headers_stay_in_the_message() -> None:
    headers = {
        "mq9-msg-id": "7",
        "mq9-dead-letter-from": "jobs",
        "mq9-dead-letter-reason": "max_deliver",
    }
    assert wire.streamed_message(headers, b"").headers == {
        "mq9-dead-letter-from": "jobs",
        "mq9-dead-letter-reason": "max_deliver",
    }


# --- Requests ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("task", [b"", b"t-1_A"])
@pytest.mark.parametrize("reply", [b"", b"_INBOX.a"])
def test_usual_message_is_decoded_like_all_others(task: bytes, reply: bytes) -> None:
    def block(header: bytes = b"", tier: int = NORMAL, expires_ms: int = 0) -> bytes:
        stored = StoredMessage(
            1700000000123,
            expires_ms,
            with_task(header, task, 2) if task else header,
            b"",
            b"",
            reply,
            b"hi",
        )
        [(delivered, _)] = stream_parts([Fetched(tier, 7, stored, 3)], "ab12")
        return delivered

    assert wire.usual_message(block(), b"hi") == wire.streamed_message(read_headers(block()), b"hi")
    for other in (
        block(b"NATS/1.0\r\nX-A: 1\r\n\r\n"),
        block(tier=NORMAL - 1),
        block(expires_ms=5000),
        b"",
    ):
        assert wire.usual_message(other, b"hi") is None


def test_send_headers_contain_only_given_options() -> None:
    assert wire.send_headers({}, "id") == {"mq9-msg-id": "id"}
    nothing: wire.SendOptions = {
        "priority": "normal",
        "delay_s": 0,
        "ttl_s": None,
        "tags": [],
        "headers": {},
    }
    assert wire.send_headers(nothing, "id") == {"mq9-msg-id": "id"}
    everything: wire.SendOptions = {
        "priority": Priority.CRITICAL,
        "key": "k",
        "delay_s": 1.5,
        "ttl_s": 60,
        "tags": ("a", "b"),
        "headers": {"X": "1"},
        "msg_id": "m",
    }
    assert wire.send_headers(everything, "id") == {
        "mq9-msg-id": "m",
        "mq9-priority": "critical",
        "mq9-key": "k",
        "mq9-delay": "1.500",
        "mq9-ttl": "60",
        "mq9-tags": "a,b",
        "X": "1",
    }
    assert wire.send_headers({"tags": "one"}, "id")["mq9-tags"] == "one"


def test_json_body_accepts_subclasses_and_mappings() -> None:
    """A Mailbox is a `str`, a Receipt is an `int`, and a mapping may be of any type."""
    mailbox = Mailbox("a.b", is_new=True)
    inner: Mapping[str, Any] = MappingProxyType({"mailbox": mailbox, "id": mq9.Receipt(3)})
    assert json.loads(wire.json_body({"x": inner, "none": None})) == {
        "x": {"mailbox": "a.b", "id": 3}
    }


def test_idempotency_ids_are_unique_and_ascending() -> None:
    source = wire.IdSource()
    ids = [source.next() for _ in range(1000)]
    assert len(set(ids)) == 1000
    assert ids == sorted(ids)
    assert wire.IdSource().next()[:-8] != ids[0][:-8]
    assert max(map(len, ids)) <= 64


def test_subject_joins_command_and_arguments() -> None:
    assert wire.subject("MAILBOX.CREATE") == "$mq9.AI.MAILBOX.CREATE"
    assert wire.subject("MSG.DELETE", "a.b", "7") == "$mq9.AI.MSG.DELETE.a.b.7"


def test_reply_form_depends_on_the_message_size() -> None:
    form = wire.ReplyForm()
    small, large = (
        [Message(1, bytes(100), Priority.NORMAL, 0)],
        [Message(1, bytes(10_000), Priority.NORMAL, 0)],
    )
    assert not form.is_stream("a")
    form.update("a", large)
    assert form.is_stream("a")
    form.update("a", [])
    assert form.is_stream("a")
    form.update("a", small)
    assert not form.is_stream("a")
    for number in range(form.MAILBOXES_MAX + 10):
        form.update(str(number), large)
    assert not form.is_stream("9")
    assert form.is_stream("10")


def test_priority_accepts_words_of_other_brokers() -> None:
    headers = [{"mq9-msg-id": "1", "mq9-priority": word} for word in ("urgent", "high", "whatever")]
    priorities = [wire.streamed_message(each, b"").priority for each in headers]
    assert priorities == [Priority.URGENT, Priority.CRITICAL, Priority.NORMAL]


def test_client_sends_no_unknown_priority() -> None:
    with pytest.raises(
        mq9.RequestError, match="'high' is not one of critical, urgent, normal, low"
    ):
        wire.send_headers({"priority": "high"}, "id")


def test_message_decodes_its_payload() -> None:
    message = Message(1, b'{"a": 1}', Priority.NORMAL, 0)
    assert message.json() == {"a": 1}
    assert message.text == '{"a": 1}'
    assert Message(1, b"\xff", Priority.NORMAL, 0).text == "\ufffd"
    with pytest.raises(ValueError, match="Expecting value"):
        Message(1, b"no", Priority.NORMAL, 0).json()
