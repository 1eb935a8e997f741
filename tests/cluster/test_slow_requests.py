"""The metrics and the log name the cause of a slow request: a disk, the loop, another broker.

test_leader_follower.py has the slow replica.
"""

import gc
import re
import signal
import urllib.request
from collections import deque

import pytest

from broker_node.base.latency import Cause
from broker_node.mailbox.model import Mailbox
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config import limits
from mq9.nats.frames import Publish
from mq9.testing.broker import InProcessBroker
from mq9.testing.clock import ManualClock
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster
from tests.support.ports import free_ports

SECRET = b"the payload"


class SlowStore(MemoryStore):
    """A disk whose commits take `delay_s` on the test clock."""

    delay_s = 0.0

    def __init__(self, clock):
        super().__init__()
        self.clock = clock

    def commit(self, batch):
        if batch.bytes_staged:
            self.clock.advance(self.delay_s)
        super().commit(batch)


class WatchedBroker:
    """A broker that watches its latency, with a private mailbox."""

    def __init__(self, slow_s=1.0):
        self.clock = ManualClock()
        self.store = SlowStore(self.clock)
        self.server = InProcessBroker(store=self.store, clock=self.clock, embedding="none")
        self.collections = deque()
        self.latency = self.server.broker.latency
        self.latency.start(self.server.loop, slow_s, self.collections)
        self.client = self.server.client()
        self.address = self.client.command("MAILBOX.CREATE", {})["mail_address"]

    def send(self):
        assert self.client.send(self.address, SECRET)["error"] == ""

    def fetch(self, wait_ms):
        body = {"deliver": "latest", "config": {"max_wait_ms": wait_ms}}
        reply = self.client.publish(f"MSG.FETCH.{self.address}", body)
        self.server.loop.run()
        return reply


@pytest.fixture
def site():
    site = WatchedBroker()
    yield site
    site.server.close()


def slow_requests(latency):
    counts = {str(cause): sum(each.counts) for cause, each in latency.slow_requests.items()}
    return {cause: count for cause, count in counts.items() if count}


def lines(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "mq9.slow"]


def test_slow_disk_is_not_blamed_on_the_loop_that_it_blocks(site, caplog):
    site.store.delay_s = 4
    site.send()
    site.store.delay_s = 0
    site.server.advance(1)
    parts = "seconds=4.00 cause=disk gc=0.00 disk=4.00 loop=0.00 replica=0.00 forward=0.00"
    assert lines(caplog) == [
        f"slow request: command=MSG.SEND {parts} other=0.00 omitted=0",
        f"stall: {parts} other=0.00 omitted=0",
    ]
    assert (slow_requests(site.latency), site.latency.stalls) == ({"disk": 1}, {"disk": 1})
    assert site.latency.longest_s(Cause.DISK) == 4


@pytest.mark.parametrize("timer_first", [True, False])
def test_request_that_waited_in_its_socket_shows_the_stall(site, caplog, timer_first):
    site.clock.advance(4)
    if timer_first:
        site.server.loop.run()
    site.send()
    site.server.advance(0.01)
    site.send()  # this one has arrived after the stall
    assert (slow_requests(site.latency), site.latency.stalls) == ({"loop": 1}, {"loop": 1})
    assert site.latency.slow_requests[Cause.LOOP].sum_s == 4
    assert site.latency.longest_s(Cause.LOOP) == pytest.approx(4, abs=limits.LOOP_TICK_S + 0.001)
    assert len([line for line in lines(caplog) if "cause=loop" in line]) == 2
    site.server.advance(2 * limits.LONGEST_WAIT_WINDOW_S + 1)
    assert site.latency.longest_s(Cause.LOOP) < 0.001


def test_garbage_collection_is_not_blamed_on_the_loop(site, caplog):
    started_s = site.clock.monotonic_s()
    site.clock.advance(2)
    site.collections.append((started_s, started_s + 2))
    site.server.loop.run()
    site.send()
    assert (slow_requests(site.latency), site.latency.stalls) == ({"gc": 1}, {"gc": 1})
    assert "cause=gc gc=2.00 disk=0.00 loop=0.00" in lines(caplog)[0]


def test_long_poll_is_slow_only_by_a_stall(site, caplog):
    timed_out = site.fetch(5000)
    site.server.advance(6)
    served = site.fetch(20_000)
    site.server.advance(5)
    site.send()
    assert site.client.replies(timed_out)
    assert site.client.replies(served)
    assert (lines(caplog), slow_requests(site.latency)) == ([], {})
    waiting = site.fetch(20_000)
    site.server.advance(5)
    assert not site.client.replies(waiting)
    site.store.delay_s = 2
    site.send()
    assert slow_requests(site.latency) == {"disk": 2}
    assert site.latency.slow_requests[Cause.DISK].sum_s < 7  # without the five seconds


def test_log_is_limited_and_has_no_secrets(site, caplog):
    site.store.delay_s = 2
    for _ in range(6):
        site.client.send_run(site.address, [(b"", SECRET)] * 10)
        site.server.advance(0.1)
    logged = [line for line in lines(caplog) if line.startswith("slow request")]
    assert [line.rpartition(" ")[2] for line in logged] == ["omitted=9", "omitted=49"]
    assert slow_requests(site.latency) == {"disk": 60}
    assert site.address[:8] not in caplog.text
    assert SECRET.decode() not in caplog.text


def test_zero_turns_the_log_off_but_not_the_measurements(caplog):
    site = WatchedBroker(slow_s=0)
    site.store.delay_s = 4
    site.send()
    site.server.advance(1)
    assert (lines(caplog), site.latency.longest_s(Cause.DISK)) == ([], 4)
    site.server.close()


@pytest.mark.parametrize("count", [1, 10])
def test_slow_leader_is_named_by_the_forwarding_broker(caplog, count):
    cluster = InProcessCluster()
    latency, client = cluster["a"].broker.latency, cluster["a"].client()
    address = cluster.address_at("b")
    client.command("MAILBOX.CREATE", {"name": address})
    latency.start(cluster.loop, 1.0, deque())
    commit = cluster["b"].commits[cluster.slot(address)]
    commit.pause(lambda: None)
    cluster.loop.call_later(3, commit.resume)
    subject = b"$mq9.AI.MSG.SEND." + address.encode()
    sends = [Publish(subject, b"_INBOX.a1.%d" % number, b"", SECRET) for number in range(count)]
    cluster["a"].broker.on_burst(client, sends)
    cluster.advance(4)
    assert (slow_requests(latency), latency.stalls) == ({"forward": count}, {"forward": 1})
    assert "seconds=3.00 cause=forward peer=b " in lines(caplog)[0]
    assert latency.longest_s(Cause.FORWARD) == pytest.approx(3)
    cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize(("leader", "cause"), [("a", "other"), ("b", "forward")])
def test_only_a_forwarded_request_blames_the_forward(leader, cause):
    cluster = InProcessCluster()
    latency, client = cluster["a"].broker.latency, cluster["a"].client()
    address = cluster.address_at(leader)
    latency.start(cluster.loop, 1.0, deque())
    commit = cluster[leader].commits[cluster.slot(address)]
    commit.pause(lambda: None)
    cluster.loop.call_later(3, commit.resume)
    client.publish("MAILBOX.CREATE", {"name": address})
    cluster.advance(4)
    assert slow_requests(latency) == {cause: 1}
    cluster.close()


def test_keepalive_that_waits_for_a_leader_blames_the_forward():
    cluster = InProcessCluster()
    latency, client = cluster["a"].broker.latency, cluster["a"].client()
    latency.start(cluster.loop, 1.0, deque())
    cluster.network.hold("a", "b")
    client.publish("AGENT.KEEPALIVE", {"lease": "x" * limits.AGENT_LEASE_CHARS_MIN})
    cluster.advance(limits.KEEPALIVE_GATHER_S + 1)
    assert slow_requests(latency) == {"forward": 1}
    cluster.close()


def test_closed_mailboxes_need_no_garbage_collection():
    cluster = InProcessCluster()
    client = cluster["a"].client()
    for number in range(40):
        address = client.command("MAILBOX.CREATE", {"name": f"box{number}"})["mail_address"]
        client.send(address, SECRET)
        client.command(f"MSG.FETCH.{address}", {"group_name": "g", "deliver": "earliest"})
    partitions = [cluster[cluster.leaders[slot][0]].partition(slot) for slot in range(SLOTS)]
    closed = {id(box) for each in partitions for box in each.mailboxes.active.values()}
    assert len(closed) == 40
    for slot in range(SLOTS):
        cluster.remove_leader(slot)
    cluster.advance(61)  # `partitions` keeps the collector away, as freezing does
    assert not [each for each in gc.get_objects() if type(each) is Mailbox and id(each) in closed]
    cluster.close()


@pytest.mark.slow
def test_stopped_process_shows_its_stall_in_the_metrics(start_server):
    (port,) = free_ports(1)
    server = start_server(metrics_port=port, slow_request_s=0.3)
    url = f"http://127.0.0.1:{port}/metrics"
    server.process.signal(signal.SIGSTOP)
    try:
        with pytest.raises(TimeoutError):
            urllib.request.urlopen(url, timeout=1)  # the server of this test
    finally:
        server.process.signal(signal.SIGCONT)
    for _ in range(2):  # the first page can precede the timer that measures the lag
        with urllib.request.urlopen(url, timeout=30) as reply:  # as above
            page = reply.read().decode()
    longest_s = re.search(r'^mq9_wait_max_seconds\{cause="loop"\} (\S+)$', page, re.MULTILINE)[1]
    assert float(longest_s) >= 0.9
    assert re.search(r'^mq9_stalls_total\{cause="\w+"\} [1-9]', page, re.MULTILINE)
