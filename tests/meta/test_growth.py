"""--raise-replication: the order of the steps, and a meta node that takes them."""

from pathlib import Path
from typing import Any

import pytest

from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.growth import next_step
from meta_service.settings import MetaSettings
from tests.meta.cluster import MetaCluster, bootstrapped, register_linked, until
from tests.meta.commands import CommandedView, register

ONE, THREE = MetaSettings(replication_factor=1, min_in_sync=1), MetaSettings()


def test_replicas_wait_for_brokers_and_min_in_sync_for_copies() -> None:
    world = CommandedView(brokers=2)
    world.run(rules.configure, meta.Configure(replication_factor=1, min_in_sync=1))
    world.assign("a")
    assert next_step(world.view, THREE) is None
    world.run(rules.register, register("c"))
    assert next_step(world.view, THREE) == meta.Configure(replication_factor=3)
    world.run(rules.configure, meta.Configure(replication_factor=3))
    world.run(rules.start_move, meta.StartMove(add=["b", "c"], remove=[], **world.version()))
    world.alter("a", "a", "b")
    assert next_step(world.view, THREE) is None
    world.alter("a", "a", "b", "c")
    assert next_step(world.view, THREE) == meta.Configure(min_in_sync=2)


def test_numbers_follow_the_brokers_up_to_the_limits() -> None:
    settings = MetaSettings(
        replication_factor=1, min_in_sync=1, replication_factor_max=3, min_in_sync_max=2
    )
    world = CommandedView(brokers=1)
    world.run(rules.configure, meta.Configure(replication_factor=1, min_in_sync=1))
    world.assign("a")
    for names in ("ab", "abc"):
        assert next_step(world.view, settings) is None
        world.run(rules.register, register(names[-1]))
        assert next_step(world.view, ONE) is None
        assert next_step(world.view, settings) == meta.Configure(replication_factor=len(names))
        world.run(rules.configure, meta.Configure(replication_factor=len(names)))
        world.run(rules.start_move, meta.StartMove(add=[names[-1]], remove=[], **world.version()))
        assert next_step(world.view, settings) is None
        world.alter("a", *names)
        world.run(rules.finish_move, meta.FinishMove(**world.version()))
    world.run(rules.register, register("d"))
    assert next_step(world.view, settings) == meta.Configure(min_in_sync=2)


def test_numbers_fall_only_in_a_cluster_without_data() -> None:
    world = CommandedView()
    assert next_step(world.view, THREE) is None
    assert next_step(world.view, ONE) == meta.Configure(replication_factor=1, min_in_sync=1)
    world.assign("a", "b", "c")
    assert next_step(world.view, ONE) is None


@pytest.mark.anyio
async def test_restarted_meta_node_follows_its_new_settings(tmp_path: Path) -> None:
    # no session ends by itself in this test
    times: dict[str, Any] = {"lease_s": 60, "session_s": 120}
    async with MetaCluster(
        tmp_path, size=1, replication_factor=1, min_in_sync=1, **times
    ) as cluster:
        await bootstrapped(cluster)
    higher = MetaCluster(
        tmp_path,
        size=1,
        places=cluster.places,
        replication_factor=3,
        min_in_sync=2,
        raise_replication=True,
        **times,
    )
    async with higher as cluster, cluster.client() as client:
        for name in "xy":
            await register_linked(client, register(name))

        async def is_raised() -> bool:
            return (await client.view()).config.replication_factor == 3

        await until("three replicas", is_raised)
        assert (await client.view()).config.min_in_sync == 1, "no broker has copied a slot"
