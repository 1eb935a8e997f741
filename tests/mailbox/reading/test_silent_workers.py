"""Waiting workers alternate, and one that has missed the end of a lease gets nothing until it shows a sign of life."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.mailbox.state.fetch_request import responding_polls
from mq9.common.config.limits import RECONNECT_S
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.server import ServerProcess

LEASE_S = 2


class WorkerCluster:
    """A cluster whose broker `b` leads a mailbox. The workers connect to `b` or to `a`."""

    def __init__(self, workers_at: str) -> None:
        self.cluster = InProcessCluster("abc")
        self.workers_at = workers_at
        self.box = self.cluster.address_at("b")
        self.sender = self.cluster["c"].client()
        self.sender.command("MAILBOX.CREATE", {"name": self.box, "ack_wait": LEASE_S})

    def send(self, count: int = 1, **headers: Any) -> None:
        for _ in range(count):
            assert not self.sender.send(self.box, b"x", **headers)["error"]

    def count_waiting(self) -> int:
        partition = self.cluster["b"].partition(self.cluster.slot(self.box))
        assert partition is not None
        return len(responding_polls(partition.mailboxes.active[self.box.encode()]))


class Worker:
    """One connection. It reports nothing by itself."""

    def __init__(self, site: WorkerCluster, *, is_frozen: bool = False) -> None:
        self.site = site
        self.client = site.cluster[site.workers_at].client()
        if is_frozen:
            self.client.freeze()

    def wait(self, box: str = "", **config: Any) -> Worker:
        """Open a window, or without `window`, send a FETCH that waits."""
        config |= {"hold": True, "stream": True, "num_msgs": 1, "max_wait_ms": 60_000}
        self.client.publish(
            f"MSG.FETCH.{box or self.site.box}", {"group_name": "g", "config": config}
        )
        self.site.cluster.run()
        return self

    def take(self) -> list[tuple[int, int]]:
        """The new messages: id and deliveries."""
        received, self.client.received = self.client.received, []
        found = [
            re.search(rb"(?s)mq9-msg-id: (\d+).*mq9-deliveries: (\d+)", header)
            for _, header, _ in received
        ]
        return [(int(each[1]), int(each[2])) for each in found if each]


@pytest.fixture(params=["b", "a"], ids=["at the leader", "at another broker"])
def site(request: pytest.FixtureRequest) -> Iterator[WorkerCluster]:
    site = WorkerCluster(request.param)
    yield site
    site.cluster.close()


@pytest.mark.parametrize(
    "headers", [{}, {"task": "new"}, {"priority": "urgent"}, {"fair_key": "k"}], ids=str
)
@pytest.mark.parametrize("second", [{"window": 9}, {}], ids=["window", "fetch"])
def test_waiting_workers_alternate(
    site: WorkerCluster, headers: dict[str, str], second: dict[str, Any]
) -> None:
    workers = [
        Worker(site).wait(window=9),
        Worker(site).wait(**second),
        Worker(site).wait(window=9),
    ]
    site.send(4, **headers)
    assert [worker.take() for worker in workers] == [[(1, 1), (4, 1)], [(2, 1)], [(3, 1)]]


@pytest.mark.parametrize("headers", [{}, {"task": "new"}, {"attempt_timeout": 1}], ids=str)
@pytest.mark.parametrize("config", [{"window": 1}, {"fence": True}, {}], ids=str)
def test_a_frozen_worker_takes_one_attempt(
    site: WorkerCluster, headers: dict[str, Any], config: dict[str, Any]
) -> None:
    frozen = Worker(site, is_frozen=True).wait(**config).wait(**config).wait(**config)
    site.send(**headers)
    site.cluster.advance(4 * LEASE_S)
    site.send()
    assert frozen.take() == [(1, 1)]
    assert site.count_waiting() == 0
    assert Worker(site).wait(window=1).take() == [(1, 2)]
    frozen.client.thaw()
    assert frozen.take() == [(2, 1)]


def test_a_worker_that_is_only_late_gets_work_again(site: WorkerCluster) -> None:
    late = Worker(site).wait(window=1)
    site.send()
    site.cluster.advance(LEASE_S + 0.1)
    assert late.take() == [(1, 1), (1, 2)]
    other = Worker(site).wait(window=1)
    site.cluster.advance(LEASE_S)
    assert len(late.take() + other.take()) == 1


def test_a_silent_worker_gets_nothing_of_other_mailboxes(site: WorkerCluster) -> None:
    other_box = site.cluster.address_at("b", "other")
    site.sender.command("MAILBOX.CREATE", {"name": other_box})
    frozen = Worker(site, is_frozen=True).wait(window=1).wait(other_box, window=1)
    site.send()
    site.cluster.advance(LEASE_S + 0.1)
    site.sender.send(other_box, b"x")
    assert frozen.take() == [(1, 1)]
    frozen.client.thaw()
    assert sorted(frozen.take()) == [(1, 1), (1, 2)]


def test_a_report_over_a_second_connection_hides_nothing(site: WorkerCluster) -> None:
    frozen, second = Worker(site, is_frozen=True).wait(window=1), Worker(site, is_frozen=True)
    site.send()
    assert not second.client.command(
        frozen.client.outcomes[0].decode().removeprefix("$mq9.AI."), b"+WPI"
    )["error"]
    site.cluster.advance(4 * LEASE_S)
    assert frozen.take() == [(1, 1)]


@pytest.mark.parametrize("leader", "abc")
@pytest.mark.parametrize("wait_s", [1.1, LEASE_S + 0.1], ids=["with the lease", "after it"])
def test_a_new_leader_gives_a_frozen_worker_nothing(
    site: WorkerCluster, leader: str, wait_s: float
) -> None:
    frozen = Worker(site, is_frozen=True).wait(window=1)
    site.send(task="new")
    site.cluster.advance(wait_s)
    site.cluster.move(site.cluster.slot(site.box), leader)
    site.cluster.advance(2 * RECONNECT_S)
    assert frozen.take() == [(1, 1)]
    frozen.client.thaw()
    assert frozen.take() == [(1, 2)]


@pytest.mark.slow
def test_the_broker_pings_a_plain_nats_client(server: ServerProcess) -> None:
    sender, worker = server.raw(), server.raw()
    sender.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box", "ack_wait": 0.1})
    sender.call(b"$mq9.AI.MSG.SEND.box", b"x")
    worker.sub(b"_INBOX.worker")
    worker.pub(
        b"$mq9.AI.MSG.FETCH.box",
        b'{"group_name": "g", "config": {"window": 1}}',
        reply=b"_INBOX.worker",
    )
    worker.expect(b"HMSG")
    worker.expect(b"PING")
    body = {"group_name": "g", "config": {"max_wait_ms": 0}}
    assert [
        each["deliveries"] for each in sender.call(b"$mq9.AI.MSG.FETCH.box", body)["messages"]
    ] == [2]
    worker.send(b"PONG\r\n")
    assert b"mq9-deliveries: 3" in worker.expect(b"HMSG").header
