"""Random requests to a broker in this process: `on_command` never raises, and each request gets one reply."""

import logging
import time
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings

from mq9.errors import CODES
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.fuzz.requests import CONVERSATIONS, Request
from tests.fuzz.seeds import FEW_EXAMPLES
from tests.mailbox.leaps import leap

REPLY_TIMEOUT_S = 10.0
RANDOM = settings(
    FEW_EXAMPLES,
    suppress_health_check=[
        HealthCheck.function_scoped_fixture,
        HealthCheck.too_slow,
        HealthCheck.data_too_large,
    ],
)


@pytest.fixture(scope="module")
def node() -> Iterator[InProcessBroker]:
    """One broker for all examples, so that an example also meets the data of earlier ones."""
    broker = InProcessBroker(embedding="none", max_mailboxes=200)
    client = broker.client()
    for name in ("box", "work", "public.box"):
        client.command("MAILBOX.CREATE", {"name": name, "public": name.startswith("public")})
        client.send(name, b"first")
    yield broker
    broker.close()


def publish(node: InProcessBroker, client: InProcessClient, request: Request) -> bytes:
    """Publish a request and run the event loop. Returns the subject for the reply."""
    client._requests += 1
    reply_to = b"_INBOX.%d.%d" % (client.id, client._requests)
    node.broker.on_command(
        client, b"$mq9.AI." + request.command, reply_to, request.header, request.body
    )
    node.loop.run()
    return reply_to


def replies_on(
    node: InProcessBroker, client: InProcessClient, subjects: set[bytes]
) -> dict[bytes, list[tuple[bytes, bytes]]]:
    """The replies by subject. Waits for the registry, which replies from its own thread."""
    deadline_s = time.monotonic() + REPLY_TIMEOUT_S
    while (
        not subjects <= {subject for subject, _, _ in client.received}
        and time.monotonic() < deadline_s
    ):
        node.loop.run()
    replies: dict[bytes, list[tuple[bytes, bytes]]] = {}
    for subject, header, payload in client.received:
        replies.setdefault(subject, []).append((header, payload))
    return replies


def check_replies(request: Request, replies: list[tuple[bytes, bytes]]) -> None:
    header, payload = replies[-1]
    if header.startswith(b"NATS/1.0 204"):
        assert header.count(b"mq9-count: %d\r\n" % (len(replies) - 1)) == 1
        return
    assert len(replies) == 1, f"{len(replies)} replies to {request}"
    reply = msgspec.json.decode(payload)
    assert isinstance(reply, dict)
    text = reply.get("error", "")
    assert isinstance(text, str)
    code = reply.get("code")
    if text:
        assert code in CODES or code in {row.status for row in CODES.values()}, reply
    assert code not in ("INTERNAL", 410), f"{request}: {reply}"


@pytest.mark.fuzz
@given(CONVERSATIONS)
@RANDOM
def test_each_request_gets_one_reply(
    node: InProcessBroker, caplog: pytest.LogCaptureFixture, conversation: list[Request]
) -> None:
    """Fuzz target. No reply may be INTERNAL."""
    caplog.set_level(logging.ERROR)
    caplog.clear()
    client = node.client()
    requests = {publish(node, client, request): request for request in conversation}
    leap(node.loop, 70, steps=10)  # longer than any request can wait for messages
    replies = replies_on(node, client, set(requests))
    for reply_to, request in requests.items():
        assert reply_to in replies, f"no reply to {request}"
        check_replies(request, replies[reply_to])
    client.close()
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR], caplog.text
    assert node.broker.partition.fetcher.long_poll_count == 0


@pytest.mark.fuzz
@given(CONVERSATIONS)
@RANDOM
@pytest.mark.slow
def test_request_without_reply_subject_gets_no_reply(
    node: InProcessBroker, conversation: list[Request]
) -> None:
    client = node.client()
    for request in conversation:
        node.broker.on_command(
            client, b"$mq9.AI." + request.command, b"", request.header, request.body
        )
    leap(node.loop, 70, steps=10)
    assert client.received == []
    client.close()
