"""After each kind of removal and of update, consumers have the same state and advisories as in nats-server."""

import asyncio
import json
from contextlib import suppress
from typing import Any

import nats
import pytest

from broker_node.protocols.jetstream.consumers.changes import FEW_CONSUMERS
from tests.meta.cluster import until
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consumers.conftest import StreamBrokers
from tests.protocols.jetstream.consuming import SECOND
from tests.protocols.jetstream.reference_steps import (
    Step,
    api,
    create,
    put,
    puts,
    reference_url,
    update,
)

__all__ = ["reference_url"]
pytestmark = pytest.mark.slow

FLAGS = {"allow_rollup_hdrs": True, "allow_msg_ttl": True}
FILTERS = {"all": "", "a": "S.a", "b": "S.b", "idle": "S.*"}
STATE = ("delivered", "ack_floor", "num_ack_pending", "num_redelivered", "num_pending")


def consumer(name: str, **config: Any) -> Step:
    config = {
        "durable_name": name,
        "ack_policy": "explicit",
        "filter_subject": FILTERS.get(name, "S.none"),
        **config,
    }
    return api(
        f"CONSUMER.CREATE.S.{name}", stream_name="S", config=config | {"ack_wait": 600 * SECOND}
    )


def pulls(name: str, count: int) -> list[Step]:
    return [api(f"CONSUMER.MSG.NEXT.S.{name}", no_wait=True)] * count


def answer(seq: int, body: bytes) -> Step:
    return f"$JS.ACK.S.all.1.{seq}.{seq}.0.0", body, {}


START = [
    *map(consumer, FILTERS),
    *puts("S", "abababab"),
    *pulls("all", 5),
    *pulls("a", 2),
    *pulls("b", 1),
    answer(1, b"+ACK"),
    answer(4, b"+TERM why"),
    answer(3, b"-NAK"),
    *pulls("all", 1),
]
SCRIPTS: dict[str, list[Step]] = {
    "delete": [api("STREAM.MSG.DELETE.S", seq=seq) for seq in (2, 7)],
    "purge": [api("STREAM.PURGE.S")],
    "purge up to": [api("STREAM.PURGE.S", seq=3)],
    "purge and keep": [api("STREAM.PURGE.S", keep=2)],
    "purge a subject": [api("STREAM.PURGE.S", filter="S.a")],
    "purge a later subject": [api("STREAM.PURGE.S", filter="S.b", keep=1)],
    "max_msgs": [update("S", max_msgs=8, **FLAGS), *puts("S", "aa")],
    "lower max_msgs": [update("S", max_msgs=2, **FLAGS)],
    "max_msgs_per_subject": [update("S", max_msgs_per_subject=4, **FLAGS), put("S.b")],
    "max_age": [update("S", max_age=SECOND // 10, **FLAGS)],
    "ttl": [put("S.b", {"Nats-TTL": "1"})],
    "large purge": [*puts("S", "ab" * 300), api("STREAM.PURGE.S", keep=3)],
    "rollup": [put("S.a", {"Nats-Rollup": "sub"})],
    "rollup of all": [put("S.a", {"Nats-Rollup": "all"})],
    "filter": [consumer("all", filter_subject="S.a"), answer(2, b"-NAK"), *pulls("all", 2)],
    "max_deliver": [
        answer(5, b"-NAK"),
        consumer("all", max_deliver=1),
        *pulls("all", 1),
        answer(3, b"+ACK"),
    ],
    "start": [
        api("CONSUMER.DELETE.S.idle"),
        consumer("idle", deliver_policy="new"),
        api("CONSUMER.RESET.S.b"),
    ],
}
# After a purge with a filter, nats-server can still count a removed message, or move the floor past one that is open.
DIFFERENT = {
    "purge a subject": {"all ack_floor"},
    "rollup": {"all ack_floor"},
    "purge a later subject": {"all ack_floor", "all num_ack_pending"},
}


def state(infos: list[bytes], events: list[bytes]) -> dict[str, Any]:
    """nats-server counts one delivery too few for a message that was deleted, so `deliveries` is left out."""
    found = {
        f"{info['name']} {name}": (each["consumer_seq"], each["stream_seq"])
        if isinstance(each := info[name], dict)
        else each
        for info in map(json.loads, infos)
        for name in STATE
    }
    fields = ("type", "consumer", "stream_seq", "consumer_seq", "reason")
    return found | {
        "events": sorted(
            tuple(map(each.get, fields)) for each in map(json.loads, events) if "stream_seq" in each
        )
    }


def state_of_mq9(js: JsClient, steps: list[Step]) -> dict[str, Any]:
    events = js.listen("$JS.EVENT.ADVISORY.CONSUMER.>")
    for step in steps:
        js.request(*step)
    js.broker.advance(2)
    infos = [js.request(f"$JS.API.CONSUMER.INFO.S.{name}")[0].payload for name in FILTERS]
    return state(infos, [each.payload for each in events])


async def state_of_reference(
    url: str, steps: list[Step], expected: dict[str, Any]
) -> dict[str, Any]:
    async with await nats.connect(url, allow_reconnect=False) as client:
        advisories, replies = (
            await client.subscribe("$JS.EVENT.ADVISORY.CONSUMER.>"),
            await client.subscribe("replies"),
        )
        for subject, body, headers in steps:
            await client.publish(
                subject,
                body if isinstance(body, bytes) else json.dumps(body).encode(),
                "replies",
                headers or None,
            )
            await replies.next_msg(30)
        events: list[bytes] = []
        found: dict[str, Any] = {}

        async def is_equal() -> bool:
            infos = [
                (await client.request(f"$JS.API.CONSUMER.INFO.S.{name}", b"", 30)).data
                for name in FILTERS
            ]
            events.extend(
                [(await advisories.next_msg(30)).data for _ in range(advisories.pending_msgs)]
            )
            found.update(
                {key: value for key, value in state(infos, events).items() if key in expected}
            )
            return found == expected

        with suppress(AssertionError):  # the caller shows the difference
            await until("the same state", is_equal, 20)
        return found


@pytest.mark.parametrize("name", SCRIPTS)
def test_state_is_that_of_nats_server(name: str, world: StreamBrokers, reference_url: str) -> None:
    # then there are rounds
    more = [consumer(f"more{number}") for number in range(FEW_CONSUMERS * (len(world.brokers) > 1))]
    steps = [create("S", **FLAGS), *more, *START, *SCRIPTS[name]]
    ours = state_of_mq9(world.js(), steps)
    same = {key: value for key, value in ours.items() if key not in DIFFERENT.get(name, ())}
    if name.startswith(("purge", "rollup")):
        del same["events"]  # mq9 also reports these lost messages
    assert same == asyncio.run(state_of_reference(reference_url, steps, same))
    world.reload()
    assert state_of_mq9(world.js(), []) == ours | {"events": []}
