"""A FETCH with `config.window` stays open: its client gets each message at once, and reports the outcome to its reply subject."""

import random
from pathlib import Path
from typing import Any, ClassVar

import pytest

from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.fuzz.seeds import seeds
from tests.mailbox.reading.workers import Worker, send


@pytest.fixture
def broker(tmp_path: Path) -> InProcessBroker:
    broker = InProcessBroker(tmp_path / "data")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    return broker


@pytest.fixture
def sender(broker: InProcessBroker) -> InProcessClient:
    return broker.client()


def test_a_window_limits_unacknowledged_messages(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    send(sender, b"a")
    worker = Worker(broker, 2)
    send(sender, b"b", b"c", b"d")
    assert worker.take() == [(1, 1, b"a"), (2, 1, b"b")]
    worker.report(1)
    assert worker.take() == [(3, 1, b"c")]
    worker.report(3)
    assert worker.take() == [(4, 1, b"d")]
    worker.report(2)
    worker.report(4)
    send(sender, b"e")
    assert worker.take() == [(5, 1, b"e")]


def test_acknowledged_messages_stay_acknowledged(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker = Worker(broker)
    send(sender, b"a", b"b", b"c")
    assert worker.ids() == [1, 2, 3]
    worker.report(1)
    assert worker.request(2) == {"error": ""}
    broker.restart()
    other = Worker(broker)
    broker.advance(10.1)  # the worker could have returned
    assert other.ids() == [3]


def test_an_acknowledgement_without_a_reply_is_soon_durable(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker = Worker(broker)
    send(sender, b"a")
    worker.take()
    commits = broker.broker.commit.stats.commits
    worker.report(1)
    assert broker.broker.commit.stats.commits == commits
    broker.advance(0.06)
    assert broker.broker.commit.stats.commits == commits + 1


@pytest.mark.parametrize("wait_s", [0, 1.5])
def test_the_messages_of_a_closed_connection_return(
    broker: InProcessBroker, sender: InProcessClient, wait_s: float
) -> None:
    worker = Worker(broker)
    send(sender, b"a")
    broker.advance(wait_s)
    worker.client.close()
    other = Worker(broker)
    assert other.ids() == []
    broker.advance(10.1)  # the worker could have returned
    assert other.take() == [(1, 2, b"a")]


def test_a_worker_reports_over_its_next_connection(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker = Worker(broker)
    send(sender, b"a")
    worker.take()
    worker.client.close()
    assert worker.request(1, client=broker.client()) == {"error": ""}
    broker.advance(11)
    assert Worker(broker).ids() == []


def test_each_delivery_has_a_token_of_its_own(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    """The acknowledgement of an expired delivery must not count for the next one."""
    worker = Worker(broker, 1)
    send(sender, b"a", b"b")
    assert worker.take() == [(1, 1, b"a")]
    first = worker.subjects[1]
    broker.advance(31)
    assert worker.take() == [(1, 2, b"a")]
    assert worker.subjects[1] != first
    worker.subjects[0] = first
    assert worker.request(0)["code"] == "DELIVERY_LOST"
    assert worker.take() == []
    worker.report(1)
    assert worker.take() == [(2, 1, b"b")]


def test_the_words_of_jetstream(broker: InProcessBroker, sender: InProcessClient) -> None:
    worker = Worker(broker, 1, ack_wait_ms=5000)
    send(sender, b"a", b"b")
    worker.take()
    worker.report(1, b"-NAK")
    assert worker.take() == [(1, 2, b"a")]
    worker.report(1, b'-NAK {"delay": 3000000000}')
    assert worker.take() == [(2, 1, b"b")]
    broker.advance(4)
    worker.report(2, b"+WPI")
    broker.advance(4)
    assert worker.ids() == []  # the lease of 5 s has started again
    worker.report(2, b"+TERM cannot be read")
    assert worker.take() == [(1, 3, b"a")]
    assert worker.request(1, b"+ACK") == {"error": ""}
    assert sender.command("MAILBOX.INFO.box")["groups"][0]["lag"] == 0


def test_groups_and_other_requests(broker: InProcessBroker, sender: InProcessClient) -> None:
    workers = [Worker(broker), Worker(broker), Worker(broker, group="h")]
    waiting = sender.publish("MSG.FETCH.box", {"group_name": "i", "config": {"max_wait_ms": 500}})
    broker.loop.run()
    send(sender, b"a", b"b")
    assert [worker.ids() for worker in workers] == [[1], [2], [1, 2]]
    assert len(sender.decode(waiting)["messages"]) == 1


def test_urgent_messages_come_first(broker: InProcessBroker, sender: InProcessClient) -> None:
    worker = Worker(broker, 1)
    send(sender, b"a", b"b")
    sender.send("box", b"c", priority="urgent")
    assert worker.ids() == [1]
    worker.report(1)
    assert worker.ids() == [3]


def repeat(worker: Worker, size: int) -> None:
    """Send the request of the window again, with another size."""
    body = b'{"group_name": "g", "config": {"window": %d}}' % size
    worker.broker.broker.on_command(
        worker.client, b"$mq9.AI.MSG.FETCH.box", worker.reply, b"", body
    )
    worker.broker.loop.run()


def test_the_end_of_a_window(broker: InProcessBroker, sender: InProcessClient) -> None:
    worker = Worker(broker)
    send(sender, b"a", b"b")
    assert worker.ids() == [1, 2]
    worker.report(1)
    repeat(worker, 0)
    assert worker.client.replies(worker.reply) == [(b"NATS/1.0 204\r\nmq9-count: 0\r\n\r\n", b"")]
    send(sender, b"c")
    assert worker.ids() == []
    assert worker.request(2) == {"error": ""}  # the worker has kept its lease
    assert Worker(broker).ids() == [3]


def test_a_repeated_request_replaces_the_window(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker = Worker(broker, 1)
    send(sender, b"a", b"b", b"c", b"d")
    assert worker.ids() == [1]
    repeat(worker, 3)
    assert broker.broker.partition.fetcher.long_poll_count == 1
    assert worker.ids() == [2, 3]


def test_windows_of_one_connection_do_not_share_their_capacity(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    """Two workers of a program can have different speeds."""
    worker = Worker(broker, 1)
    second = worker.client.publish("MSG.FETCH.box", {"group_name": "g", "config": {"window": 1}})
    send(sender, b"a", b"b", b"c")
    assert worker.ids() == [1]
    assert [payload for _, payload in worker.client.replies(second)] == [b"b"]


def test_a_client_that_has_unsubscribed_loses_no_message(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker, other = Worker(broker), Worker(broker)
    worker.client.unsubscribed.add(worker.reply)
    send(sender, b"a", b"b")
    assert other.take() == [(1, 1, b"a"), (2, 1, b"b")]
    assert broker.broker.partition.fetcher.long_poll_count == 1


def test_a_slow_client_gets_no_more_messages(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker, other = Worker(broker, 100), Worker(broker)
    worker.client.stall()
    send(sender, b"a", b"b")
    assert (worker.ids(), other.ids()) == ([], [1, 2])
    send(sender, b"c", b"d", b"e")
    assert (worker.ids(), other.ids()) == ([], [3, 4])
    worker.client.unstall()
    assert worker.ids() == [5]


def test_the_mailbox_is_removed(broker: InProcessBroker, sender: InProcessClient) -> None:
    worker = Worker(broker)
    sender.command("MAILBOX.REMOVE.box")
    assert worker.client.decode(worker.reply)["code"] == "MAILBOX_NOT_FOUND"


def test_the_group_is_removed(broker: InProcessBroker, sender: InProcessClient) -> None:
    """The client must know it, because only its next FETCH creates the group again."""
    worker = Worker(broker)
    sender.command("GROUP.REMOVE.box", {"group_name": "g"})
    send(sender, b"a")
    assert worker.client.decode(worker.reply)["code"] == "GROUP_NOT_FOUND"
    assert Worker(broker).ids() == [1]


def test_the_payload_is_the_result_of_a_task(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker = Worker(broker)
    results = {b'{"n": 1}': {"n": 1}, b"text": "text", b"": None, b"{half": "{half"}
    for payload, result in results.items():
        task = sender.send("box", b"work", task="new")["task"]
        [msg_id] = worker.ids()
        assert sender.command(f"TASK.GET.box.{task}")["state"] == "working"
        worker.report(msg_id, payload)
        status = sender.command(f"TASK.GET.box.{task}")
        assert (status["state"], status.get("result")) == ("completed", result)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({"config": {"window": 1}}, "group_name"),
        ({"group_name": "g", "config": {"window": -1}}, "at least 0"),
    ],
)
def test_wrong_requests(
    sender: InProcessClient, body: dict[str, Any], reason: str, broker: InProcessBroker
) -> None:
    reply = sender.command("MSG.FETCH.box", body)
    assert reply["code"] == "INVALID_REQUEST"
    assert reason in reply["error"]
    assert sender.command("MSG.DONE.box.x")["code"] == "INVALID_REQUEST"
    assert sender.command("MSG.DONE.box.1-1")["code"] == "DELIVERY_LOST"


class RandomSteps:
    """Clients that do anything, in any order. Each message is delivered until it is acknowledged, and never afterwards."""

    weights: ClassVar = {
        "send": 9,
        "send_run": 2,
        "ack": 12,
        "nack": 2,
        "open": 1,
        "close": 1,
        "unsubscribe": 0.5,
        "wait": 1,
        "fetch": 1,
        "restart": 0.4,
    }

    def __init__(self, broker: InProcessBroker, seed: int) -> None:
        self.broker = broker
        self.random = random.Random(seed)
        self.sender = broker.client()
        self.workers = [Worker(broker, self.random.randint(1, 5))]
        self.held: dict[int, Worker] = {}
        self.acked: set[int] = set()
        self.sent = 0

    def run(self, steps: int) -> None:
        for name in self.random.choices(list(self.weights), list(self.weights.values()), k=steps):
            getattr(self, name)()
            self.take()

    def take(self) -> None:
        for worker in self.workers:
            for msg_id, _, payload in worker.take():
                assert msg_id not in self.acked
                assert payload == b"%d" % msg_id
                self.held[msg_id] = worker

    def finish(self) -> None:
        """Acknowledge everything that arrives, until nothing is left."""
        for _ in range(200):
            for msg_id, worker in list(self.held.items()):
                del self.held[msg_id]
                self.acked.add(msg_id)
                worker.report(msg_id)
            self.broker.advance(11)
            self.take()
            if len(self.acked) == self.sent:
                break
        assert self.acked == set(range(1, self.sent + 1))

    def next_payload(self) -> bytes:
        self.sent += 1
        return b"%d" % self.sent

    def send(self) -> None:
        headers: dict[str, str] = self.random.choice(
            [{}, {}, {"priority": "urgent"}, {"msg_id": str(self.sent)}]
        )
        self.sender.send("box", self.next_payload(), **headers)

    def send_run(self) -> None:
        self.sender.send_run("box", [(b"", self.next_payload()) for _ in range(3)])

    def ack(self, payload: bytes = b"") -> None:
        if self.held:
            msg_id = self.random.choice(sorted(self.held)[: self.random.choice([1, 4])])
            if not payload:
                self.acked.add(msg_id)
            self.held.pop(msg_id).report(msg_id, payload)

    def nack(self) -> None:
        self.ack(b"-NAK")

    def open(self) -> None:
        if len(self.workers) < 4:
            self.workers.append(Worker(self.broker, self.random.randint(1, 5)))

    def close(self) -> None:
        if len(self.workers) > 1:
            self.forget().client.close()

    def unsubscribe(self) -> None:
        if len(self.workers) > 1:
            worker = self.forget()
            worker.client.unsubscribed.add(worker.reply)

    def forget(self) -> Worker:
        worker = self.workers.pop()
        self.held = {msg_id: each for msg_id, each in self.held.items() if each is not worker}
        return worker

    def wait(self) -> None:
        self.broker.advance(self.random.choice([0.02, 0.2, 1.1, 5]))

    def fetch(self) -> None:
        """An ordinary client of the same group."""
        body = {"group_name": "g", "config": {"num_msgs": 2, "max_wait_ms": 0}}
        for message in self.sender.command("MSG.FETCH.box", body)["messages"]:
            assert message["msg_id"] not in self.acked
            self.sender.command(
                "MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"], "mode": "single"}
            )
            self.acked.add(message["msg_id"])

    def restart(self) -> None:
        self.broker.restart()
        self.sender, self.workers, self.held = self.broker.client(), [Worker(self.broker, 3)], {}


@pytest.mark.parametrize("seed", seeds(3, long=12))
def test_random_steps(broker: InProcessBroker, seed: int) -> None:
    steps = RandomSteps(broker, seed)
    steps.run(120)
    steps.finish()


def test_end_does_not_overtake_a_waiting_request(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    """A change of the size waits for the commit of an earlier message."""
    worker = Worker(broker)
    sender.publish("MSG.SEND.box", b"a")
    for size in (b"8", b"0"):
        body = b'{"group_name": "g", "config": {"window": %b}}' % size
        broker.broker.on_command(worker.client, b"$mq9.AI.MSG.FETCH.box", worker.reply, b"", body)
    broker.loop.run()
    assert worker.client.replies(worker.reply)[-1][0].startswith(b"NATS/1.0 204")
    send(sender, b"b")
    assert worker.ids() == []


def test_last_of_several_waiting_requests_counts(
    broker: InProcessBroker, sender: InProcessClient
) -> None:
    worker = Worker(broker)
    for payload in (b"a", b"b", b"c"):
        sender.publish("MSG.SEND.box", payload)
    for size in (b"8", b"0", b"2"):
        body = b'{"group_name": "g", "config": {"window": %b}}' % size
        broker.broker.on_command(worker.client, b"$mq9.AI.MSG.FETCH.box", worker.reply, b"", body)
    broker.loop.run()
    assert [payload for _, payload in worker.client.replies(worker.reply) if payload] == [
        b"a",
        b"b",
    ]
