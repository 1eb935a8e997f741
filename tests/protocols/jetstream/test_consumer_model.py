"""Random publications, pulls and acknowledgements, with crashes, full disks and changes of leader, against a simple model."""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from broker_node.protocols.jetstream.consumers.changes import FEW_CONSUMERS
from broker_node.protocols.jetstream.consumers.sequences import Sequences
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.mailbox.unreliable import OneBroker
from tests.protocols.jetstream.brokers import Brokers
from tests.protocols.jetstream.clients import JsClient, Message
from tests.protocols.jetstream.consuming import (
    SECOND,
    ack,
    create,
    info,
    make_stream,
    numbers,
    stored,
    take,
)

ACK_WAIT_S = 10
MAX_ACK_PENDING = 6
FILTERS = {"A": ("a", "b"), "B": ("c",)}


class Model:
    """What each consumer must deliver next. No failure may change this."""

    def __init__(self, seed: int, retention: str, js: JsClient) -> None:
        self.random, self.retention = random.Random(seed), retention
        self.js = js
        self.now_s = 0.0
        self.subjects: dict[int, str] = {}  # of the stored messages
        self.new: dict[str, set[int]] = {name: set() for name in FILTERS}
        # when each message is due
        self.open: dict[str, dict[int, float]] = {name: {} for name in FILTERS}
        self.deliveries: Counter[int] = Counter()
        self.held: list[tuple[str, Message]] = []
        make_stream(self.js, retention=retention)
        for name, subjects in FILTERS.items():
            filters = [f"s.{each}" for each in subjects]
            create(
                self.js,
                name,
                filter_subjects=filters,
                ack_wait=ACK_WAIT_S * SECOND,
                max_ack_pending=MAX_ACK_PENDING,
            )
        # with these, the consumers get the changes in rounds
        for number in range(0 if seed % 2 else FEW_CONSUMERS):
            create(self.js, f"idle{number}", filter_subject=f"s.*.{number}")

    def publish(self) -> None:
        subject = self.random.choice("abcd")
        seq = self.js.put(f"s.{subject}")["seq"]
        if subject != "d" or self.retention != "interest":
            self.subjects[seq] = subject
        for name, subjects in FILTERS.items():
            if subject in subjects:
                self.new[name].add(seq)

    def delete(self) -> None:
        if self.subjects:
            seq = self.random.choice(list(self.subjects))
            assert self.js.api("STREAM.MSG.DELETE.S", {"seq": seq})["success"]
            del self.subjects[seq]
            for name in FILTERS:
                self.new[name].discard(seq)
                self.open[name].pop(seq, None)

    def pull(self) -> None:
        name, batch = self.random.choice(list(FILTERS)), self.random.randint(1, 4)
        new, waiting = self.new[name], self.open[name]
        due = sorted(seq for seq, due_s in waiting.items() if due_s <= self.now_s)
        got = take(self.js, batch, name)
        assert [numbers(each).seq for each in got] == (
            due + sorted(new)[: MAX_ACK_PENDING - len(waiting)]
        )[:batch]
        for message in got:
            seq = numbers(message).seq
            new.discard(seq)
            waiting[seq] = self.now_s + ACK_WAIT_S
            self.deliveries[seq] += 1
            assert (numbers(message).deliveries, numbers(message).pending) == (
                self.deliveries[seq],
                len(new),
            )
            self.held.append((name, message))

    def answer(self) -> None:
        if not self.held:
            return
        name, message = self.held.pop(self.random.randrange(len(self.held)))
        seq, body = (
            numbers(message).seq,
            self.random.choice((b"+ACK", b"+ACK", b"+TERM", b"+WPI", b"-NAK 2s")),
        )
        assert ack(self.js, message, body)
        if body in (b"+ACK", b"+TERM"):
            self.finish(name, seq)
        elif seq in self.open[name]:
            self.open[name][seq] = self.now_s + (ACK_WAIT_S if body == b"+WPI" else 2)

    def finish(self, name: str, seq: int) -> None:
        self.open[name].pop(seq, None)
        if self.retention != "limits":
            self.subjects.pop(seq, None)

    def answer_on_a_full_disk(self, world: OneBroker) -> None:
        """The acknowledgement is not confirmed, and the client repeats it."""
        if self.held:
            name, message = self.held.pop()
            with world.full_disk():
                assert not ack(self.js, message)
            assert ack(self.js, message)
            self.finish(name, numbers(message).seq)
            self.wait()

    def wait(self) -> None:
        """No sum of these times is the time of a redelivery."""
        seconds = self.random.choice((1.125, 4.5))
        self.js.broker.loop.advance(seconds)
        self.now_s += seconds

    def fail(self, restart: Callable[[], None]) -> None:
        self.wait()
        restart()

    def fail_during_a_delivery(self, restart: Callable[[], None]) -> None:
        """The failure erases the deliveries, so their acknowledgements must not be confirmed."""
        self.wait()
        name = self.random.choice(list(FILTERS))
        got = take(self.js, 3, name)
        restart()
        assert not any(ack(self.js, each) for each in got if numbers(each).seq in self.new[name])

    def check(self) -> None:
        assert stored(self.js) == len(self.subjects)
        for name in FILTERS:
            state = info(self.js, name)
            assert (state["num_pending"], state["num_ack_pending"]) == (
                len(self.new[name]),
                len(self.open[name]),
            )

    def run(self, restart: Callable[[], None], *others: Callable[[], None]) -> None:
        steps = {
            self.publish: 30,
            self.pull: 20,
            self.answer: 25,
            self.wait: 6,
            self.delete: 4,
            **dict.fromkeys(others, 2),
        }
        steps |= {partial(self.fail, restart): 1, partial(self.fail_during_a_delivery, restart): 1}
        for step in self.random.choices(list(steps), list(steps.values()), k=300):
            with WorkCounter(self.js.broker.loop) as work:
                step()
            assert work.most <= ITERATION_CALLS_MAX
            self.check()


RETENTIONS = ("limits", "workqueue", "interest")
LONG = [pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 30)]


@pytest.mark.parametrize(
    "seed", [*[pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 1)], 2, *LONG]
)
def test_model_with_crashes_and_full_disks(seed: int) -> None:
    world = OneBroker()
    model = Model(seed, RETENTIONS[seed % 3], JsClient(world))
    model.run(world.restart, partial(model.answer_on_a_full_disk, world))
    world.close()


@pytest.mark.parametrize(
    "seed", [*[pytest.param(seed, marks=pytest.mark.slow) for seed in (0, 1, 2)], *LONG[:6]]
)
def test_model_with_changes_of_leader(seed: int) -> None:
    cluster = Brokers()
    model = Model(seed, RETENTIONS[seed % 3], cluster.clients["a"])

    def change_leader() -> None:
        cluster.move(cluster.slot("$js.S"), model.random.choice("abc"))
        cluster.run()

    model.run(change_leader)
    cluster.close()


def test_sequences_behave_like_a_set() -> None:
    chance, sequences = random.Random(1), Sequences()
    expected: set[int] = set()
    for _ in range(300):
        first, gone = chance.randint(1, 30_000), chance.choice([1, *expected])
        last, limit = first + chance.choice((0, 0, 3, 1100)), chance.randint(0, 400)
        sequences.add_range(first, last)
        sequences.discard(gone)
        expected = (expected | set(range(first, last + 1))) - {gone}
        taken = sequences.take(limit)
        assert taken == sorted(expected)[:limit]
        expected -= set(taken)
        assert (sequences.count, last in sequences) == (len(expected), last in expected)
