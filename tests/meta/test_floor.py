"""What meta nodes do about processes below the floor, and what the status says of them."""

import asyncio
from contextlib import ExitStack
from pathlib import Path

import pytest

from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cli.clusters.cluster_status import ClusterStatus
from meta_service.api.floor import REMEDY, floor_problem, older_meta_nodes
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.engine import Engine, EngineOptions
from meta_service.transport import Identity
from mq9.common.config.features import FEATURE_LEVEL, FLOOR
from mq9.errors import RequestError
from tests.cli.conftest import Cli
from tests.meta.cluster import STORE, MetaCluster, founded, until
from tests.meta.commands import register
from tests.meta.programs import QUIET
from tests.meta.transports import Node, running
from tests.support.ports import free_ports

OLD = FLOOR - 1
NEW = FEATURE_LEVEL


@pytest.mark.parametrize(
    ("level", "peers", "older"),
    [
        (OLD, {}, ["n0"]),
        (FLOOR, {"n1": NEW}, ["n0"]),
        (NEW, {"n1": FLOOR, "n2": NEW}, ["n1"]),
        (NEW, {"dead": 0, "rejected": OLD}, []),
    ],
)
def test_brokers_wait_for_meta_nodes_that_could_lead(
    level: int, peers: dict[str, int], older: list[str]
) -> None:
    leader = meta.StatusReply(node="n0", feature_level=level, peer_levels=peers)
    assert older_meta_nodes(leader) == older


@pytest.mark.parametrize(
    ("recorded", "meta_levels", "older"),
    [
        (OLD, {"n0": OLD, "n1": OLD}, ""),
        (FLOOR, {"n0": NEW, "n1": FLOOR}, ""),
        (OLD, {"n0": NEW, "n1": 0}, "brokers a, b."),
        (OLD, {"n0": NEW, "n1": OLD}, "meta nodes n1 and brokers a, b."),
    ],
)
def test_status_names_what_stops_an_upgrade(
    recorded: int, meta_levels: dict[str, int], older: str
) -> None:
    brokers = [
        meta.Broker(id="a", state=meta.ALIVE, feature_level=OLD),
        meta.Broker(id="b", state=meta.DRAINING, feature_level=FLOOR),
        meta.Broker(id="dead", state=meta.FENCED, feature_level=OLD),
    ]
    view = meta.Delta(config=meta.ClusterConfig(feature_level=recorded), brokers=brokers)
    text = floor_problem(view, meta_levels)
    assert text.partition("beside the older ")[2] == (older and f"{older} {REMEDY}")


@pytest.mark.anyio
async def test_a_node_stops_only_among_mostly_too_old_ones(tmp_path: Path) -> None:
    ports = dict(zip(("n0", "n1", "n2"), free_ports(3), strict=True))
    peers = {name: ("127.0.0.1", ports[name]) for name in ("n1", "n2")}
    options = EngineOptions(Identity("n0", "mq9"), peers, tmp_path, port=ports["n0"])
    engine = Engine(options, QUIET)
    first, second = (
        Node(Identity(name, "mq9"), {"n0": ports["n0"]}, ports[name], feature_level=OLD)
        for name in peers
    )

    async def has_heard_first() -> bool:
        return engine.status().peer_levels["n1"] == OLD

    async def get_failure() -> BaseException | None:
        return engine.failure

    with ExitStack() as stack:
        engine.start()
        stack.callback(engine.stop)
        async with running(first):
            await until("the first Hello", has_heard_first)
            assert (engine.failure, engine.raft.connected, engine.feature_level) == (None, [], NEW)
            async with running(second):
                failure = await until("the end of the node", get_failure)
    assert str(failure) == f"n1,n2 run a release before 0.11. {REMEDY}"
    assert engine.raft.term == 0


@pytest.mark.slow
@pytest.mark.anyio
async def test_old_brokers_register_until_a_new_one_has_joined(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster, cluster.client() as client:
        session = ClusterSession(meta=cluster.address("n0"), timeout=60)
        await founded(cluster)
        for _ in range(2):
            old = await client.register(register("old", feature_level=OLD))
        status = await ClusterStatus.read(session)
        assert status.problems()[-1].endswith(f"beside the older brokers old. {REMEDY}")
        assert not status.upgrade
        check = await asyncio.to_thread(Cli(None), "check", "cluster", "--meta", session.meta)
        assert check.code != 0
        assert REMEDY in check.out

        await client.leave(meta.LeaveRequest(node="old", incarnation=old.incarnation))
        await client.register(register("new", feature_level=NEW))
        for level in (OLD, FLOOR):
            with pytest.raises(RequestError, match="too old for the data of new"):
                await client.register(register("old", feature_level=level))
        status = await ClusterStatus.read(session)
        assert status.view.config.feature_level == OLD
        assert status.upgrade == f"feature level {NEW} waits until brokers old run the new release"

        await client.register(register("old", feature_level=NEW))
        assert (await client.view()).config.feature_level == NEW
