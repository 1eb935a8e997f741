"""Hands shards over, splits and merges them, when the meta service asks for it.

Clients should see neither an error nor a repeated message. Each change has these steps:

1. Wait for a quiet moment, in which clients lose nothing, but not for ever (delays.py).
2. If the shard has many leases, store them ahead while it is still served, and check again.
3. Close the shard, and commit its last changes on the replicas.
4. Request the change from the meta service. If it does not happen, open the shard again.

Requests for the shard wait from step 3 until its leader has opened it. So these steps must be
short, and this broker closes only few shards at a time. See docs/design/cluster.md#hand-over.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from broker_node.base.ticks import aligned_delay_s
from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.membership.delays import DelayedJobs
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replica import State
from broker_node.cluster.replication.replicator import Replicator
from broker_node.cluster.replication.split_or_merge import PATIENT_STORE_S, STORE_S, SplitOrMerge
from broker_node.partitions.partition import Partition
from meta_service.api.jobs import HAND_OVER, MERGE, SPLIT, new_job
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.base.clock import Clock
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.cluster")

ASK_S: Final = 1.0  # between two requests for a plan while there is nothing to do
# The same after some work, because the meta service makes its plan a few times a second.
NEXT_S: Final = 0.1
RETRY_S: Final = 5.0  # after an error
TOGETHER: Final = 4  # shards that are closed at the same time
# The leases that are stored ahead in one commit. Fewer than this are stored when the shard closes.
STEP_ROWS: Final = 1000
QUIET_S: Final = 1.0  # how long the broker waits for a moment in which clients lose nothing
QUIET_RETRY_S: Final = 0.02
# While a shard is closed. Replicas and the meta service reply within milliseconds.
POLL_S: Final = 0.002
TRANSFER_S: Final = 2.0  # time for the meta service and its reply
KEEP_S: Final = 10.0  # before the next attempt with a slot that clients need here


class HandOvers:
    """Polls the meta service for planned changes of this broker's shards, and carries them out."""

    def __init__(
        self,
        session: BrokerSession,
        slots: Replicator,
        find: Callable[[int], Partition | None],
        clock: Clock,
    ) -> None:
        """`find` returns the partition of a slot that this broker serves."""
        self._session = session
        self._replicator = slots
        self._find_partition = find
        self._now_s = clock.monotonic_s
        self._kept_until_s: dict[int, float] = {}  # slots that clients need here
        self._delays = DelayedJobs(self._now_s)
        # The jobs of the cluster that need an operator, from the last reply of the meta service.
        self.stalled = ""
        self._runner: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to poll."""
        self._runner = asyncio.create_task(self._run())

    async def close(self) -> None:
        """Stop. A slot that is being handed over stays closed, because the broker stops too."""
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.wait([self._runner])
        self._session.plan_notices.is_awaited = False

    async def _run(self) -> None:
        while True:
            try:
                plan = await self._ask()
                planned, self.stalled = plan.slots, plan.stalled
                for first in range(0, len(planned), TOGETHER):
                    start_s = self._now_s()
                    await asyncio.gather(*map(self._hand_over, planned[first : first + TOGETHER]))
                    # A busy broker keeps half of the time for its clients.
                    await asyncio.sleep(self._now_s() - start_s)
                for reshape in plan.reshapes:
                    await self._reshape(reshape)
                pause_s = NEXT_S if planned or plan.reshapes else ASK_S
            except Mq9Error as failure:
                log.debug("no slots are handed over: %s", failure.text)
                pause_s = RETRY_S
            except Exception:  # The other slots do not depend on this one.
                log.exception("a slot could not be handed over")
                pause_s = RETRY_S
            await self._session.plan_notices.wait(aligned_delay_s(self._now_s(), pause_s))

    async def _ask(self) -> meta.HandOverReply:
        """Report the jobs and the slots that must stay here, and return the next plan."""
        now_s = self._now_s()
        self._kept_until_s = {
            slot: until_s for slot, until_s in self._kept_until_s.items() if now_s < until_s
        }
        session = self._session
        request = meta.HandOverRequest(
            node=session.node, incarnation=session.incarnation, kept=self._kept_until_s
        )
        request.is_full = session.node in self._replicator.space_levels
        request.jobs.extend((*self._delays.jobs(), *self._replicator.releases.jobs()))
        request.jobs.extend(
            job for leader in self._replicator.leaders.values() for job in leader.snapshots.jobs()
        )
        for partition in filter(None, map(self._find_partition, self._replicator.leaders)):
            request.kept.extend(partition.kept_slots())
        notices = session.plan_notices
        has_news = bool(request.jobs or request.kept or request.is_full)
        if not has_news and notices.has_no_plan(within_s=ASK_S):
            return meta.HandOverReply()
        try:
            plan = await session.client.plan_hand_overs(request)
        except Mq9Error:
            notices.is_awaited = False
            raise
        notices.is_awaited = not has_news and plan == meta.HandOverReply()
        return plan

    def _partitions_of(
        self, shards: Sequence[meta.HandOver | meta.ShardEnd]
    ) -> dict[Leader, Partition]:
        """Return the leader and partition of each shard; empty unless all are served as planned."""
        served = {}
        for each in shards:
            leader, partition = (
                self._replicator.leaders.get(each.slot),
                self._find_partition(each.slot),
            )
            if leader is None or partition is None or leader.epoch != each.epoch:
                return {}
            served[leader] = partition
        return served

    async def _reshape(self, planned: meta.Reshape, *, stores_ahead: bool = True) -> None:
        """Split or merge if that is harmless now, or overdue. Otherwise a later plan repeats it."""
        served = self._partitions_of(planned.shards)
        if not served:
            return
        kind = SPLIT if planned.cuts else MERGE
        jobs = {leader: new_job(leader.shard, kind) for leader in served}
        # Ask every partition, also after a refusal: it begins to prepare when it is asked.
        are_prepared = [
            self._is_prepared(leader, served[leader], job) for leader, job in jobs.items()
        ]
        if not all(are_prepared):
            return
        is_overdue = any(map(self._delays.is_overdue, jobs.values()))
        are_quiet = [
            self._is_quiet(served[leader], job, stays=True) for leader, job in jobs.items()
        ]
        is_quiet = all(are_quiet)
        if not is_quiet and not is_overdue:
            return
        if stores_ahead and await self._store_ahead(planned.shards):
            await self._reshape(planned, stores_ahead=False)
            return

        for leader, partition in served.items():
            self._stage(partition, jobs[leader], is_quiet=is_quiet)
        first_slot = min(leader.shard.start for leader in served)
        last_slot = max(leader.shard[-1] for leader in served)
        log.info(
            "slots %d-%d: changing from %d to %d shards",
            first_slot,
            last_slot,
            len(served),
            len(planned.cuts) + 1,
        )
        attempt = SplitOrMerge(self._replicator, list(served), planned.cuts, is_patient=is_overdue)
        await self._finish(attempt)

    async def _finish(self, attempt: SplitOrMerge) -> None:
        """Run the steps of a split or merge. Repeat its request until the meta service replies."""
        while not attempt.is_over:
            await asyncio.sleep(POLL_S)
            request = attempt.step()
            if request is None:
                continue
            try:
                reply = await self._session.client.admin(meta.AdminRequest(reshape=request))
                attempt.on_reply(reply.result.outcome)
            except Mq9Error as failure:
                log.warning("shards stay closed until the meta service replies: %s", failure.text)
                await asyncio.sleep(NEXT_S)

    def _is_prepared(self, leader: Leader, partition: Partition, job: meta.Job) -> bool:
        """Return whether all replicas are in sync, and all idempotency ids are in their slots.

        If not, record the job as delayed, with the reason.
        """
        if lagging := [node for node in leader.replicas if not _is_in_sync(leader, node)]:
            job.reason = f"{', '.join(lagging)} must be in sync"
        elif not partition.prepare_reshape():
            job.is_expected = partition.durable.is_writable
            job.reason = (
                "its leader sorts idempotency keys"
                if job.is_expected
                else "there is no room to sort idempotency keys"
            )
        else:
            return True
        self._delays.add(job)
        return False

    def _is_quiet(self, partition: Partition, job: meta.Job, *, stays: bool) -> bool:
        """Return whether no client would lose anything now. If not, record the job as delayed."""
        job.reason = partition.hand_over_obstacle(stays=stays)
        if job.reason:
            self._delays.add(job, by_clients=True)
        return not job.reason

    async def _store_ahead(self, shards: Sequence[meta.HandOver | meta.ShardEnd]) -> bool:
        """Store the rows of many leases while their shards are still served.

        Return whether this had to wait. The shards may then have changed, so check them again.
        """
        served, has_waited = self._partitions_of(shards), False
        for leader, partition in served.items():
            for _ in partition.stage_leases_ahead(STEP_ROWS):
                await _wait_for_commit(leader)
                has_waited = True
                if self._partitions_of(shards) != served:
                    return True
        return has_waited

    def _stage(self, partition: Partition, job: meta.Job, *, is_quiet: bool) -> None:
        """Stage what the next partition needs, just before the shard closes."""
        if not is_quiet and job.reason:
            log.warning(
                "the %s of slots %d-%d waits no longer, although %s",
                job.kind,
                job.slot,
                job.last_slot,
                job.reason,
            )
        self._delays.remove(job)
        partition.stage_hand_over()

    async def _hand_over(self, planned: meta.HandOver, *, stores_ahead: bool = True) -> None:
        """Let another broker lead a shard, if that is harmless now, or overdue.

        The meta service does not wait with a required change. Then it is better to store the
        deliveries as they are.
        """
        until_s = self._now_s() + (QUIET_S if stores_ahead else 0)
        while True:
            served = self._partitions_of([planned])
            if not served:
                return
            [(leader, partition)] = served.items()
            if not _is_in_sync(leader, planned.to) or partition.kept_slots():
                return
            job = new_job(leader.shard, HAND_OVER, planned.to)
            is_quiet = self._is_quiet(partition, job, stays=False)
            if is_quiet or self._now_s() >= until_s:
                break
            await asyncio.sleep(QUIET_RETRY_S)
        may_proceed = is_quiet or planned.is_required or self._delays.is_overdue(job)
        if not may_proceed:
            self._kept_until_s.update(dict.fromkeys(leader.shard, until_s + KEEP_S))
            return
        if stores_ahead and await self._store_ahead([planned]):
            await self._hand_over(planned, stores_ahead=False)
            return

        self._stage(partition, job, is_quiet=is_quiet)
        self._replicator.close_for_hand_over(leader)
        timeout_s = STORE_S if is_quiet else PATIENT_STORE_S
        try:
            if await self._store_last_changes(leader, planned.to, timeout_s):
                await self._transfer(leader, planned.to)
        finally:
            self._replicator.reopen(leader)

    async def _store_last_changes(self, leader: Leader, to: str, timeout_s: float) -> bool:
        """Wait until the next leader has all changes of the shard. Return whether it has them."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    await _wait_for_commit(leader)
                    # A reply can cause further changes.
                    if leader.is_ended or not leader.commit.staged_bytes:
                        break
                # After a very large entry, the replica may have to catch up.
                while not (leader.is_ended or _is_in_sync(leader, to)):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            return False
        return not leader.is_ended

    async def _transfer(self, leader: Leader, to: str) -> None:
        """Request the change of the leader, and wait until it is in the view of this broker."""
        change = meta.TransferPrimary(
            slot=leader.slot, epoch=leader.epoch, ver=leader.view.ver, to=to
        )
        try:
            async with asyncio.timeout(TRANSFER_S):
                reply = await self._session.client.admin(meta.AdminRequest(transfer=change))
                # Polling is enough, because the new view arrives within milliseconds.
                while reply.result.outcome == meta.OK and not leader.is_ended:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
        except Mq9Error, TimeoutError:
            return  # If the change has happened, this broker will learn of it.


async def _wait_for_commit(leader: Leader) -> None:
    """Wait until the staged changes of the shard are committed, or have failed."""
    stored = asyncio.Event()
    leader.commit.then(lambda _: stored.set())
    await stored.wait()


def _is_in_sync(leader: Leader, node: str) -> bool:
    """Return whether another broker has all data of the shard, and receives new data at once."""
    replica = leader.replicas.get(node)
    return replica is not None and replica.state is State.REPLICATE and node in leader.view.isr
