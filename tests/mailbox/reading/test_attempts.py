"""Limits of attempts: their time, their number, the pauses between them, and `at`."""

import json
import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from mq9.common.config.limits import DELAY_S_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import hand_over
from tests.cluster.several_brokers import SeveralBrokers
from tests.fuzz.seeds import seeds
from tests.mailbox.reading.workers import Worker
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.support.server import ServerProcess

LIMIT = "mq9-attempt-timeout"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    with closing(InProcessBroker(tmp_path, sync=False, embedding="none")) as broker:
        broker.client().command("MAILBOX.CREATE", {"name": "box", "dead_letter": "letters"})
        yield broker


def ack(client: InProcessClient, message: dict[str, Any], **fields: Any) -> str:
    """The code of the error; empty if there is none."""
    body = {"group_name": "g", "msg_id": message["msg_id"], "fence": message.get("fence"), **fields}
    reply = client.command("MSG.ACK.box", body)
    return str(reply["error"] and reply["code"])


def ids(client: InProcessClient, **config: Any) -> list[int]:
    return [each["msg_id"] for each in fetch(client, **config)]


def test_renewals_do_not_help_and_the_reason_is_kept(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, attempt_timeout=2.5, max_deliver=2, retry_delay=7)["task"]
    for _ in range(2):
        [message] = fetch(client, ack_wait_ms=1500)
        for _ in range(2):
            broker.advance(1)
            assert not update(client, message, ack_wait_ms=1500)["error"]
        broker.advance(0.6)
        assert update(client, message, state="completed")["code"] in ("DELIVERY_LOST", "TASK_ENDED")
        broker.advance(6.8)
        assert not ids(client)
        broker.advance(0.2)
    reason = "the attempt took longer than 2.5 s"
    events = [(each["state"], each.get("reason")) for each in get(client, task)["events"]]
    assert events[1:] == [
        ("working", None),
        ("submitted", reason),
        ("working", None),
        ("failed", reason),
    ]
    [letter] = fetch(client, box="letters")
    assert (
        letter["headers"]["mq9-dead-letter-error"],
        letter["headers"]["mq9-dead-letter-reason"],
    ) == (reason, "max_deliver")
    assert len(json.loads(letter["headers"]["mq9-dead-letter-history"])) == 2
    assert broker.broker.counters.attempts_timed_out == 2


def test_limit_of_the_mailbox_applies_to_the_next_attempt(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.UPDATE.box", {"attempt_timeout": 5})
    client.send("box", b"none")
    client.command(
        "MSG.SEND.box",
        b"lower",
        b"NATS/1.0\r\nMQ9-Attempt-Timeout:  1.250\r\nmq9-attempt-timeout: 99\r\n\r\n",
    )
    client.send("box", b"higher", attempt_timeout=60)
    assert [each["headers"] for each in fetch(client)] == [
        {LIMIT: "5"},
        {LIMIT: "1.25"},
        {LIMIT: "5"},
    ]
    client.command("MAILBOX.UPDATE.box", {"attempt_timeout": 0})
    broker.advance(7)
    again = fetch(client)
    assert [each.get("headers", {}).get(LIMIT) for each in again] == [None, "1.25", "60"]
    broker.advance(20)
    assert [ack(client, each) for each in again] == ["", "DELIVERY_LOST", ""]


def test_late_ack_without_a_fence(broker: InProcessBroker) -> None:
    """It applies to the other messages, also in a run of requests."""
    client = broker.client()
    for seconds in (0, 1, 0, 0, 1, 0):
        client.send("box", b"x", attempt_timeout=seconds)
    messages = fetch(client, fence=False)
    broker.advance(1.1)
    assert ack(client, messages[2]) == "DELIVERY_LOST"
    run = [
        (b"", json.dumps({"group_name": "g", "msg_id": msg_id, "mode": "single"}).encode())
        for msg_id in (4, 5, 6)
    ]
    assert [reply.get("code") for reply in client.send_run("box", run, "ACK")] == [
        None,
        "DELIVERY_LOST",
        None,
    ]
    broker.advance(60)
    assert ids(client) == [2, 5]


def test_window_gets_the_limit_and_its_capacity_back(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.UPDATE.box", {"attempt_timeout": 2, "retry_delay": [10]})
    worker = Worker(broker, size=1)
    client.send("box", b"first")
    client.send("box", b"second", retry_delay=4)
    assert b"\r\nmq9-attempt-timeout: 2\r\n" in worker.client.received[0][1]
    assert worker.ids() == [1]
    broker.advance(1.5)
    assert not worker.request(1, b"+WPI")["error"]
    broker.advance(0.6)
    assert worker.request(1)["code"] == "DELIVERY_LOST"
    assert worker.ids() == [2]
    worker.report(2, b"-NAK")
    broker.advance(3.9)
    assert worker.ids() == []
    broker.advance(0.2)
    assert worker.ids() == [2]


def test_expired_lease_continues_only_within_the_limit(broker: InProcessBroker) -> None:
    client = broker.client()
    for seconds in (5, 2):
        client.send("box", b"x", attempt_timeout=seconds, max_deliver=1)
    slow, late = fetch(client, ack_wait_ms=1000)
    broker.advance(3)
    assert (ack(client, slow, outcome="working"), ack(client, late)) == ("", "DELIVERY_LOST")
    broker.advance(2.1)
    assert not ids(client)
    reasons = [each["headers"]["mq9-dead-letter-error"] for each in fetch(client, box="letters")]
    assert reasons == ["the attempt took longer than 5 s", "the lease expired"]


def test_pause_after_an_expired_lease(broker: InProcessBroker) -> None:
    """It survives a restart, and does not end a longer pause that the late worker asks for."""
    client = broker.client()
    for pause_s in (5, 20):
        client.send("box", b"x", retry_delay=pause_s)
    late, _ = fetch(client, ack_wait_ms=1000)
    broker.advance(2)
    assert ack(client, late, outcome="release", delay=30) == ""
    broker.advance(10)
    assert not ids(client)
    broker.restart()
    client = broker.client()
    assert not ids(client)
    broker.advance(10)
    assert ids(client) == [2]


def test_copies_have_no_limits(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "chat"})
    client.send("box", b"x", attempt_timeout=1, max_deliver=1, session="chat")
    assert fetch(client)[0]["headers"][LIMIT] == "1"
    broker.advance(2)
    for box, original in (("letters", "1"), ("chat", None)):
        for deliveries in (1, 2):
            [copy] = fetch(client, box=box, ack_wait_ms=5000)
            assert (copy["deliveries"], copy["headers"].get(LIMIT)) == (deliveries, None)
            assert copy["headers"].get("mq9-dead-letter-attempt-timeout") == original
            broker.advance(6)


def test_limit_passes_while_the_broker_is_stopped(broker: InProcessBroker) -> None:
    task = send(broker.client(), attempt_timeout=3)["task"]
    [message] = fetch(broker.client())
    broker.restart()
    broker.advance(4)
    client = broker.client()
    assert update(client, message, state="completed")["code"] == "DELIVERY_LOST"
    broker.advance(0.1)
    assert get(client, task)["reason"] == "the attempt took longer than 3 s"


@pytest.mark.slow
def test_limit_and_summary_survive_a_crash(server: ServerProcess) -> None:
    def call(command: str, body: object, **headers: str) -> dict[str, Any]:
        with server.raw() as client:
            return client.call(f"$mq9.AI.{command}".encode(), body, headers=headers)

    call("MAILBOX.CREATE", {"name": "box", "max_deliver": 1})
    done, hung = (
        call("MSG.SEND.box", "x", **{"mq9-task": "new", LIMIT: limit})["task"]
        for limit in ("0", "1")
    )
    [message] = call(
        "MSG.FETCH.box", {"group_name": "g", "config": {"fence": True, "num_msgs": 1}}
    )["messages"]
    call(f"TASK.EMIT.box.{done}", {"fence": message["fence"], "number": 1, "parts": ["Hel", "lo"]})
    call(f"TASK.UPDATE.box.{done}", {"fence": message["fence"], "state": "completed"})
    call("MSG.FETCH.box", {"group_name": "g", "config": {"fence": True}})
    server.kill()
    server.restart()
    assert [each["value"] for each in call(f"TASK.STREAM.box.{done}", {})["parts"]] == ["Hello"]
    assert call(f"TASK.STREAM.box.{hung}", {"max_wait_ms": 30_000})["ended"]
    assert call(f"TASK.GET.box.{hung}", {})["reason"] == "the attempt took longer than 1 s"


def test_hand_over_keeps_the_limit() -> None:
    with closing(InProcessCluster()) as cluster:
        client, slot = cluster["a"].client(), cluster.slot("box")
        client.command("MAILBOX.CREATE", {"name": "box", "attempt_timeout": 5})
        client.send("box", b"x")
        [message] = fetch(client)
        assert hand_over(cluster, slot, "b" if cluster.leaders[slot][0] == "a" else "a")
        cluster.advance(4.9)
        assert ack(client, message, outcome="working") == ""
        cluster.advance(0.2)
        assert ack(client, message) == "DELIVERY_LOST"


@pytest.mark.parametrize(("has_fence", "factor"), [(True, 1), (False, 1000)])
def test_release_until_a_time_uses_no_attempt(
    broker: InProcessBroker, has_fence: bool, factor: int
) -> None:
    client = broker.client()
    client.command("MAILBOX.UPDATE.box", {"max_deliver": 1})
    client.send("box", b"x")
    [message] = fetch(client, fence=has_fence)
    at = broker.clock.real_ms() / 1000 + 40
    codes = {ack(client, message, nack=True, at=wrong) for wrong in (at + DELAY_S_MAX, -1)}
    assert codes | {
        ack(client, message, at=at),
        ack(client, message, nack=True, at=at, delay=1),
    } == {"INVALID_REQUEST"}
    assert ack(client, message, outcome="release", at=at * factor) == ""
    broker.restart()
    broker.advance(39)
    client = broker.client()
    assert not ids(client)
    broker.advance(2)
    [message] = fetch(client, fence=has_fence)
    assert ack(client, message, outcome="release", at=at) == ""  # in the past
    assert [each["deliveries"] for each in fetch(client)] == [1]


@dataclass
class Job:
    """The model of one message. Times are seconds of the test, which steps by whole seconds; limits lie between them."""

    timeout_s: float
    max_deliver: int
    pauses_s: list[float]
    count: int = 0
    due_s: float = 0
    message: dict[str, Any] | None = None  # of the latest attempt
    ends_s: float = 0  # 0: no attempt runs
    state: str = "open"

    def fail(self, now_s: float) -> None:
        self.ends_s, self.due_s = 0, now_s + self.pauses_s[min(self.count, len(self.pauses_s)) - 1]
        self.state = "dead" if self.count >= self.max_deliver else "open"


def _new_job(rng: random.Random, client: InProcessClient) -> Job:
    timeout_s, max_deliver, pauses_s = (
        rng.choice((0, 0.5, 2.5, 9.5)),
        rng.choice((0, 1, 2, 9)),
        rng.choice(([], [0.2], [0.2, 3.2])),
    )
    task = {"task": "new"} if rng.random() < 0.5 else {}
    client.send(
        "box",
        b"x",
        attempt_timeout=timeout_s,
        max_deliver=max_deliver,
        retry_delay=",".join(map(str, pauses_s)),
        **task,
    )
    return Job(min(timeout_s or 99, 4.5), min(max_deliver or 99, 3), pauses_s or [1.2])


def _report(rng: random.Random, client: InProcessClient, job: Job, now_s: int) -> None:
    assert job.message is not None
    outcome = rng.choice(("working",) * 8 + ("done", "retry", "release"))
    assert ack(client, job.message, outcome=outcome) == ("" if job.ends_s else "DELIVERY_LOST")
    if job.ends_s and outcome == "retry":
        job.fail(now_s)
    elif job.ends_s and outcome != "working":
        job.ends_s, job.count, job.state = 0, job.count - 1, "done" if outcome == "done" else "open"


@pytest.mark.parametrize("seed", seeds(2, long=5))
def test_limits_hold_while_leaders_change(seed: int) -> None:
    """The messages of one FETCH have different limits, and their workers renew the lease each second."""
    rng, jobs = random.Random(seed), list[Job]()
    with closing(SeveralBrokers()) as brokers:
        clients = [brokers.client() for _ in range(3)]
        options = {
            "attempt_timeout": 4.5,
            "max_deliver": 3,
            "retry_delay": [1.2],
            "dead_letter": "letters",
        }
        clients[0].command("MAILBOX.CREATE", {"name": "box", **options})
        for now_s in range(50):
            jobs += [
                _new_job(rng, clients[0]) for _ in range(rng.choice((0, 0, 3)) if now_s < 25 else 0)
            ]
            for job in [each for each in jobs if each.message is not None]:
                if 0 < job.ends_s <= now_s:
                    job.fail(job.ends_s)
                if job.state == "open":
                    _report(rng, rng.choice(clients), job, now_s)
            due = [
                number
                for number, job in enumerate(jobs, 1)
                if job.state == "open" and not job.ends_s and job.due_s <= now_s
            ]
            messages = fetch(rng.choice(clients), num_msgs=100)
            assert [each["msg_id"] for each in messages] == due
            for message in messages:
                job = jobs[message["msg_id"] - 1]
                job.message, job.count, job.ends_s = message, job.count + 1, now_s + job.timeout_s
                assert (message["deliveries"], float(message["headers"][LIMIT])) == (
                    job.count,
                    job.timeout_s,
                )
            if rng.random() < 0.2:
                brokers.restart()
                clients[0].command("MAILBOX.INFO.box")  # the new leader loads the mailbox
            brokers.advance(1)
        letters = [
            int(each["headers"]["mq9-dead-letter-original-id"])
            for each in fetch(clients[0], box="letters", num_msgs=100)
        ]
        assert sorted(letters) == [
            number for number, job in enumerate(jobs, 1) if job.state == "dead"
        ]
