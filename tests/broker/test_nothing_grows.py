"""Things that have expired leave nothing behind: no row, no object, and no entry in a dictionary of the broker."""

import gc
import math
from collections import Counter
from typing import Any, Final

import pytest

from broker_node.access.rules.principal import Principal
from broker_node.storage.interface import Table
from mq9.common.process.garbage import Collector
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.support.census import HIDDEN, census, leaks

THINGS: Final = 40  # of each kind in a round
TTL_S: Final = 60
# until everything that is kept for a time is gone
PAUSES_S: Final = (5, 10, 20, 60, 60, 3600, 86_400, 31 * 86_400)
FETCH: Final = {"deliver": "earliest", "config": {"num_msgs": 4, "max_wait_ms": 0, "hold": True}}
# An InProcessClient and its inbox refer to each other, which a real connection avoids.
OF_CLIENT: Final = {
    "InProcessClient",
    "Subscription",
    "Presence",
    "Principal",
    "Actor",
    "dict",
    "list",
    "method",
    "tuple",
}


def _use(client: InProcessClient, name: str) -> None:
    """Create one thing of each kind, and use it as clients do."""

    def call(
        command: str, body: dict[str, object] | bytes = b"", header: bytes = b""
    ) -> dict[str, object]:
        reply = client.command(command, body, header)
        assert not reply.get("error"), (command, reply)  # some commands reply later
        return reply

    box, dead = f"box{name}", f"dead{name}"
    call("MAILBOX.CREATE", {"name": dead, "ttl": TTL_S})
    call("MAILBOX.CREATE", {"name": box, "ttl": TTL_S, "max_deliver": 1, "dead_letter": dead})
    private = call("MAILBOX.CREATE", {"ttl": TTL_S})["mail_address"]
    kinds: tuple[dict[str, Any], ...] = (
        {"key": name},
        {"key": name},
        {"delay": 30},
        {"ttl": 10},
        {"tags": name, "session": dead},
    )
    for number, headers in enumerate(kinds):
        assert not client.send(box, b"m%d" % number, msg_id=f"{name}-{number}", **headers)["error"]
    for group in (f"one{name}", f"two{name}"):
        messages = client.command(f"MSG.FETCH.{box}", {"group_name": group, **FETCH})["messages"]
        call(f"MSG.ACK.{box}", {"group_name": group, "msg_id": messages[0]["msg_id"]})
        call(
            f"MSG.ACK.{box}",
            {"group_name": group, "msg_id": messages[1]["msg_id"], "outcome": "dead"},
        )
    open_task, task = (client.send(str(private), b"work", task="new")["task"] for _ in range(2))
    call(f"TASK.CANCEL.{private}.{task}", {})
    call(f"TASK.GET.{private}.{open_task}", {})
    call(
        "AGENT.REGISTER",
        {
            "name": name,
            "mailbox": box,
            "description": f"knows {name}",
            "ttl": TTL_S,
            "heartbeat": 20,
        },
    )
    call("AGENT.REPORT", {"name": name, "load": 1})
    call("AGENT.DISCOVER", {"text": name})
    call(f"MSG.QUERY.{box}", {"tags": name})
    client.subscribe(f"news.{name}.*".encode(), name.encode())
    client.publish(f"MSG.FETCH.{private}", {"group_name": name, "config": {"max_wait_ms": 50_000}})


def _round(broker: InProcessBroker, number: int) -> Counter[str]:
    """Create things, and return what the broker remembers when they have expired."""
    for thing in range(number * THINGS, (number + 1) * THINGS):
        client = broker.client(f"client{thing}")
        client.account = Principal(f"user{thing}")
        _use(client, f"thing{thing}")
        gc.collect()  # the next collections do not examine the objects that exist at this moment
        client.close()
    indexing = broker.broker.registry.background.jobs
    for seconds in PAUSES_S:
        broker.clock.advance(seconds)
        broker.advance(2)
        while len(indexing) or not indexing._changed._waiters:  # type: ignore[attr-defined]  # until its thread has nothing to do
            broker.loop.run()
    return census()


@pytest.mark.slow
def test_expired_things_leave_nothing_behind() -> None:
    broker = InProcessBroker(embedding="none", audit_retention_s=86_400)
    broker.broker.registry.pauses.gap_ms_max = math.inf  # the time passes without ticks
    collections = Collector().on_collection
    gc.callbacks.append(collections)
    try:
        counts = [_round(broker, number) for number in range(3)]
    finally:
        gc.callbacks.remove(collections)
        gc.unfreeze()
    assert not leaks(counts, THINGS)
    hidden = {
        name.removeprefix(HIDDEN): number
        for name, number in counts[-1].items()
        if name.startswith(HIDDEN)
    }
    assert not {
        name: number
        for name, number in hidden.items()
        if number >= THINGS and name not in OF_CLIENT
    }
    rows = {
        table.name: len(broker.broker.store.keys(table, b"", b"\xff" * 511, 1000))
        for table in Table
    }
    assert rows.pop("META") < 5
    assert rows.pop("AUDIT") == 1, "the last events, whose offset the next one follows"
    assert not any(rows.values()), rows
    broker.close()
