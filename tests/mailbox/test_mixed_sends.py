"""Random runs to many mailboxes have the same results in C, in Python, and one message after the other."""

from __future__ import annotations

import random
from typing import Any

import pytest

from broker_node.mailbox import mixed_sends
from mq9.access.principal import Identity, Principal
from mq9.storage.interface import Table
from mq9.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker, header_block
from tests.nats.test_loops import TRACE, python_loops

TOKEN = "~secret-token-of-the-owner"
GRANTS = "anyone may manage, send >\nanyone never send closed\nanyone never send small max-bytes=1KiB"
BOXES: dict[str, dict[str, Any]] = {
    **{f"box{number}": {} for number in range(12)},
    "closed": {}, "small": {}, "own" + TOKEN: {}, "brief": {"ttl": 20}, "memory": {"storage": "memory"},
}  # fmt: skip
OTHERS = ("unknown", "own", "own~wrong-token-of-a-stranger", "box0" + TOKEN, "$js.stream", "$mqtt.queue")
TABLES = (Table.MESSAGE, Table.STATE)


def random_run(rng: random.Random, sent: int) -> list[tuple[str, bytes, bytes]]:
    run = []
    for number in range(sent, sent + 16):
        address = rng.choice([*BOXES, *OTHERS]) if rng.random() < 0.15 else f"box{rng.randrange(12)}"
        with_id = header_block(msg_id=f"{number:08x}")
        header = rng.choices(
            (b"", with_id, with_id[:-2] + TRACE + b"\r\n", header_block(msg_id=f"{number // 30:08x}"), header_block(ttl=5)),
            (10, 20, 5, 10, 1),
        )[0]
        run.append((address, header, rng.randbytes(rng.choice((0, 10, 10, 10, 100, 3000)))))
    return run


def results(seed: int, *, is_together: bool = True) -> list[object]:
    """The replies and the rows. Odd seeds have access control."""
    rng, store = random.Random(seed), MemoryStore()
    broker = InProcessBroker(store=store, max_mailbox_messages=70, max_mailbox_bytes=40_000, dedup_window_s=15)
    client = broker.client()
    for name, options in BOXES.items():
        assert not client.command("MAILBOX.CREATE", {"name": name, **options})["error"]
    if seed % 2:
        broker.broker.access.load(GRANTS)
        client.access = broker.broker.access.access_of(Identity(Principal("anna"), "key", ""), "192.0.2.1")
    found: list[object] = []
    for step in range(80):
        run = random_run(rng, 16 * step)
        replies = client.send_mixed(run) if is_together else [client.send_mixed([message])[0] for message in run]
        found += [reply | {"error": ""} for reply in replies]  # a full mailbox can name either of its limits
        broker.advance(rng.choice((0, 0.001, 1)))
    found += [store.scan(table, b"", b"\xff" * 9, 1 << 30) for table in TABLES]
    broker.close()
    return found


@pytest.mark.parametrize("seed", [1, 2])
def test_all_ways_have_the_same_results(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    in_c = results(seed)
    replies = [reply for reply in in_c if isinstance(reply, dict)]
    assert {"MAILBOX_FULL", "MAILBOX_NOT_FOUND"} <= {reply.get("code") for reply in replies}
    assert any("duplicate" in reply for reply in replies)
    assert results(seed, is_together=False)[: len(replies)] == replies
    monkeypatch.setattr(mixed_sends, "stage_sends", python_loops.stage_sends)
    assert results(seed) == in_c
