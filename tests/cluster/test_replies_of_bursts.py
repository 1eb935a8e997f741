"""The replies to a burst of SENDs wait for its other shards, but not for long, and delay nothing else.

See docs/design/core.md#bursts.
"""

import re
from collections.abc import Iterator
from typing import Final

import pytest

from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import open_boxes
from tests.cluster.shard_layouts import THIRDS
from tests.support.nats_in_process import Listener

COMMIT_S: Final = 0.01  # of the first part, unless a test chooses another time


class Producer:
    """A connection to broker `a`. The names of the brokers stand for their mailboxes, and are the reply subjects."""

    def __init__(self, cluster: InProcessCluster) -> None:
        self.cluster = cluster
        host = cluster["a"]
        self.boxes = dict(zip("abc", open_boxes(cluster, host.client()), strict=True))
        self.listener = Listener(host)
        client = self.listener.connect()
        client.subscribe("in.*")
        self.connection, self.wire = client.connection, client.wire
        self.wire.writes = 0

    def send(self, names: str, commit_s: float = COMMIT_S) -> None:
        frames = [f"PUB $mq9.AI.MSG.SEND.{self.boxes[name]} in.{name} 1\r\nx\r\n" for name in names]
        self.connection.data_received("".join(frames).encode())
        self.cluster.clock.advance(commit_s)
        self.cluster.run()

    def replies(self) -> list[str]:
        """The broker and the id or the error of each reply that the socket has got, by broker."""
        found = re.findall(
            r'MSG in\.(\w) \d \d+\r\n.*"(?:msg_id":|code":")(\w+)', self.wire.flushed.decode()
        )
        return [name + result for name, result in sorted(found, key=lambda each: each[0])]


@pytest.fixture
def producer() -> Iterator[Producer]:
    cluster = InProcessCluster("abc", shards=THIRDS)
    instance = Producer(cluster)
    yield instance
    instance.listener.close()
    cluster.close()


def test_replies_of_all_shards_share_one_write(producer: Producer) -> None:
    producer.cluster.network.hold("a", "c")
    producer.send("abcabc")
    producer.cluster.advance(COMMIT_S)
    assert producer.replies() == []
    producer.cluster.network.release("a", "c")
    producer.cluster.run()
    assert (producer.replies(), producer.wire.writes) == (["a2", "a3", "b2", "b3", "c2", "c3"], 1)


@pytest.mark.parametrize(("commit_s", "wait_s"), [(COMMIT_S, 4 * COMMIT_S), (0.5, 0.1)])
def test_silent_shard_delays_the_others_only_once(
    producer: Producer, commit_s: float, wait_s: float
) -> None:
    for name in "bc":
        producer.cluster.network.hold("a", name)
    producer.send("abcabc", commit_s)
    producer.cluster.advance(0.9 * wait_s)
    assert producer.replies() == []
    producer.cluster.advance(0.2 * wait_s)
    assert producer.replies() == ["a2", "a3"]
    for name in "bc":
        producer.cluster.network.release("a", name)
        producer.cluster.run()
        assert producer.replies()[-2:] == [f"{name}2", f"{name}3"]


def test_other_output_neither_waits_nor_overtakes(producer: Producer) -> None:
    producer.cluster.network.hold("a", "c")
    producer.send("acac")
    producer.send("a", commit_s=0.0)
    assert producer.replies() == ["a2", "a3", "a4"]
    producer.cluster.network.release("a", "c")
    producer.cluster.run()


def test_no_reply_waits_for_a_message_with_its_own_reply(producer: Producer) -> None:
    """A row with one message gets the reply of a single request."""
    producer.cluster.network.hold("a", "c")
    producer.send("bcc")
    producer.cluster.network.release("a", "c")
    producer.cluster.run()
    assert producer.replies() == ["b2", "c2", "c3"]


def test_error_of_one_shard_ends_the_wait(producer: Producer) -> None:
    producer.cluster.network.hold("a", "c")
    producer.send("acac")
    producer.cluster.network.cut("a", "c")
    producer.cluster.run()
    assert producer.replies() == ["a2", "a3", "cUNAVAILABLE", "cUNAVAILABLE"]


def test_closed_connection_gets_the_replies_that_wait(producer: Producer) -> None:
    producer.cluster.network.hold("a", "c")
    producer.send("acac")
    producer.connection.close("the broker is stopping")
    assert producer.replies() == ["a2", "a3"]
    producer.cluster.network.release("a", "c")
