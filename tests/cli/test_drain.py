"""When `mq9 cluster drain --wait` ends, and what it says. The meta service is that of tests/cluster/test_readiness.py."""

import pytest

from broker_node.cli.clusters.cluster_drain import MOVES_OFF, PATIENCE_S, Drain, wait_for_end
from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import UnavailableError, error
from tests.cluster.pods import Pods, cluster_of

pytestmark = pytest.mark.anyio


async def drained(pods: Pods, node: str, *, returning: str = "") -> tuple[Drain, str]:
    """Each view is one second and one step of the moves later. The brokers in `returning` start just in time."""
    pods.apply(rules.drain, meta.Drain(node=node))
    start_s = pods.clock.monotonic_s()

    async def read() -> meta.Delta:
        pods.clock.advance(1)
        age_s = pods.clock.monotonic_s() - start_s
        assert age_s < 10 * PATIENCE_S, "the command would wait for ever"
        if round(age_s) == PATIENCE_S - 1:
            pods.start(returning)
        pods.catch_up()
        pods.control()
        return meta.Delta(
            config=pods.view.config,
            brokers=pods.view.brokers.values(),
            slots=pods.view.slots.values(),
        )

    return await wait_for_end(read, node, pods.clock)


@pytest.mark.parametrize(("names", "copies", "needed"), [("abcd", 3, 2), ("ad", 1, 1)])
async def test_drain_ends_when_the_broker_holds_nothing(
    names: str, copies: int, needed: int
) -> None:
    drain, obstacle = await drained(cluster_of(names, copies, needed), "d")
    assert (drain.share.holds, drain.too_few(), obstacle) == (0, "", "")


async def test_stopped_broker_can_be_drained() -> None:
    pods = cluster_of("abcd")
    pods.stop("d")
    drain, obstacle = await drained(pods, "d")
    assert (drain.share.holds, obstacle) == (0, "")


async def test_with_too_few_brokers_only_the_leaders_move() -> None:
    pods = cluster_of("abc")
    pods.start("x", disk=b"", without_storage=True)
    drain, obstacle = await drained(pods, "c")
    assert (drain.share.leads, drain.share.holds, obstacle) == (0, 16, "")
    assert drain.too_few().endswith("other running brokers with storage is 2. Add 1 more first")


async def test_only_broker_cannot_be_drained() -> None:
    _, obstacle = await drained(cluster_of("a", 1, 1), "a")
    assert obstacle.startswith("no other broker can lead 16 slots")


async def test_drain_cannot_end_while_moves_are_off() -> None:
    pods = cluster_of("abcd")
    pods.apply(rules.configure, meta.Configure(rebalance=False))
    assert (await drained(pods, "d"))[1] == MOVES_OFF


async def test_drain_cannot_end_without_the_only_replica() -> None:
    pods = cluster_of("ab", 1, 1)
    pods.stop("b")
    assert "of its slots have no running leader" in (await drained(pods, "b"))[1]


@pytest.mark.parametrize(("returning", "expected"), [("", "its slots wait for a"), ("a", "")])
async def test_drain_waits_a_while_for_a_stopped_broker(returning: str, expected: str) -> None:
    pods = cluster_of("abcde")
    pods.stop("a")
    drain, obstacle = await drained(pods, "e", returning=returning)
    assert (obstacle.partition(";")[0], drain.is_done) == (expected, not expected)


async def test_wait_outlasts_an_election_but_not_an_outage() -> None:
    pods = cluster_of("abcd")
    await drained(pods, "d")
    view, return_s = pods.view, pods.clock.monotonic_s() + 1.5 * PATIENCE_S

    async def read() -> meta.Delta:
        pods.clock.advance(1)
        if pods.clock.monotonic_s() < return_s:
            raise error("UNAVAILABLE", reason="the leader is unknown")
        return meta.Delta(
            config=view.config, brokers=view.brokers.values(), slots=view.slots.values()
        )

    with pytest.raises(UnavailableError):
        await wait_for_end(read, "d", pods.clock)
    drain, _ = await wait_for_end(read, "d", pods.clock)
    assert drain.is_done
