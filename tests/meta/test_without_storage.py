"""Brokers without storage in the meta service: they get no slot, count for nothing, and leave nothing."""

from pathlib import Path

import pytest

from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Refused
from meta_service.controller import plan
from meta_service.sessions import Leases, Sessions
from meta_service.targets import PlanCache
from mq9.common.config.features import FEATURE_LEVEL, WITHOUT_STORAGE
from mq9.errors import Mq9Error
from tests.meta.cluster import SHORT_TIMES, MetaCluster, until
from tests.meta.commands import CommandedView, register


def without_storage(name: str, **more: object) -> meta.RegisterRequest:
    return register(
        name, **{"disk_id": b"", "without_storage": True, "feature_level": FEATURE_LEVEL, **more}
    )


def test_they_do_not_complete_the_replicas_of_a_new_cluster() -> None:
    world = CommandedView(brokers=2, slots=8)
    for name in "xyz":
        world.run(rules.register, without_storage(name))
    assert world.view.brokers["x"].weight == 0
    assert plan(world.view, PlanCache()) == []
    world.run(rules.register, register("c"))
    [command] = plan(world.view, PlanCache())
    assert {name for each in command.assign.assignments for name in each.replicas} == {*"abc"}


def test_the_slots_of_a_drained_broker_do_not_move_to_them() -> None:
    world = CommandedView()
    world.assign("a", "b", "c")
    world.run(rules.register, without_storage("x"))
    world.run(rules.drain, meta.Drain(node="c"))
    assert plan(world.view, PlanCache()) == []


def test_no_command_treats_them_as_brokers_with_slots() -> None:
    world = CommandedView(slots=2)
    world.assign("a", "b", "c")
    world.run(rules.register, without_storage("x"))
    for command in (
        lambda: world.assign("a", "b", "x", slot=1),
        lambda: world.run(
            rules.start_move,
            meta.StartMove(add=["x"], slot=0, epoch=world.slot().epoch, ver=world.slot().ver),
        ),
        lambda: world.run(rules.drain, meta.Drain(node="x")),
        lambda: world.run(rules.forget, meta.ForgetBroker(node="x")),
    ):
        with pytest.raises(Refused, match="x is a broker without storage"):
            command()


def test_the_end_of_the_session_removes_only_the_record() -> None:
    world = CommandedView()
    world.assign("a", "b", "c")
    brokers, slots = dict(world.view.brokers), dict(world.view.slots)
    first = world.run(rules.register, without_storage("x")).incarnation
    # a restart need not wait
    assert world.run(rules.register, without_storage("x")).incarnation > first
    with pytest.raises(Refused):
        world.run(rules.fence, pb.Fence(node="x", incarnation=first))
    world.fence("x")
    assert (world.view.brokers, world.view.slots) == (brokers, slots)
    assert world.view.config.removed_rev == world.rev


def test_a_replica_cannot_return_without_storage() -> None:
    world = CommandedView()
    world.assign("a", "b", "c")
    world.fence("c")
    with pytest.raises(Refused, match="c has --weight 0, but is a replica of 1 slots"):
        world.run(rules.register, without_storage("c"))


def test_they_neither_accuse_nor_are_demoted() -> None:
    brokers = [
        meta.Broker(id=name, incarnation=1, state=meta.ALIVE, without_storage=name in "xy")
        for name in "abcxy"
    ]
    sessions = Sessions(Leases())
    sessions.on_barrier(0.0, 0.0)
    sessions.on_barrier(2.0, 2.0)
    for reporter, suspect in ("xa", "ya", "ax", "bx", "ac", "bc"):
        sessions.on_report(reporter, suspect, 1, 2.0)
    assert [broker.id for broker, _ in sessions.suspected(brokers, 2.0)] == ["c"]


@pytest.mark.anyio
@pytest.mark.slow
async def test_the_api_waits_for_the_level_and_forgets_them(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, size=1, **SHORT_TIMES) as cluster, cluster.client() as client:
        await client.register(register("a", feature_level=WITHOUT_STORAGE - 1))
        async with cluster.client(deadline_s=1.0) as impatient:
            with pytest.raises(Mq9Error):
                await impatient.register(without_storage("x"))
        assert (await client.view()).config.last_incarnation == 1

        await client.register(register("a", feature_level=WITHOUT_STORAGE))
        reply = await client.register(without_storage("x"))
        stream = client.heartbeats()
        await stream.write(meta.HeartbeatRequest(node="x", incarnation=reply.incarnation, seq=1))
        await stream.read()
        stream.cancel()

        async def is_removed() -> bool:
            return [each.id for each in (await client.view()).brokers] == ["a"]

        await until("the end of the session", is_removed)
        assert not (await client.status(client.leader)).heard
