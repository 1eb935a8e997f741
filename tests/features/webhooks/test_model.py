"""Random senders, workers, failures and changes of leader, compared with a model of the work that waits."""

import random
from dataclasses import dataclass, field
from math import inf

import pytest

from mq9.common.config.limits import WEBHOOK_GAP_S, WEBHOOK_PAUSE_S
from mq9.common.net.http_post import Outcome
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.random_shards import reshape_at_random
from tests.features.webhooks.recorded_calls import FAILED, NETWORKS, RecordingSender, ack, fetch
from tests.support.receiver import Receiver

STEP_S = 0.5
NOTICE_S = 1.5  # the broker notices within this time that work waits


@dataclass
class Model:
    """One group. Workers have ordinary leases, which end with their connection."""

    waiting: int = 0
    leased: list[int] = field(default_factory=list)
    due_s: list[float] = field(default_factory=list)  # of delayed messages
    since_s: float = inf  # work waits since this time
    called_s: float = -inf
    pause_s: float = 0.0  # the longest one that the calls since the last progress permit

    def return_leased(self) -> None:
        self.waiting += len(self.leased)
        self.leased.clear()


class Run:
    def __init__(self, seed: int, url: str) -> None:
        self.random = random.Random(seed)
        self.cluster = InProcessCluster("abc", webhook_networks=NETWORKS)
        self.sender = RecordingSender(self.cluster.brokers.values())
        self.client, self.worker = self.cluster["a"].client(), self.cluster["b"].client()
        self.model = Model()
        self.calls = 0
        self.client.command("MAILBOX.CREATE", {"name": "box", "ack_wait": 3600})
        assert not self.client.command("WEBHOOK.SET.box", {"url": url})["error"]
        fetch(self.worker)

    def act(self) -> None:
        model, now_s = self.model, self.cluster.clock.monotonic_s()
        weights = {
            "send": 3,
            "delay": 1,
            "fetch": 6,
            "ack": 5,
            "crash": 1,
            "move": 1,
            "receiver": 1,
            "nothing": 25,
        }
        [action] = self.random.choices(list(weights), list(weights.values()))
        if action == "send":
            self.client.send("box", b"work", priority=self.random.choice(("urgent", "normal")))
            model.waiting += 1
        elif action == "delay":
            self.client.send("box", b"work", delay=7)
            model.due_s.append(now_s + 7)
        elif action == "fetch":
            taken = [
                each["msg_id"] for each in fetch(self.worker, num_msgs=self.random.choice((1, 10)))
            ]
            model.leased += taken
            model.waiting -= len(taken)
        elif action == "ack" and model.leased:
            assert not ack(self.worker, model.leased.pop(self.random.randrange(len(model.leased))))[
                "error"
            ]
        elif action == "crash":
            self.worker.close()
            self.worker = self.cluster["b"].client()
            model.return_leased()
        elif action == "move":
            self.cluster.move(self.cluster.slot("box"), self.random.choice("abc"))
            reshape_at_random(self.cluster, self.random)
            model.called_s, model.pause_s, model.since_s = -inf, 0.0, inf
        elif action == "receiver":
            self.sender.outcome = self.random.choice((Outcome("", 204), FAILED))

    def wait(self) -> None:
        model, clock = self.model, self.cluster.clock
        if not model.waiting:
            model.since_s = inf
        self.cluster.advance(STEP_S)
        self.cluster.advance(0.001)  # so that rounding does not decide whether a message is due
        now_s = clock.monotonic_s()
        model.waiting += sum(due_s <= now_s for due_s in model.due_s)
        model.due_s = [due_s for due_s in model.due_s if due_s > now_s]
        for seen in self.sender.take():
            assert model.waiting, "a call without work"
            assert seen.time_s - model.called_s >= WEBHOOK_GAP_S - 0.001
            model.pause_s = WEBHOOK_PAUSE_S if not model.pause_s else 2 * model.pause_s
            model.called_s = seen.time_s
            self.calls += 1
        if model.waiting:
            model.since_s = min(model.since_s, now_s)
            assert (
                now_s
                <= max(model.since_s, model.called_s + 1.1 * min(model.pause_s, 300)) + NOTICE_S
            ), "work without a call"


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 6))]
)
def test_calls_follow_the_work(seed: int, receiver: Receiver) -> None:
    run = Run(seed, receiver.url)
    for _ in range(480):
        run.act()
        run.wait()
    with WorkCounter(run.cluster.loop) as work:  # only at the end, because it is slow
        for _ in range(20):
            run.act()
            run.wait()
    assert work.most <= ITERATION_CALLS_MAX
    assert run.calls > 20
    run.cluster.close()
