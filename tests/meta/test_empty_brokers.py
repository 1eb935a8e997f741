"""What the meta service gives to brokers without data, and in what it does not believe them."""

import asyncio
import hashlib
from contextlib import asynccontextmanager, suppress

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import Balancer
from meta_service.change import View
from meta_service.cluster_time import ClusterTime
from meta_service.duties import Planner
from meta_service.growth import next_step
from meta_service.peer_addresses import is_reached, rivals_of
from meta_service.settings import MetaSettings
from mq9.common.config.features import FEATURE_LEVEL
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock
from tests.meta.cluster import STORE, MetaCluster, bootstrapped

pytestmark = pytest.mark.anyio

HOUR_MS = 3_600_000


def cluster_with(empty, orders=("abc", "bca", "cab") * 4):
    """The brokers in `orders` hold all data. Each slot is a shard."""
    config = meta.ClusterConfig(
        cluster_id=b"id",
        slots=len(orders),
        replication_factor=len(orders[0]),
        min_in_sync=1,
        rebalance=True,
        feature_level=FEATURE_LEVEL,
    )
    brokers = {
        name: meta.Broker(
            id=name, incarnation=1, state=meta.ALIVE, weight=100, peer_address=f"{name}.example:1"
        )
        for name in orders[0] + empty
    }
    slots = {
        slot: meta.Slot(slot=slot, epoch=1, ver=1, primary=names[0], replicas=names, isr=names)
        for slot, names in enumerate(orders)
    }
    return View(config, brokers, slots)


def heartbeat(node, unlinked="", lost=""):
    return meta.HeartbeatRequest(
        node=node, incarnation=1, unlinked_brokers=unlinked, lost_brokers=lost
    )


def planner_after(view, *heartbeats):
    planner = Planner(Balancer())
    for each in heartbeats:
        planner.balancer.cuts.on_heartbeat(each)
    planner.check_links(view)
    return planner


def receivers(view, *heartbeats):
    """The brokers to which moves begin."""
    commands = planner_after(view, *heartbeats).plan_round(view, 1, 0.0)
    return {name for command in commands for name in command.start_move.add}


# --- Placement ------------------------------------------------------------------------------------


def test_empty_broker_gets_data_when_it_has_proven_its_links():
    view = cluster_with("x")
    assert not receivers(view)
    assert not receivers(view, heartbeat("x", unlinked="b"))
    assert receivers(view, heartbeat("x")) == {"x"}
    view.brokers["x"].incarnation = 2
    assert not receivers(view, heartbeat("x"))


@pytest.mark.parametrize("state", [meta.ALIVE, meta.FENCED], ids=["unlinked", "stopped"])
def test_drain_does_not_wait_for_an_empty_broker(state):
    view = cluster_with("xy")
    view.brokers["a"].drain, view.brokers["y"].state = True, state
    planner = planner_after(view, heartbeat("x"), heartbeat("y", unlinked="abc"))
    targets = planner.targets.get(view).targets
    assert {frozenset(target.replicas) for target in targets} == {frozenset("bcx")}


def test_unreachable_follower_does_not_block_its_replacement():
    view = cluster_with("x", orders=("abc", "bac") * 6)
    assert receivers(view, heartbeat("x", unlinked="c", lost="c")) == {"x"}


@pytest.mark.parametrize(
    ("reports", "is_cancelled"),
    [
        ([], False),  # the meta service has a new leader
        ([heartbeat("x", unlinked="abc")], False),  # the broker has restarted
        ([heartbeat("x", lost="abc")], False),  # its links have broken a moment ago
        ([heartbeat("x", unlinked="abc", lost="abc")], True),
    ],
)
def test_copy_is_cancelled_only_if_links_stay_down(reports, is_cancelled):
    view = cluster_with("x")
    view.slots[0].adding.append("x")
    commands = planner_after(view, *reports).plan_round(view, 1, 0.0)
    assert any(command.HasField("cancel_move") for command in commands) is is_cancelled


def test_empty_broker_causes_no_cut():
    view = cluster_with("x")
    cuts = planner_after(view, heartbeat("a", lost="x"), heartbeat("x", lost="a")).balancer.cuts
    assert not cuts.update(view, 0.0)
    assert not cuts.hand_overs(view)


def test_replication_factor_rises_only_for_linked_brokers():
    view = cluster_with("xy", orders=("a",))
    settings = MetaSettings(replication_factor=1, min_in_sync=1, replication_factor_max=3)
    assert next_step(view, settings, unlinked="xy") is None
    assert next_step(view, settings) == meta.Configure(replication_factor=3)


# --- Time -----------------------------------------------------------------------------------------


def test_clocks_of_empty_brokers_are_reported_and_not_believed():
    clock = ManualClock()
    time = ClusterTime("m1", clock)
    for name in "wxyzabc":
        clock_ms = clock.wall_ms() + (0 if name in "abc" else HOUR_MS)
        time.on_heartbeat(meta.HeartbeatRequest(node=name, clock_ms=clock_ms), set("abc"))
    assert time.times() == (clock.wall_ms(), clock.wall_ms())
    assert time.wrong_clocks() == dict.fromkeys("wxyz", HOUR_MS)
    time.keep_only(set("abc"))
    assert not time.wrong_clocks()


# --- Addresses ------------------------------------------------------------------------------------


def registration(node, address):
    return meta.RegisterRequest(
        node=node, disk_id=node.encode(), peer_address=address, client_address="clients:1"
    )


@pytest.mark.parametrize(
    ("known", "wanted", "rivals"),
    [
        ("a.example:1", "A.Example.:01", ["a"]),
        ("[::1]:1", "[0:0::1]:1", ["a"]),
        ("a.example:1", "a.example:2", []),
        ("converting", "converting", []),
    ],
)
def test_addresses_are_compared_in_one_spelling(known, wanted, rivals):
    view = cluster_with("")
    view.brokers["a"].peer_address = known
    assert rivals_of(registration("new", wanted), view) == rivals


def test_stopped_broker_and_impostor_keep_nobody_from_an_address():
    view = cluster_with("x")
    view.brokers["a"].state = meta.FENCED
    assert not rivals_of(registration("new", "a.example:1"), view)
    view.brokers["x"].peer_address = "a.example:1"
    assert not rivals_of(registration("a", "a.example:1"), view)
    assert not is_reached(heartbeat("x", unlinked="bc"), set("bc"))
    assert is_reached(heartbeat("x", unlinked="b"), set("bc"))
    assert is_reached(heartbeat("a"), set("a"))


@asynccontextmanager
async def beating(client, broker):
    async def beat():
        stream = client.heartbeats()
        try:
            while True:
                request = meta.HeartbeatRequest(node=broker.id, incarnation=broker.incarnation)
                await stream.write(request)
                await stream.read()
        finally:
            stream.cancel()

    task = asyncio.create_task(beat())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.slow
async def test_address_is_refused_only_while_its_broker_runs(tmp_path):
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster, cluster.client() as client:
        [owner] = (await bootstrapped(cluster)).brokers
        async with beating(client, owner):
            with pytest.raises(Mq9Error, match="b0:1 is the address of the running broker b0"):
                await client.register(registration("new", owner.peer_address))
            assert len((await client.view()).brokers) == 1
        # The session lasts for an hour, but the next pod has the IP address now.
        await client.view()  # after the last heartbeat
        await client.register(registration("new", owner.peer_address))


# --- Rights ---------------------------------------------------------------------------------------


def access_change(document, previous):
    digest = hashlib.sha256(previous.encode()).digest()
    change = meta.AccessChange(document=document, previous=digest)
    return meta.AdminRequest(configure=meta.Configure(access=change))


@pytest.mark.slow
async def test_rights_change_only_if_a_data_broker_learns_of_it(tmp_path):
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster, cluster.client() as client:
        [owner] = (await bootstrapped(cluster)).brokers
        await client.admin(access_change("one", ""))  # only `owner` can have sent this
        await client.register(registration("empty", "empty:1"))
        async with cluster.client(deadline_s=4) as impatient:
            with pytest.raises(Mq9Error):
                await impatient.admin(access_change("two", "one"))
        assert (await client.view()).config.access == "one"
        async with beating(client, owner):
            await client.admin(access_change("two", "one"))
        assert (await client.view()).config.access == "two"
