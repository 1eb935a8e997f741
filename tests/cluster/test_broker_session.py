"""The session of a broker with a real meta service: registration, the lease, and the state of the cluster."""

import asyncio
import shutil
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.cluster.membership import heartbeats
from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error
from tests.meta.cluster import MetaCluster, until
from tests.support.certificates import Authority
from tests.support.real_time import block_for

pytestmark = pytest.mark.anyio

# Leases short enough to wait for.
SHORT_TIMES: dict[str, Any] = {
    "slots": 4,
    "replication_factor": 1,
    "min_in_sync": 1,
    "heartbeat_s": 0.1,
    "lease_s": 1.0,
    "session_s": 2.0,
    "barrier_s": 0.05,
}
# for tests in which no lease may end
LONG_TIMES: dict[str, Any] = {**SHORT_TIMES, "lease_s": 30.0, "session_s": 60.0}

LIMIT_S = 20.0


class Broker(BrokerSession):
    """A session that records its events."""

    def __init__(
        self,
        cluster: MetaCluster,
        directory: Path,
        name: str = "b",
        disk: bytes = b"",
        **settings: Any,
    ) -> None:
        where = {"data_dir": str(directory), "port": 4222, "peer_port": 9324, **settings}
        whole = Settings(node_id=name, meta=",".join(cluster.addresses), **where)
        super().__init__(
            whole,
            SystemClock(),
            disk or name.encode(),
            LagReporter(MemoryStore(), SystemClock()),
            self,
        )
        self.deltas: list[meta.Delta] = []
        self.leases: list[bool] = []
        self.revisions: list[int] = []

    async def start_with_settings(self) -> None:
        """Start at the addresses that the settings name."""
        settings = self._settings
        await self.start(
            settings.peer_advertise or f"127.0.0.1:{settings.peer_port}",
            settings.client_advertise or "127.0.0.1:4222",
        )

    def on_view_changed(self, delta: meta.Delta) -> None:
        self.deltas.append(delta)
        self.revisions.append(self.rev)

    def on_lease_changed(self, is_valid: bool) -> None:
        self.leases.append(is_valid)

    async def wait_for_lease(self, holds: bool) -> None:
        async def reached() -> bool:
            return self.lease_holds() is holds and bool(self.leases) and self.leases[-1] is holds

        await until(f"{'a valid lease' if holds else 'the end of the lease'}", reached)

    async def wait_until_leading(self, slots: int) -> None:
        async def leads() -> bool:
            return sum(slot.primary == self.node for slot in self.slots.values()) == slots

        await until(f"{self.node} to lead {slots} slots", leads)

    async def wait_for_broker(self, name: str) -> meta.Broker:
        async def known() -> meta.Broker | None:
            return self.brokers.get(name)

        return await until(f"{name} in the view", known)


@pytest.fixture
async def single(tmp_path: Path) -> AsyncIterator[MetaCluster]:
    async with MetaCluster(tmp_path, size=1, **LONG_TIMES) as cluster:
        yield cluster


@pytest.fixture
async def brief(tmp_path: Path) -> AsyncIterator[MetaCluster]:
    async with MetaCluster(tmp_path, size=1, **SHORT_TIMES) as cluster:
        yield cluster


async def test_broker_registers_and_leads_with_a_valid_lease(
    single: MetaCluster, tmp_path: Path
) -> None:
    broker = Broker(single, tmp_path, zone="z", weight=7, client_advertise="clients.example:1")
    try:
        assert not broker.lease_holds()
        await broker.start_with_settings()
        assert broker.lease_holds()
        assert broker.leases == [True]
        assert broker.config is not None
        assert broker.config.slots == 4
        await broker.wait_until_leading(4)
        mine = broker.brokers["b"]
        assert (mine.incarnation, mine.disk_id, mine.zone, mine.weight) == (
            broker.incarnation,
            b"b",
            "z",
            7,
        )
        assert (mine.peer_address, mine.client_address) == ("127.0.0.1:9324", "clients.example:1")
        assert broker.deltas
        assert broker.deltas[0].full
    finally:
        await broker.close()
    assert not broker.lease_holds()
    assert broker.leases[-1] is False


async def test_brokers_see_each_other_start_and_stop(single: MetaCluster, tmp_path: Path) -> None:
    one, other = Broker(single, tmp_path, "one"), Broker(single, tmp_path, "other", peer_port=9999)
    try:
        await one.start_with_settings()
        await one.wait_until_leading(4)
        await other.start_with_settings()
        assert (await one.wait_for_broker("other")).peer_address == "127.0.0.1:9999"
        await one.leave()
        assert not one.lease_holds()

        async def fenced() -> bool:
            return other.brokers["one"].state == meta.FENCED

        await until("the stopped broker to be fenced", fenced)
        await one.leave()  # a second call has no effect
    finally:
        await one.close()
        await other.close()


async def test_lease_returns_with_the_meta_service(brief: MetaCluster, tmp_path: Path) -> None:
    broker = Broker(brief, tmp_path)
    try:
        await broker.start_with_settings()
        await broker.wait_until_leading(4)
        brief.processes["n0"].signal(signal.SIGSTOP)
        await broker.wait_for_lease(holds=False)
        brief.processes["n0"].signal(signal.SIGCONT)
        await broker.wait_for_lease(holds=True)
        assert broker.leases[:3] == [True, False, True]
        await broker.wait_until_leading(4)
    finally:
        await broker.close()


async def test_busy_event_loop_does_not_end_the_lease(tmp_path: Path) -> None:
    """A broker with little processor time needs seconds to open its slots. If it lost them, the next one would have the same
    problem."""
    async with MetaCluster(tmp_path, size=1, **{**SHORT_TIMES, "session_s": 30.0}) as cluster:
        broker = Broker(cluster, tmp_path)
        try:
            await broker.start_with_settings()
            # a reply renews the lease only if it names no newer change
            await broker.wait_until_leading(4)
            begun_s = time.monotonic()
            while time.monotonic() < begun_s + SHORT_TIMES["lease_s"] or not broker.lease_holds():
                assert time.monotonic() < begun_s + LIMIT_S, (
                    "no heartbeat was sent while the event loop was busy"
                )
        finally:
            await broker.close()


async def test_event_loop_that_hangs_loses_its_lease(brief: MetaCluster, tmp_path: Path) -> None:
    """It waits for a disk or a lock. Its clients must not wait for it."""
    broker = Broker(brief, tmp_path)
    try:
        await broker.start_with_settings()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(heartbeats, "BLOCKED_S_MAX", 0.2)
            block_for(2.5 * SHORT_TIMES["lease_s"])
            assert not broker.lease_holds()
        await broker.wait_for_lease(holds=True)
    finally:
        await broker.close()


async def test_broker_registers_again_after_its_session_ends(
    single: MetaCluster, tmp_path: Path
) -> None:
    broker = Broker(single, tmp_path)
    try:
        await broker.start_with_settings()
        first = broker.incarnation
        await broker.wait_until_leading(4)
        epochs = {slot.slot: slot.epoch for slot in broker.slots.values()}
        async with single.client() as client:
            await client.leave(meta.LeaveRequest(node="b", incarnation=first))

        async def again() -> bool:
            return broker.incarnation > first and broker.lease_holds()

        await until("another session", again)
        assert False in broker.leases
        # The lease is only valid with a state that contains the new session, so no slot of the old one is served.
        assert broker.brokers["b"].incarnation == broker.incarnation
        assert all(slot.epoch > epochs[slot.slot] for slot in broker.slots.values())
        assert any(
            each.incarnation == broker.incarnation
            for delta in broker.deltas
            for each in delta.brokers
        )
    finally:
        await broker.close()


async def test_second_broker_of_the_same_name_is_rejected(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, size=1, **LONG_TIMES) as cluster:
        first = Broker(cluster, tmp_path)
        second = Broker(cluster, tmp_path, disk=b"another", peer_port=9999)
        # otherwise it would retry until the first session may have ended
        second.client._deadline_s = 1.5
        again = Broker(cluster, tmp_path)
        try:
            await first.start_with_settings()
            with pytest.raises(Mq9Error, match="b is in use by the broker at "):
                await second.start_with_settings()
            assert first.lease_holds()
            await first.close()
            # it has the same disk and address, so this is a restart, which is accepted at once
            await again.start_with_settings()
            assert again.incarnation == first.incarnation + 1
        finally:
            for each in (first, second, again):
                await each.close()


@pytest.mark.slow
async def test_state_never_becomes_older_when_the_leader_is_killed(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, **{**SHORT_TIMES, "lease_s": 4, "session_s": 8}) as cluster:
        broker, late = Broker(cluster, tmp_path), Broker(cluster, tmp_path, "late", peer_port=9325)
        try:
            await broker.start_with_settings()
            leader = await cluster.leader()
            cluster.kill(leader)
            await late.start_with_settings()
            await broker.wait_for_broker("late")
            cluster.start(leader)
            await late.leave()

            async def fenced() -> bool:
                return broker.brokers["late"].state == meta.FENCED

            await until("the change to arrive", fenced)
            assert broker.revisions == sorted(broker.revisions)
            await broker.wait_for_lease(holds=True)
        finally:
            await broker.close()
            await late.close()


async def test_older_delta_is_ignored(single: MetaCluster, tmp_path: Path) -> None:
    broker = Broker(single, tmp_path)
    try:
        await broker.start_with_settings()
        await broker.wait_until_leading(4)
        assert broker.config is not None
        count = len(broker.deltas)
        broker._apply(meta.Delta(rev=1, full=True, config=broker.config))
        assert len(broker.slots) == 4
        assert len(broker.deltas) == count
        with pytest.raises(Mq9Error, match="another cluster"):
            broker._apply(
                meta.Delta(
                    rev=broker.rev + 1, full=True, config=meta.ClusterConfig(cluster_id=b"other")
                )
            )
    finally:
        await broker.close()


async def test_new_cluster_at_the_same_address_is_rejected(
    single: MetaCluster, tmp_path: Path
) -> None:
    broker, other = Broker(single, tmp_path), Broker(single, tmp_path, "other")
    try:
        await broker.start_with_settings()
        single.kill("n0")
        shutil.rmtree(single.data("n0"))
        single.start("n0")

        async def waits() -> bool:
            return "mq9 cluster rebuild" in broker.view_check.problem

        async def failed() -> Mq9Error | None:
            return broker.failure

        await until("the broker to wait for a rebuild", waits)
        await other.start_with_settings()
        assert "another cluster" in (await until("the broker to give up", failed)).text
        assert not broker.lease_holds()
        assert broker.leases[-1] is False
        assert list(other.brokers) == ["other"]
    finally:
        await broker.close()
        await other.close()


async def test_exception_in_an_event_handler_does_not_end_the_session(
    single: MetaCluster, tmp_path: Path
) -> None:
    class FailingBroker(Broker):
        def on_view_changed(self, delta: meta.Delta) -> None:
            raise RuntimeError("a bug")

    broker = FailingBroker(single, tmp_path)
    try:
        await broker.start_with_settings()
        await broker.wait_until_leading(4)
        assert broker.lease_holds()
    finally:
        await broker.close()


async def test_broker_without_the_token_is_rejected(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, size=1, token="right", **LONG_TIMES) as cluster:
        wrong, right = (
            Broker(cluster, tmp_path, cluster_token="wrong"),
            Broker(cluster, tmp_path, cluster_token="right"),
        )
        try:
            with pytest.raises(Mq9Error, match="token"):
                await wrong.start_with_settings()
            await right.start_with_settings()
        finally:
            await wrong.close()
            await right.close()


async def test_broker_connects_with_certificates(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certificates")
    meta_settings: dict[str, Any] = {**authority.issue("meta").settings()}
    async with MetaCluster(tmp_path, size=1, **LONG_TIMES, **meta_settings) as cluster:
        settings: dict[str, Any] = {
            f"cluster_{key}": value for key, value in authority.issue("b").settings().items()
        }
        broker = Broker(cluster, tmp_path, **settings)
        try:
            await broker.start_with_settings()
            assert broker.lease_holds()
        finally:
            await broker.close()


async def test_cancelled_start_leaves_no_task(tmp_path: Path) -> None:
    cluster = MetaCluster(tmp_path, size=1)  # not started: there is no reply
    broker = Broker(cluster, tmp_path)
    starting = asyncio.ensure_future(broker.start_with_settings())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(starting, 0.2)
    assert not broker._is_running()
    assert not broker.lease_holds()
