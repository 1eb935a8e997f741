"""A broker never works beside one that is too old, and serves everything once none of them runs."""

import asyncio
from pathlib import Path

import pytest

import mq9
from broker_node.storage.format import read_format
from meta_service.api.floor import REMEDY
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import FEATURE_LEVEL, FLOOR
from mq9.errors import RequestError
from mq9.lmdb_format.lmdb_file import DATA_FILE
from mq9.testing.clock import ManualClock
from tests.cluster.processes import Cluster
from tests.cluster.test_without_storage import Views, session_of
from tests.meta.cluster import until
from tests.storage.release_data import check
from tests.storage.stored_directories import needs_this_machine, unpack

pytestmark = pytest.mark.anyio

LEVEL_OF_0_9 = 10
LEVEL_OF_0_10 = 11
TOKEN = "the-token-of-the-operator"
QUOTED_GRANT = 'group:"Former admins" may send orders\n'


def broker(name: str, level: int, state: meta.BrokerState = meta.ALIVE) -> meta.Broker:
    return meta.Broker(id=name, feature_level=level, state=state)


@pytest.mark.parametrize("level", [FLOOR - 1, FLOOR])
async def test_a_view_with_a_running_older_broker_is_refused(level: int) -> None:
    session = session_of("a", ManualClock(), Views())
    brokers = [broker("a", FEATURE_LEVEL), broker("old", level, meta.FENCED)]
    config = meta.ClusterConfig(feature_level=FLOOR - 1)
    session._apply(meta.Delta(rev=1, full=True, config=config, brokers=brokers))
    with pytest.raises(RequestError, match="beside the older brokers old"):
        session._apply(meta.Delta(rev=2, brokers=[broker("old", level)]))
    assert (session.rev, session.brokers["old"].state) == (1, meta.FENCED)


async def test_at_the_floor_the_previous_release_may_run() -> None:
    session = session_of("a", ManualClock(), Views())
    config = meta.ClusterConfig(feature_level=FLOOR)
    session._apply(meta.Delta(rev=1, full=True, config=config, brokers=[broker("old", FLOOR)]))
    assert list(session.brokers) == ["old"]


@needs_this_machine
async def test_stopped_cluster_serves_with_one_dead_broker(tmp_path: Path) -> None:
    unpack("0.9.0-replicated", tmp_path)
    cluster = Cluster(tmp_path, metas=1, meta_settings={"slots": 4}, token=TOKEN)
    try:
        await asyncio.to_thread(cluster.start, "n0", "b0", "b1")
        await cluster.settled()
        assert (await cluster.view()).config.feature_level == LEVEL_OF_0_9
        await asyncio.to_thread(check, cluster.brokers["b0"].raw(auth_token=TOKEN))
        await use_features_of_the_floor(cluster.brokers["b1"].url)

        await asyncio.to_thread(cluster.start, "b2")
        await cluster.settled()
        assert (await cluster.view()).config.feature_level == FEATURE_LEVEL
    except BaseException:
        cluster.finish(check=False)
        raise
    await asyncio.to_thread(cluster.finish)


async def use_features_of_the_floor(url: str) -> None:
    """Pauses are of level 11, and quoted groups of level 12."""
    async with mq9.connect(url, token=TOKEN) as operator:
        await operator.mailbox_pause("orders", reason="audit")
        assert await operator.fetch("orders", group_name="late", deliver="earliest") == []
        await operator.access_set(QUOTED_GRANT, await operator.access_get())
        assert await operator.access_get() == QUOTED_GRANT


@needs_this_machine
async def test_a_refused_broker_leaves_its_data_unchanged(tmp_path: Path) -> None:
    unpack("0.10.0-replicated", tmp_path)
    times = {"session_s": 3600, "lease_s": 60}
    cluster = Cluster(tmp_path, metas=1, meta_settings={"slots": 4, **times})
    upgraded = cluster.brokers["b0"]
    path = upgraded.data_dir / DATA_FILE
    before = path.read_bytes()
    await asyncio.to_thread(cluster.start, "n0")
    async with cluster.client(deadline_s=30) as client:
        old = next(each for each in (await client.view()).brokers if each.id == "b1")
        request = meta.RegisterRequest(
            node=old.id,
            disk_id=old.disk_id,
            peer_address=old.peer_address,
            client_address=old.client_address,
            feature_level=LEVEL_OF_0_10,
        )
        incarnation = (await client.register(request)).incarnation
        start = asyncio.ensure_future(asyncio.to_thread(upgraded.start, 120))
        try:

            async def is_refused() -> bool:
                return f"beside the older brokers b1. {REMEDY}" in upgraded.log

            await until("the refusal", is_refused)
            assert path.read_bytes() == before

            await client.leave(meta.LeaveRequest(node="b1", incarnation=incarnation))
            await start
        finally:
            cluster.finish(check=False)
            await asyncio.gather(start, return_exceptions=True)
    assert read_format(path).level == FEATURE_LEVEL
