"""Random runs to many mailboxes have the same results in C, in Python, and one message after the other."""

import random
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.principal import Identity, Principal
from broker_node.protocols.jetstream.api.entrance import StreamEntrance
from broker_node.storage.interface import Store, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.memory_store import MemoryStore
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessBroker, header_block
from tests.cluster.in_process_cluster import InProcessCluster

TOKEN = "~secret-token-of-the-owner"
GRANTS = (
    "anyone may manage, send >\nanyone never send closed\nanyone never send small max-bytes=1KiB"
)
# With a content policy, even for other mailboxes, a single SEND passes `admit` and the writer.
POLICY = "\ncheck elsewhere secret=reject"
BOXES: dict[str, dict[str, Any]] = {
    **{f"box{number}": {} for number in range(12)},
    "closed": {},
    "small": {},
    "own" + TOKEN: {},
    "brief": {"ttl": 20},
    "memory": {"storage": "memory"},
}
OTHERS = (
    "unknown",
    "own",
    "own~wrong-token-of-a-stranger",
    "box0" + TOKEN,
    "$js.stream",
    "$mqtt.queue",
)
TRACE = b"traceparent: 00-%032x-%016x-00\r\n" % (1, 1)
LIMITS: dict[str, Any] = {
    "max_mailbox_messages": 70,
    "max_mailbox_bytes": 40_000,
    "dedup_window_s": 15,
}
TABLES = (Table.MESSAGE, Table.STATE, Table.IDS)


def random_run(rng: random.Random, sent: int) -> list[tuple[str, bytes, bytes]]:
    run = []
    for number in range(sent, sent + 16):
        address = (
            rng.choice([*BOXES, *OTHERS]) if rng.random() < 0.15 else f"box{rng.randrange(12)}"
        )
        with_id = header_block(msg_id=f"{number:08x}")
        header = rng.choices(
            (
                b"",
                with_id,
                with_id[:-2] + TRACE + b"\r\n",
                header_block(msg_id=f"{number // 30:08x}"),
                header_block(ttl=5),
            ),
            (10, 20, 5, 10, 1),
        )[0]
        run.append((address, header, rng.randbytes(rng.choice((0, 10, 10, 10, 100, 3000)))))
    return run


def results(seed: int, store: Store, brokers: str, *, is_together: bool = True) -> list[object]:
    """The replies and the rows. Odd seeds have access control. `brokers`: the names in a cluster; empty: a single one."""
    rng = random.Random(seed)
    cluster = InProcessCluster(brokers, store, **LIMITS) if brokers else None
    broker = cluster["a"] if cluster is not None else InProcessBroker(store=store, **LIMITS)
    client = broker.client()
    for name, options in BOXES.items():
        assert not client.command("MAILBOX.CREATE", {"name": name, **options})["error"]
    broker.broker.parts[StreamEntrance].on_message(
        client, Publish(b"$JS.API.STREAM.CREATE.stream", b"created", b"", b'{"name": "stream"}')
    )
    if seed % 2:
        for each in cluster.brokers.values() if cluster is not None else (broker,):
            each.broker.access.load(GRANTS if is_together else GRANTS + POLICY)
        client.access = broker.broker.access.access_of(
            Identity(Principal("anna"), "key", ""), "192.0.2.1"
        )
    found: list[object] = []
    for step in range(80):
        run = random_run(rng, 16 * step)
        replies = (
            client.send_mixed(run)
            if is_together
            else [client.send_mixed([message])[0] for message in run]
        )
        # a full mailbox can name either of its limits
        found += [reply | {"error": ""} for reply in replies]
        broker.advance(rng.choice((0, 0.001, 1)))
    found += [store.scan(table, b"", b"\xff" * 9, 1 << 30) for table in TABLES]
    (cluster or broker).close()
    return found


@pytest.mark.parametrize(
    # without names: a single server; with one: its partitions. An odd seed has access control
    ("seed", "brokers"),
    [
        (2, ""),
        (1, "abc"),
        *[
            pytest.param(*each, marks=pytest.mark.slow)
            for each in ((1, ""), (1, "a"), (2, "a"), (2, "abc"))
        ],
    ],
)
def test_all_ways_have_the_same_results(seed: int, brokers: str, tmp_path: Path) -> None:
    """C stages no messages for a store in memory, whose ids also have other rows."""
    in_c = results(seed, LmdbStore(tmp_path / "runs", sync=False), brokers)
    replies = [reply for reply in in_c if isinstance(reply, dict)]
    assert {
        "MAILBOX_FULL",
        "MAILBOX_NOT_FOUND",
        "FORBIDDEN" if seed % 2 else "INVALID_REQUEST",
    } <= {reply.get("code") for reply in replies}
    assert any("duplicate" in reply for reply in replies)
    assert (
        results(seed, LmdbStore(tmp_path / "single", sync=False), brokers, is_together=False)
        == in_c
    )
    assert results(seed, MemoryStore(), brokers)[:-1] == in_c[:-1]


def test_mailbox_that_has_just_expired_gets_no_message(tmp_path: Path) -> None:
    broker = InProcessBroker(store=LmdbStore(tmp_path, sync=False))
    client = broker.client()
    for name in ("box0", "brief"):
        client.command("MAILBOX.CREATE", {"name": name, **BOXES[name]})
    broker.clock.advance(21)  # no timer runs, so the broker has not removed it yet
    replies = client.send_mixed([("box0", b"", b"x"), ("brief", b"", b"x")])
    assert [reply.get("code") for reply in replies] == [None, "MAILBOX_NOT_FOUND"]
    broker.close()
