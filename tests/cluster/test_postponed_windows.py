"""A new leader opens the windows of idle mailboxes in rounds, and those with work at once."""

from collections.abc import Iterator

import pytest

from broker_node.commands.windows import END
from mq9.common.config.limits import POSTPONED_WINDOWS_PER_ROUND, POSTPONED_WINDOWS_ROUND_S
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster

BOXES = [f"box{number}" for number in range(POSTPONED_WINDOWS_PER_ROUND + 3)]
LAST = BOXES[-1]
WINDOW = b'{"group_name": "g", "config": {"window": 1}}'


class Fleet:
    """One client with a window for each mailbox, just after their shard has moved to broker b."""

    def __init__(self, cluster, entry):
        self.cluster = cluster
        self.entry = cluster[entry]
        self.client, self.sender = self.entry.client(), cluster["a"].client()
        for box in (*BOXES, "other"):
            self.sender.command("MAILBOX.CREATE", {"name": box})
        self.sender.send(BOXES[-2], b"earlier")
        cluster.move(0, "b")
        for box in BOXES:
            self.fetch(box, WINDOW)
        cluster.run()

    def fetch(self, box, body):
        subject = f"$mq9.AI.MSG.FETCH.{box}".encode()
        self.entry.broker.on_command(self.client, subject, f"_INBOX.x.{box}".encode(), b"", body)

    def replies(self, box):
        self.cluster.run()
        return self.client.replies(f"_INBOX.x.{box}".encode())

    def payloads(self, box):
        return [payload for _, payload in self.replies(box)]

    def count_open(self, leader="b"):
        return self.cluster[leader].partition(0).fetcher.long_poll_count

    def next_round(self):
        self.cluster.advance(1.01 * POSTPONED_WINDOWS_ROUND_S)


@pytest.fixture(params=["a", "b"], ids=["forwarded", "local"])
def fleet(request) -> Iterator[Fleet]:
    cluster = InProcessCluster(shards={range(SLOTS): "a"})
    yield Fleet(cluster, request.param)
    cluster.close()


def test_idle_windows_open_in_rounds(fleet):
    assert fleet.count_open() == POSTPONED_WINDOWS_PER_ROUND
    fleet.next_round()
    assert fleet.count_open() == len(BOXES)
    assert fleet.payloads(BOXES[-2]) == [b"earlier"]


def test_a_new_message_opens_its_window_at_once(fleet):
    fleet.sender.send(LAST, b"work")
    assert fleet.payloads(LAST) == [b"work"]
    assert fleet.count_open() == POSTPONED_WINDOWS_PER_ROUND + 1


def test_the_end_of_a_window_does_not_overtake_it(fleet):
    fleet.fetch(LAST, WINDOW.replace(b"1", b"0"))
    assert fleet.replies(LAST) == [(END, b"")]
    fleet.next_round()
    fleet.sender.send(LAST, b"work")
    assert fleet.replies(LAST) == []


@pytest.mark.parametrize(
    "body",
    [
        b'{"group_name": "window", "config": {"max_wait_ms": 9000}}',
        b'{"group_name": "g", "deliver": "latest", "config": {"window": 1}}',
        b'{"group_name": "g", "force_deliver": true, "config": {"window": 1}}',
    ],
)
def test_a_fetch_that_depends_on_its_time_does_not_wait(fleet, body):
    fleet.fetch("other", body)
    fleet.cluster.run()
    assert fleet.count_open() == POSTPONED_WINDOWS_PER_ROUND + 1


def test_a_closed_connection_leaves_no_window(fleet):
    fleet.client.close()
    fleet.next_round()
    assert fleet.count_open() == 0


def test_a_stopping_broker_ends_postponed_windows(fleet):
    fleet.entry.broker.end_waits(fleet.client)
    [reply] = fleet.payloads(LAST)
    assert b"UNAVAILABLE" in reply


def test_postponed_windows_follow_their_shard(fleet):
    fleet.cluster.move(0, "a")
    fleet.cluster.advance(1)
    assert fleet.count_open("a") == len(BOXES)
    fleet.sender.send(LAST, b"work")
    assert fleet.payloads(LAST) == [b"work"]
