"""A meta node writes nothing for the barriers of an idle cluster, and reports share their writes."""

import shutil
import socket
import time

import grpc
import pytest

from meta_service.api.client import MetaClient
from meta_service.api.rpc import SERVICE
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.engine import Engine
from meta_service.member_commands import MemberCommand
from meta_service.members import Members
from meta_service.rounds import Rounds
from meta_service.settings import Member
from mq9.common.config.limits import META_IDLE_WRITE_S
from mq9.errors import Mq9Error
from tests.meta.cluster import until
from tests.meta.programs import QUIET, commit, run_engines

WAIT_S = 30


def report():
    return pb.MetaCommand(offsets=meta.CommitOffsetsRequest(can_wait=True))


def run_idle_engines(directory, nodes):
    """The leader is the first node, stays the leader, and has begun to use rounds."""
    engines = run_engines(directory, nodes, follower="n1")
    while not engines[0].state.view.is_bootstrapped:
        commit(engines, pb.MetaCommand(barrier=pb.Barrier()))
    until_s = time.monotonic() + WAIT_S
    while barrier(engines[0]) != barrier(engines[0]):
        assert time.monotonic() < until_s, "each barrier is an entry"
    return engines


@pytest.fixture
def engines(tmp_path):
    engines = run_idle_engines(tmp_path, 2)
    yield engines
    for engine in engines:
        engine.stop()


def barrier(engine, **options):
    return engine.barrier(**options).result(WAIT_S)


@pytest.mark.slow
def test_idle_barriers_write_nothing(engines):
    before = [engine.disk.commits for engine in engines]
    for _ in range(20):
        barrier(engines[0])
    assert [engine.disk.commits for engine in engines] == before


@pytest.mark.slow
def test_reports_share_one_write(engines):
    leader = engines[0]
    before = leader.disk.commits
    reports = [leader.propose(report()) for _ in range(10)]
    barrier(leader)
    assert {each.result(WAIT_S).outcome for each in reports} == {meta.OK}
    assert leader.disk.commits == before + 1


@pytest.mark.slow
def test_commands_and_reads_of_offsets_follow_waiting_reports(engines):
    leader = engines[0]
    waiting = leader.propose(report())
    command = leader.propose(pb.MetaCommand(fence=pb.Fence(node="b")))
    assert barrier(leader) > command.result(0).rev > waiting.result(0).rev
    waiting = leader.propose(report())
    assert barrier(leader, disk=True) > waiting.result(0).rev


@pytest.mark.slow
def test_leader_without_a_majority_confirms_nothing(engines):
    leader, follower = engines
    follower.stop()
    waiting, read = leader.propose(report()), leader.barrier()
    with pytest.raises(TimeoutError):
        read.result(0.5)
    leader.stop()
    for request in (waiting, read):
        assert request.exception(WAIT_S) is not None


@pytest.mark.slow
def test_barrier_commits_the_order_of_new_members(tmp_path):
    """The order is an entry but no proposal, and a round would not wait for its commit."""
    (leader,) = run_idle_engines(tmp_path, 1)
    try:
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            own = Member("127.0.0.1", 1, 2)
            new = Member("127.0.0.1", closed.getsockname()[1], 3)
            last_index = leader.raft.journal.last_index
            leader.change_members(MemberCommand({"n1": new}), own).result(WAIT_S)
            assert barrier(leader) > last_index + 1
    finally:
        leader.stop()


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("is_emptied", [False, True])
async def test_node_that_returns_to_an_idle_cluster_catches_up(tmp_path, is_emptied):
    """Admission waits for a new entry, which an idle leader logs only for this node."""
    engines = run_engines(tmp_path, 3)

    async def is_idle():
        commit(engines, pb.MetaCommand(barrier=pb.Barrier()))
        return all(each.raft.is_leader or each.raft.admission.has_caught_up for each in engines)

    async def has_caught_up():
        return engines[-1].raft.admission.has_caught_up

    try:
        await until("all nodes to catch up", is_idle)
        engines.sort(key=lambda each: not each.raft.is_leader)
        engines[-1].stop()
        options = engines[-1].options
        if is_emptied:
            shutil.rmtree(options.directory)
        engines[-1] = Engine(options, QUIET)
        engines[-1].start()
        await until("the node to catch up", has_caught_up, META_IDLE_WRITE_S * 0.8)
    finally:
        for engine in engines:
            engine.stop()


@pytest.mark.slow
@pytest.mark.anyio
async def test_waiting_reports_do_not_flood_a_node_without_a_leader():
    """A broker begins two reports a second, which all retry until their deadline."""
    attempts = []

    async def reject(request, context):
        attempts.append(request)
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the leader is unknown")

    handlers = {"ReportPositions": grpc.unary_unary_rpc_method_handler(reject)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with MetaClient([f"127.0.0.1:{port}"], deadline_s=0.5) as client:
            with pytest.raises(Mq9Error):
                await client.report_positions(meta.PositionsRequest(can_wait=True))
    finally:
        await server.stop(None)
    assert 1 <= len(attempts) <= 2


def test_round_needs_a_majority_for_its_own_number(tmp_path):
    rounds = Rounds("a", Members("a", "bcde", tmp_path))
    for peer in "bcd":
        rounds.on_reply(peer, rounds.number)
    rounds.on_reply("e", 0)  # a node that has not caught up
    assert rounds.is_supported_by("bcd")
    assert not rounds.is_supported_by("bcde")
    rounds.number += 1
    rounds.on_reply("b", rounds.number)
    assert not rounds.is_confirmed()
    rounds.on_reply("c", rounds.number)
    assert rounds.is_confirmed()
    rounds.forget("c")
    assert not rounds.is_confirmed()
    assert not rounds.is_supported_by("c")
