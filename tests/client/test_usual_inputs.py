"""Times, durations and lists as programs write them: the expected request, or an error that says what to write."""

import itertools
from collections.abc import AsyncIterator, Callable
from datetime import UTC, date, datetime, timedelta
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import anyio
import pytest

import mq9
from sdk.conformance.broker import ScriptedBroker, scripted_broker
from tests.support.nats_server import NatsServer

pytestmark = pytest.mark.anyio

Call = Callable[[Any], Any]

NAIVE = datetime(2030, 1, 1)  # noqa: DTZ001  # the mistake
AT = datetime(2030, 1, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
AT_S = 1_893_456_000
MINUTE = timedelta(minutes=1)
REPLY = {
    "error": "",
    "msg_id": -1,
    "delay_id": "d1",
    "due_ms": 5,
    "mail_address": "box",
    "schedule": {"name": "default"},
    "group": "g1",
    "task": "t1",
    "webhook": {"url": "https://example.com", "secret": "whsec_c2VjcmV0"},
}

ACCEPTED: list[tuple[Call, dict[str, Any]]] = [
    (lambda c: c.schedule("box", MINUTE, "x"), {"every": 60}),
    (lambda c: c.schedule("box", AT, "x"), {"at": AT_S}),
    (
        lambda c: c.schedule("box", "@daily", "x", timezone=ZoneInfo("Europe/Berlin")),
        {"timezone": "Europe/Berlin"},
    ),
    (lambda c: c.schedule("box", "@daily", "x", timezone=UTC), {"timezone": "UTC"}),
    (
        lambda c: c.send("box", "x", delay_s=MINUTE, ttl_s=timedelta(seconds=90.5)),
        {"mq9-delay": "60", "mq9-ttl": "90.500"},
    ),
    (lambda c: c.send("box", "x", retry_delay_s=0), {"mq9-retry-delay": "0"}),
    (lambda c: c.send("box", "x", attempt_timeout_s=MINUTE), {"mq9-attempt-timeout": "60"}),
    (
        lambda c: c.send("box", "x", retry_delay_s=(each for each in (1, MINUTE))),
        {"mq9-retry-delay": "1,60"},
    ),
    (lambda c: c.send("box", "x", fair_key=0), {"mq9-fair-key": "0"}),
    (lambda c: c.send("box", "x", fair_key=UUID(int=1)), {"mq9-fair-key": str(UUID(int=1))}),
    (lambda c: c.mailbox_create(ttl_s=MINUTE, retry_delay_s=5), {"ttl": 60, "retry_delay": [5]}),
    (
        lambda c: c.mailbox_update("box", ack_wait_s=MINUTE, retry_delay_s=MINUTE),
        {"ack_wait": 60, "retry_delay": [60]},
    ),
    (lambda c: c.delayed_move("box", "d1", at=AT_S * 1000), {"at": AT_S}),
    (
        lambda c: c.delayed_move("box", mq9.Receipt(-1, delay_id="d1"), delay_s=MINUTE),
        {"delay": 60},
    ),
    (
        lambda c: c.submit_many("box", (text for text in "ab"), tags=iter(["t"])),
        {"mq9-task-group": "g1.1", "mq9-tags": "t"},
    ),
    (lambda c: c.submit_many("box", {"a": 1, "b": 2}.keys()), {"mq9-task-group": "g1.1"}),
]

REJECTED: list[tuple[Call, str]] = [
    (lambda c: c.schedule("box", NAIVE, "x"), "when has no time zone"),
    (lambda c: c.schedule("box", date(2030, 1, 1), "x"), "a datetime for one run"),
    (lambda c: c.schedule("box", AT_S, "x"), "a datetime for one run"),
    (
        lambda c: c.schedule("box", 60, "x", seal_for="translator"),
        "`seal_for` and `schedule` exclude",
    ),
    (lambda c: c.schedule(mq9.Capability("translate"), 60, "x"), "needs an address"),
    (lambda c: c.send("box", "x", retry_delay_s="1,2"), "mq9-retry-delay.*not a number of seconds"),
    (lambda c: c.send("box", "x", max_deliver=2.5), "a number of attempts"),
    (
        lambda c: c.mailbox_update("box", attempt_timeout_s="5m"),
        "attempt_timeout_s must be a number of seconds",
    ),
    (lambda c: c.mailbox_update("box", rate_limit=float("inf")), "0 for no limit"),
    (lambda c: c.delayed_move("box", "d1", at=NAIVE), "at has no time zone"),
    (lambda c: c.delayed_move("box", "d1", at=300), "seconds since 1970"),
    (lambda c: c.delayed_move("box", "d1", at=AT, delay_s=1), "exactly one"),
    (lambda c: c.delayed_cancel("box", mq9.Receipt(7)), "a `send` with `delay_s`"),
    (lambda c: c.submit_many("box", "text"), "one payload for each task, not a str"),
    (lambda c: c.submit_many("box", {"a": 1}), "not a dict"),
    (lambda c: c.submit_many("box", {"a", "b"}), "not a set"),
    (lambda c: c.submit_many("box", []), "payloads is empty"),
    (lambda c: c.submit_many("box", itertools.count()), "too many items"),
    (lambda c: c.submit_many("box", ["a", 1j]), r"payloads\[1\]"),
]


@pytest.fixture
async def broker(nats_server: NatsServer) -> AsyncIterator[ScriptedBroker]:
    async with scripted_broker(nats_server) as scripted:
        scripted.answer = lambda _: REPLY
        yield scripted


@pytest.fixture
async def client(nats_server: NatsServer, broker: ScriptedBroker) -> AsyncIterator[mq9.Client]:
    async with mq9.connect(nats_server.url) as connected:
        yield connected


async def test_usual_inputs_are_accepted(client: mq9.Client, broker: ScriptedBroker) -> None:
    for call, expected in ACCEPTED:
        await call(client)
        request = broker.requests[-1]
        fields = request["body"] if isinstance(request["body"], dict) else request["headers"]
        assert {name: fields.get(name) for name in expected} == expected
    assert "whsec_" not in repr(await client.webhook_get("box"))


async def test_mistakes_are_explained_and_not_sent(
    client: mq9.Client, broker: ScriptedBroker
) -> None:
    for call, text in REJECTED:
        with pytest.raises(mq9.RequestError, match=text):
            await call(client)
    assert not broker.requests


def test_forms_of_retry_later() -> None:
    soon = datetime.now(UTC) + timedelta(hours=1)
    assert (mq9.RetryLater(300, "busy").at, mq9.RetryLater(MINUTE).delay_s) == (None, 60)
    assert mq9.RetryLater(at=soon).at == mq9.RetryLater(at=soon.timestamp()).at == soon.timestamp()
    with pytest.raises(mq9.RequestError, match="no time zone"):
        mq9.RetryLater(at=NAIVE)
    with pytest.raises(ValueError, match="only one"):
        mq9.RetryLater(300, at=soon)
    with pytest.raises(ValueError, match="`at=` is for a point in time"):
        mq9.RetryLater(soon)  # type: ignore[arg-type]  # a time in place of a duration


async def test_generator_can_call_the_sync_client(
    nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    def submit() -> str:
        with mq9.connect_sync(nats_server.url) as client:
            payloads = (client.send("box", text, delay_s=1).delay_id for text in "ab")
            return client.submit_many("box", payloads).id

    assert await anyio.to_thread.run_sync(submit) == "box/g1"
    assert [request["body"] for request in broker.requests[-2:]] == ["d1", "d1"]
