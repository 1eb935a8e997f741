"""A model of a stream, and random changes that are applied to it and to a real stream."""

import copy
import json
import random
from collections import Counter
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import Filter
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.nats.frames import Publish
from mq9.nats.subjects import matches
from mq9.testing.broker import InProcessBroker
from mq9.testing.work import ATOMIC_CALLS_MAX, WorkCounter
from tests.protocols.jetstream.clients import JsClient, Message

SUBJECTS = [f"s.{first}.{second}" for first in ("a", "ab", "b", "c") for second in "vwxyz"]
PATTERNS = [">", "s.a.>", "s.*.x", "s.a.x", "s.ab.*", "s.b.y"]


class WatchedStore(MemoryStore):
    """Can fail one commit. Calls `on_written` when it has a change that the stream does not know to be durable."""

    fails = False
    on_written: Callable[[], None] | None = None

    def commit(self, batch: Batch) -> None:
        if self.fails:
            self.fails = False
            raise error("STORAGE_FULL")
        super().commit(batch)
        if self.on_written is not None:
            self.on_written()


@dataclass
class Model:
    """The messages that a stream must contain, in plain dictionaries."""

    max_msgs: int
    history: int
    messages: dict[int, str] = field(default_factory=dict)  # subjects by sequence
    ids: dict[str, int] = field(default_factory=dict)
    last: int = 0

    def seqs(self, pattern: str) -> list[int]:
        return [
            seq
            for seq, subject in self.messages.items()
            if matches(pattern.encode(), subject.encode())
        ]

    def drop(self, seqs: list[int]) -> int:
        return len([self.messages.pop(seq) for seq in seqs])

    def publish(self, subject: str, headers: dict[str, Any]) -> dict[str, Any]:
        if headers.get("Nats-Msg-Id") in self.ids:
            return {"seq": self.ids[headers["Nats-Msg-Id"]], "duplicate": True}
        last = max(self.seqs(subject), default=0)
        if headers.get("Nats-Expected-Last-Subject-Sequence", last) != last:
            return {
                "error": {
                    "code": 400,
                    "err_code": 10071,
                    "description": f"wrong last sequence: {last}",
                }
            }
        if "Nats-Rollup" in headers:
            self.drop(self.seqs(subject))
        self.last += 1
        self.messages[self.last] = subject
        if "Nats-Msg-Id" in headers:
            self.ids[headers["Nats-Msg-Id"]] = self.last
        self.drop(self.seqs(subject)[: -self.history])  # 0 means no limit
        self.drop(list(self.messages)[: -self.max_msgs])
        return {"seq": self.last}


def result_of(scan: Generator[int, None, Any]) -> Any:
    """Run a generator to its end, and return its result."""
    while True:
        try:
            next(scan)
        except StopIteration as end:
            return end.value


class Run:
    """A stream, its model, and a listener whose copy must always equal what readers see."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.store = WatchedStore()
        self.broker = InProcessBroker(store=self.store, embedding="none")
        self.js = JsClient(self.broker)
        self.model = Model((8, 40, 9999)[seed % 3], (1, 3, 0)[seed // 3 % 3])
        config = {
            "max_msgs": self.model.max_msgs,
            "max_msgs_per_subject": self.model.history,
            "allow_rollup_hdrs": True,
        }
        self.js.api("STREAM.CREATE.S", {"subjects": ["s.>"], "duplicate_window": 10**13, **config})
        self.heard = Model(0, 0)
        self.problems: list[AssertionError] = []  # the broker would only log them
        self.listen()

    def listen(self) -> None:
        [partition] = self.broker.broker.cluster.partitions()
        self.stream: Stream = partition.parts[Streams].find("S")
        self.stream.listeners.append(self)
        self.store.on_written = self.compare_reads

    def on_stored(self, first: int, last: int) -> None:
        for seq in range(first, last + 1):
            message = self.stream.read(seq)
            self.heard.messages[seq] = message.reply.decode() if message is not None else "missing"
        self.compare_reads()

    def on_removed(self, seq: int, subject: bytes) -> None:
        self.heard.messages.pop(seq)
        self.compare_reads()

    def on_purged(self, last: int, is_trimmed: bool) -> None:
        self.heard.drop([seq for seq in self.heard.messages if seq <= last])
        self.compare_reads()

    def on_closed(self, is_deleted: bool) -> None:
        self.store.on_written = None

    def first_seqs(self, after: int, wanted: Filter, count: int) -> list[int]:
        """Read so many messages. One step can end earlier, and returns its position."""
        seqs: list[int] = []
        while len(seqs) < count and after < self.stream.last_seq:
            entries, after = self.stream.read_after(after, wanted, count - len(seqs))
            seqs += [seq for seq, _ in entries]
        return seqs

    def compare_reads(self) -> None:
        stream, heard, pattern = self.stream, self.heard, self.random.choice(PATTERNS)
        wanted, after = Filter([pattern.encode()]), self.random.randint(0, stream.last_seq)
        seqs = heard.seqs(pattern)
        later = [seq for seq in seqs if seq > after]
        lasts = sorted({heard.messages[seq]: seq for seq in seqs}.values())
        try:
            assert (stream.messages, stream.subjects) == (
                len(heard.messages),
                len(set(heard.messages.values())),
            )
            assert stream.first_seq() == min(heard.messages, default=stream.last_seq + 1)
            assert self.first_seqs(after, wanted, 5) == later[:5]
            assert result_of(stream.count(wanted, after)) == len(later)
            assert (
                sorted(
                    summary.last for summaries in stream.summaries(wanted) for summary in summaries
                )
                == lasts
            )
            assert result_of(stream.last_match(wanted)) == max(seqs, default=0)
        except AssertionError as problem:
            self.problems.append(problem)

    def change(self) -> tuple[list[Message], dict[str, Any]]:
        """Begin a random change. Returns the list for its reply, and what this must contain."""
        choose, model = self.random, self.model
        if model.messages and choose.random() < 0.15:
            seq = choose.choice(list(model.messages))
            model.drop([seq])
            return self.js.begin("$JS.API.STREAM.MSG.DELETE.S", {"seq": seq}), {"success": True}
        subject = choose.choice(SUBJECTS[: choose.choice([2, len(SUBJECTS)])])
        options: dict[str, Any] = {
            "Nats-Msg-Id": f"id{choose.randrange(30)}",
            "Nats-Expected-Last-Subject-Sequence": choose.choice([0, *model.seqs(subject)[-2:]]),
            "Nats-Rollup": "sub",
        }
        headers = {name: value for name, value in options.items() if choose.random() < 0.2}
        return self.js.begin(subject, b"x" * choose.randrange(9), headers), model.publish(
            subject, headers
        )

    def run_of_messages(self) -> list[tuple[list[Message], dict[str, Any]]]:
        """`change` for consecutive publications with one subject."""
        subject, count = self.random.choice(SUBJECTS), self.random.randint(2, 9)
        replies = [self.js.begin("nobody") for _ in range(count)]
        header = self.random.choice([b"", b"NATS/1.0\r\na: b\r\n\r\n"])
        run = [
            Publish(subject.encode(), each.pop().subject.encode(), header, b"x") for each in replies
        ]
        self.broker.broker.publisher.publish_burst(self.js, run, wants_echo=True)
        return [(each, self.model.publish(subject, {})) for each in replies]

    def step(self) -> None:
        before, fails = copy.deepcopy(self.model), self.random.random() < 0.15
        changes = []
        for _ in range(self.random.randint(1, 12)):
            changes += self.run_of_messages() if self.random.random() < 0.1 else [self.change()]
        self.store.fails = fails = fails and self.model.last > before.last
        with WorkCounter(self.broker.loop) as work:
            self.broker.loop.run()
        assert (
            work.most <= ATOMIC_CALLS_MAX
        )  # A burst and the messages that it removes are one step.
        if fails:
            self.model = before
            assert all(
                "error" in json.loads(reply.payload) or wanted.get("duplicate")
                for [reply], wanted in changes
            )
            self.broker.advance(1)  # the broker finds that the disk has free space
        else:
            assert all(
                wanted.items() <= json.loads(reply.payload).items() for [reply], wanted in changes
            ), changes
        if self.random.random() < 0.1:
            pattern, keep = self.random.choice(PATTERNS), self.random.choice([0, 1, 5])
            purged = self.model.drop(self.model.seqs(pattern)[: -keep or None])
            assert (
                self.js.api("STREAM.PURGE.S", {"filter": pattern, "keep": keep})["purged"] == purged
            )
            self.broker.advance(1)  # A long purge deletes its rows after the reply.
        if self.random.random() < 0.1:
            self.broker.restart()
            self.listen()

    def compare(self) -> None:
        model, state = self.model, self.js.api("STREAM.INFO.S", {"subjects_filter": ">"})["state"]
        assert not self.problems
        assert self.heard.messages == model.messages
        assert (state["last_seq"], state.get("subjects", {})) == (
            model.last,
            Counter(model.messages.values()),
        )
        assert state["bytes"] == sum(
            self.stream.writer.size_of(each)
            for each in filter(None, map(self.stream.read, model.messages))
        )
        rows = len(self.store.keys(Table.SUBJECT, b"", b"\xff" * 9, 9999))
        assert rows == 1 + len(set(model.messages.values())) + len(model.messages)
