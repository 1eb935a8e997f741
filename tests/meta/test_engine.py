"""The Raft thread of one node: every request gets a result, whatever happens to the node."""

import threading
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, Final

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.engine import Engine, NotLeader, OutcomeUnknown
from mq9.errors import Mq9Error
from tests.meta.cluster import until
from tests.meta.programs import commit, run_engines

TIMEOUT_S: Final = 30.0
BURST: Final = 22
REQUESTS_MAX: Final = 20_000  # 40 MB


def failures_of(requests: list[Future[Any]]) -> list[BaseException]:
    """The exceptions of the requests that failed."""
    assert not wait(requests, TIMEOUT_S).not_done, "some requests got no result"
    failures = [failure for request in requests if (failure := request.exception()) is not None]
    assert all(isinstance(each, Mq9Error | NotLeader | OutcomeUnknown) for each in failures), (
        failures
    )
    assert {each.code for each in failures if isinstance(each, Mq9Error)} <= {"UNAVAILABLE"}
    return failures


def burst(engine: Engine, number: int) -> list[Future[Any]]:
    """Registrations with addresses of 2 kB, and barriers."""
    registrations = (
        meta.RegisterRequest(
            node=f"b{number}.{n}",
            disk_id=b"d%d.%d" % (number, n),
            peer_address="p",
            client_address="c" * 2000,
        )
        for n in range(BURST - 2)
    )
    requests: list[Future[Any]] = [
        engine.propose(pb.MetaCommand(register=each)) for each in registrations
    ]
    return [*requests, engine.barrier(), engine.barrier(disk=True)]


@pytest.mark.slow
def test_every_request_gets_a_result_if_the_disk_fails(tmp_path: Path, small_disk: Path) -> None:
    _, leader = engines = run_engines(tmp_path, 2, follower="n0")
    try:
        assert leader.options.directory == small_disk
        while not leader.state.view.is_bootstrapped:
            commit([leader], pb.MetaCommand(barrier=pb.Barrier()))
        requests: list[Future[Any]] = []
        while leader.failure is None:
            assert len(requests) < REQUESTS_MAX, "the disk does not fill"
            requests += burst(leader, len(requests))
            # some requests are always in progress, also when the disk fails
            wait(requests[: -4 * BURST], TIMEOUT_S)
        assert 0 < len(failures_of(requests)) < len(requests)
    finally:  # the threads of Raft would disturb later tests
        for engine in engines:
            engine.stop()


@pytest.mark.slow
@pytest.mark.anyio
async def test_node_names_no_leader_that_has_fallen_silent(tmp_path: Path) -> None:
    """Clients alternated for ever between two removed nodes, one of which named the other."""
    engines = run_engines(tmp_path, 2)
    try:
        commit(engines, pb.MetaCommand(barrier=pb.Barrier()))
        leader, follower = sorted(engines, key=lambda each: not each.raft.is_leader)
        (leader.options.directory / "data.mdb").unlink()  # it stops without a hand-over

        async def names_no_leader() -> bool:
            failure = follower.barrier().exception(TIMEOUT_S)
            return isinstance(failure, NotLeader) and not failure.leader

        await until("a refusal without a leader", names_no_leader)
    finally:
        for engine in engines:
            engine.stop()


@pytest.mark.slow
def test_every_request_gets_a_result_if_the_node_stops(tmp_path: Path) -> None:
    requests: list[Future[Any]] = []
    for number in range(20):
        (engine,) = run_engines(tmp_path / str(number), 1)
        stopping = threading.Thread(target=engine.stop)
        stopping.start()
        while stopping.is_alive():
            requests.append(engine.barrier())
    assert failures_of(requests)
