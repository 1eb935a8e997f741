"""Consecutive SENDs are stored together, with the same results as one by one. See also test_model.py."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from broker_node.storage.commit import CHANGES_BUCKETS
from mq9.common.config.limits import COMMIT_OPS_MAX, HEADERS_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessBroker, header_block
from tests.mailbox.audit_events import brief
from tests.support.full_store import FullStore
from tests.support.growth import count_lines


@pytest.mark.parametrize("options", [{}, {"ttl": 60}])
def test_no_message_of_a_failed_commit_is_stored(options: dict[str, int]) -> None:
    store = FullStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    run = [(header_block(msg_id=f"id{number}", **options), b"x") for number in range(5)]
    store.full = True
    assert {reply["code"] for reply in client.send_run("box", run)} == {"STORAGE_FULL"}
    store.full = False
    broker.advance(1)
    assert client.command("MAILBOX.INFO.box")["messages"] == 0
    replies = client.send_run("box", run)
    assert not any("duplicate" in reply for reply in replies)
    assert client.command("MAILBOX.INFO.box")["messages"] == 5
    broker.close()


def test_messages_without_capacity_are_rejected() -> None:
    broker = InProcessBroker(max_mailbox_messages=3, max_mailbox_bytes=1000)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "count"})
    assert [reply.get("code") for reply in client.send_run("count", [(b"", b"x")] * 5)] == [
        None
    ] * 3 + ["MAILBOX_FULL"] * 2
    client.command("MAILBOX.CREATE", {"name": "bytes"})
    sizes = [
        reply.get("code")
        for reply in client.send_run("bytes", [(b"", b"x" * 600)] * 2 + [(b"", b"x")])
    ]
    assert sizes == [None, "MAILBOX_FULL", None]
    broker.close()


def test_run_to_an_unknown_mailbox_is_rejected() -> None:
    broker = InProcessBroker()
    replies = broker.client().send_run("box", [(b"", b"x")] * 3)
    assert [reply["code"] for reply in replies] == ["MAILBOX_NOT_FOUND"] * 3
    broker.close()


def test_commit_has_a_limited_number_of_messages() -> None:
    """A commit can block the event loop."""
    broker = InProcessBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    run = [Publish(b"$mq9.AI.MSG.SEND.box", b"", b"", b"x")] * 256
    for _ in range(100):
        broker.broker.on_burst(client, run)
    broker.loop.run()
    assert client.command("MAILBOX.INFO.box")["messages"] == 100 * len(run) > COMMIT_OPS_MAX
    largest = max(
        index for index, count in enumerate(broker.broker.commit.stats.changes_counts) if count
    )
    assert CHANGES_BUCKETS[largest] <= COMMIT_OPS_MAX
    broker.close()


def test_run_to_many_mailboxes_is_like_single_messages(tmp_path: Path) -> None:
    """The replies, the content and the audit log, whatever ends the common step."""
    messages = [
        ("one", b"", b"1"),
        ("two", header_block(msg_id="a1"), b"2"),
        ("one", header_block(msg_id="a1"), b"3"),
        ("one", header_block(msg_id="a1"), b"a duplicate"),
        ("three", b"", b"unknown"),
        ("two", header_block(priority="high"), b"4"),
        ("two", header_block(msg_id="a2"), b"5"),
        ("full", b"", b"6"),
        ("full", b"", b"x" * 900),
        ("full", b"", b"y" * 200),
        ("one", b"", b"7"),
        ("own~wrong", b"", b"8"),
        ("own", b"", b"9"),
        ("two", b"", b"10"),
        ("later", header_block(delay=5), b"11"),
        ("one", b"", b"12"),
    ]
    found = []
    for together in (False, True):
        broker = InProcessBroker(
            tmp_path / str(together),
            audit_retention_s=3600,
            max_mailbox_bytes=1000,
            embedding="none",
        )
        client = broker.client()
        for name in ("one", "two", "full", "own~secret-token-of-the-owner", "later"):
            client.command("MAILBOX.CREATE", {"name": name})
        replies = (
            client.send_mixed(messages)
            if together
            else [client.send_mixed([message])[0] for message in messages]
        )
        assert replies[-2].pop("delay_id")  # it is random
        content = [
            client.command(f"MSG.QUERY.{name}")["messages"]
            for name in ("one", "two", "full", "later")
        ]
        found.append((replies, content, sorted(brief(broker), key=str)))
        broker.restart()
        assert [
            client.command(f"MSG.QUERY.{name}")["messages"]
            for name in ("one", "two", "full", "later")
        ] == content
        broker.close()
    assert found[0] == found[1]


def test_failed_commit_for_many_mailboxes() -> None:
    store = FullStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    for name in ("one", "two"):
        client.command("MAILBOX.CREATE", {"name": name})
    run = [
        (name, header_block(msg_id=f"id{number}"), b"x")
        for number in range(3)
        for name in ("one", "two")
    ]
    store.full = True
    assert [reply["code"] for reply in client.send_mixed(run)] == ["STORAGE_FULL"] * 6
    store.full = False
    broker.advance(1)
    assert not any("duplicate" in reply for reply in client.send_mixed(run))
    assert client.command("MAILBOX.INFO.two")["messages"] == 3
    broker.close()


COMMON_LINES = [
    b"mq9-" + line.replace(b"=", b": ")
    for line in b"priority=urgent priority=low key=a key=b tags=x,,y ttl=5 ttl=0.5 type=json".split()
]
RARE_LINES = [
    b"mq9-msg-id: one",
    b"mq9-ttl: 1.2.3",
    b"mq9-delay: 2",
    b"mq9-from: forged",
    b"long: " + b"x" * HEADERS_BYTES_MAX,
]


@pytest.mark.parametrize("seed", range(3))
def test_run_with_options_is_like_single_messages(seed: int) -> None:
    """The single messages have no space after their colons, so they use no shortcut at all."""
    chance, messages = random.Random(seed), []
    for _ in range(80):
        lines = chance.choices(4 * COMMON_LINES + RARE_LINES, k=chance.randint(1, 3))
        messages.append((b"\r\n".join([b"NATS/1.0", *lines, b"\r\n"]), b"%d" % chance.randrange(2)))

    def outcome(runs: list[list[tuple[bytes, bytes]]]) -> list[object]:
        with closing(InProcessBroker(max_mailbox_messages=30)) as broker:
            client = broker.client()
            client.command("MAILBOX.CREATE", {"name": "box"})
            replies = [reply for run in runs for reply in client.send_run("box", run)]
            seen: list[object] = [reply.get("code", reply.get("msg_id")) for reply in replies]
            for pause_s in (0, 1, 5):
                broker.advance(pause_s)
                seen.append(client.command("MSG.QUERY.box", {"encoding": "base64"}))
            return seen

    singles = [[(header.replace(b": ", b":"), payload)] for header, payload in messages]
    assert outcome([messages[start : start + 5] for start in range(0, 80, 5)]) == outcome(singles)


def test_common_options_do_not_end_a_burst(broker: InProcessBroker) -> None:
    client = broker.client()

    def lines_with(**options: object) -> int:
        run = [(header_block(priority="urgent", tags="a", ttl=60, **options), b"x")] * 30
        return count_lines(lambda: client.send_run("box", run))

    assert lines_with() < 0.7 * lines_with(max_deliver=3)
