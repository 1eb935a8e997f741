"""A cluster with too few brokers says so, and a broker that stops waits for replicas that catch up."""

import asyncio
import signal
import socket
from contextlib import closing
from functools import partial
from typing import Any

import pytest

from broker_node.cli.clusters.cluster_status import ClusterStatus
from broker_node.cluster.membership.shortages import Shortages
from broker_node.cluster.replication.replicator import TICK_S
from broker_node.installed import FOLDERS
from meta_service.api.summary import summary
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import FORWARD_RETRY_S, SHORTAGE_WAIT_S
from mq9.errors import Mq9Error
from tests.cluster.broker_processes import BrokerProcesses, in_thread, nodes
from tests.cluster.in_process_cluster import InProcessCluster
from tests.cluster.in_process_steps import reply_to
from tests.cluster.monitor_pages import IN_SYNC, page
from tests.cluster.pods import Seen, cluster_of
from tests.cluster.single_replicator import SLOT, SingleReplicator
from tests.meta.cluster import until
from tests.support.server import ServerProcess

if "protocols.mqtt" in FOLDERS:
    from broker_node.protocols.mqtt.wire.packets import V3, V5, ConnAck
    from tests.protocols.mqtt.raw import RawDevice

__all__ = ["nodes"]  # a fixture

TOO_FEW = "the cluster has too few brokers"
ONE_OF_THREE = f"{TOO_FEW}: a write needs 2 replicas (min_in_sync), and 1 is running; start b, c"


def test_shortage_counts_after_some_seconds_until_it_ends() -> None:
    pods = cluster_of("abc")
    shortages = Shortages(Seen("a", pods.view), pods.clock)

    def causes(after_s: float) -> set[str]:
        shortages.on_view_changed(meta.Delta(brokers=pods.view.brokers.values()))
        pods.clock.advance(after_s)
        return {shortages.cause(), shortages.cause(7)}

    pods.stop("c")
    assert causes(3600) == {""}
    pods.stop("b")
    assert causes(SHORTAGE_WAIT_S - 1) == {""}
    assert causes(1) == {ONE_OF_THREE}
    pods.start("b")
    assert causes(0) == {""}


def test_status_names_the_shortage() -> None:
    pods = cluster_of("abc")
    pods.stop("bc")
    view = meta.Delta(
        config=pods.view.config, brokers=pods.view.brokers.values(), slots=pods.view.slots.values()
    )
    status = ClusterStatus(view, summary(view.config, view.brokers, view.slots), [], {})
    assert status.problems()[:2] == ["16 slots accept no messages", ONE_OF_THREE]


def test_only_requests_of_short_slots_stop_waiting() -> None:
    with closing(InProcessCluster()) as cluster:
        short, moving = cluster.address_at("a"), cluster.address_at("b")
        alice = cluster["a"].client()
        for box in (short, moving):
            cluster.remove_leader(cluster.slot(box))
            cluster.announce(cluster.slot(box))
        replies = [
            alice.publish("MAILBOX.CREATE", b'{"name":"%b"}' % box.encode())
            for box in (short, moving)
        ]
        cluster["a"].shortages[cluster.slot(short)] = ONE_OF_THREE
        cluster.advance(2 * FORWARD_RETRY_S)
        assert [reply_to(alice, reply).get("error") for reply in replies] == [
            f"unavailable: {ONE_OF_THREE}",
            None,
        ]
        cluster.elect(cluster.slot(moving), "b")
        assert reply_to(alice, replies[1])["is_new"]


@pytest.mark.parametrize(
    ("stopped", "for_s", "fails"),
    [("bc", SHORTAGE_WAIT_S, True), ("bc", 1, False), ("c", SHORTAGE_WAIT_S, False)],
)
def test_first_change_does_not_wait_for_brokers_that_are_off(
    stopped: str, for_s: float, fails: bool
) -> None:
    broker = SingleReplicator()
    broker.start()
    broker.tick(50)
    broker.session.config = meta.ClusterConfig(min_in_sync=2)
    for name in stopped:
        broker.session.brokers[name].state = meta.FENCED
    broker.tick(round(for_s / TICK_S) + 2)
    outcomes: list[Mq9Error | None] = []
    broker.served[SLOT].then(outcomes.append)
    broker.tick(2)
    assert [each and each.code for each in outcomes] == (["UNAVAILABLE"] if fails else [])


def mqtt_refusal(broker: ServerProcess, version: int) -> ConnAck:
    with RawDevice(broker.mqtt_port) as device:
        return device.connect(
            "device", version=version, is_clean=False, session_expiry_s=60
        ).connack


async def until_all_say(broker: ServerProcess, text: str) -> None:
    """The replies to commands and to JetStream requests contain the text."""
    client = broker.raw()
    calls: dict[bytes, Any] = {
        b"$mq9.AI.MSG.SEND.orders": {},
        b"$mq9.AI.MAILBOX.CREATE": {"name": "another"},
        b"$JS.API.STREAM.CREATE.events": {"name": "events", "subjects": ["events"]},
    }

    def says(subject: bytes) -> bool:
        return text in str(client.call(subject, calls[subject]))

    for subject in calls:
        await until(f"{text!r} in the reply to {subject!r}", in_thread(partial(says, subject)))


@pytest.mark.slow
@pytest.mark.anyio
async def test_cluster_shrinks_safely_and_names_its_shortage(nodes: BrokerProcesses) -> None:
    (a,) = await nodes.start("a", mqtt_port=0)
    await until_all_say(a, f"{TOO_FEW}: a new cluster needs 3")
    if "protocols.mqtt" in FOLDERS:
        # server unavailable; only the log can have a text
        assert (await asyncio.to_thread(mqtt_refusal, a, V3)).reason == 3
        await until(
            "the cause in the log", in_thread(lambda: f": 'unavailable: {TOO_FEW}" in a.log)
        )
        assert TOO_FEW in str(await asyncio.to_thread(mqtt_refusal, a, V5))
    b, c = await nodes.start("b", "c", catch_up_wait_s=600)
    await until(
        "readiness", in_thread(lambda: all(page(each, IN_SYNC)[0] == 200 for each in (a, b, c)))
    )
    assert a.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": "orders"})["error"] == ""

    with socket.socket() as closed:  # the others cannot reach c, so it never catches up
        closed.bind(("127.0.0.1", 0))
        await asyncio.to_thread(c.restart, peer_advertise=f"127.0.0.1:{closed.getsockname()[1]}")
        assert page(c, IN_SYNC)[0] == 503
        await until(
            "b to see c", in_thread(lambda: page(b, "/varz")[1]["cluster"]["brokers_alive"] == 3)
        )
        b.process.signal(signal.SIGTERM)
        await until("b to wait", in_thread(lambda: "8 slots need this broker" in b.log))
        assert a.raw().call(b"$mq9.AI.MSG.SEND.orders", {})["error"] == ""
        assert b.running
        assert await asyncio.to_thread(c.stop) == 0
    assert await asyncio.to_thread(b.process.wait) == 0
    await until_all_say(a, ONE_OF_THREE)
    await asyncio.to_thread(b.start)
    client = a.raw()
    await until(
        "a stored message",
        in_thread(lambda: client.call(b"$mq9.AI.MSG.SEND.orders", {})["error"] == ""),
    )
