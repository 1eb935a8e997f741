"""Hands shards over, splits and merges them, when the meta service asks for it: without an error or a repeated message.

Requests for a shard wait from the moment when it is closed here until its leader has opened it. So this must be short, and this
broker closes only few shards at a time. It waits for a moment in which clients lose nothing, but not for ever (delays.py).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.membership.delays import Delays
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replica import State
from broker_node.cluster.replication.replicator import Replicator
from broker_node.cluster.replication.split_or_merge import PATIENT_STORE_S, STORE_S, SplitOrMerge
from broker_node.partitions.partition import Partition
from mq9.clock import Clock
from mq9.errors import Mq9Error
from mq9.meta.jobs import HAND_OVER, MERGE, SPLIT, new_job
from mq9.v1 import meta_pb2 as meta

log = logging.getLogger("mq9.cluster")

ASK_S: Final = 1.0  # between two questions while there is nothing to do
# before the next question after some hand-overs: the plan is made a few times a second
NEXT_S: Final = 0.1
RETRY_S: Final = 5.0  # after an error: an older meta service does not know the question
TOGETHER: Final = 4  # slots that are closed at the same time
# of leases, that are stored ahead in one commit. Fewer ones are stored when the shard closes
STEP_ROWS: Final = 1000
QUIET_S: Final = 1.0  # how long the broker waits for a moment in which clients lose nothing
QUIET_RETRY_S: Final = 0.02
# while a shard is closed: replicas and the meta service reply within milliseconds
POLL_S: Final = 0.002
TRANSFER_S: Final = 2.0  # time for the meta service and its reply
KEEP_S: Final = 10.0  # before the next attempt with a slot that clients need here


class HandOvers:
    """Asks the meta service for work, and does it."""

    def __init__(
        self,
        session: BrokerSession,
        slots: Replicator,
        find: Callable[[int], Partition | None],
        clock: Clock,
    ) -> None:
        """`find` returns the partition of a slot that this broker serves."""
        self._session = session
        self._slots = slots
        self._find = find
        self._now_s = clock.monotonic_s
        self._kept_until_s: dict[int, float] = {}  # slots that clients need here
        self._delays = Delays(self._now_s)
        # the jobs of the cluster that need an operator, by the last reply of the meta service
        self.stalled = ""
        self._runner: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to ask."""
        self._runner = asyncio.create_task(self._run())

    async def close(self) -> None:
        """Stop. A slot that is being handed over stays closed, because the broker stops too."""
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.wait([self._runner])

    async def _run(self) -> None:
        while True:
            try:
                plan = await self._ask()
                planned, self.stalled = plan.slots, plan.stalled
                for first in range(0, len(planned), TOGETHER):
                    start_s = self._now_s()
                    await asyncio.gather(*map(self._hand_over, planned[first : first + TOGETHER]))
                    # a busy broker gets half of the time for its clients
                    await asyncio.sleep(self._now_s() - start_s)
                for reshape in plan.reshapes:
                    await self._reshape(reshape)
                pause_s = NEXT_S if planned or plan.reshapes else ASK_S
            except Mq9Error as failure:
                log.debug("no slots are handed over: %s", failure.text)
                pause_s = RETRY_S
            except Exception:  # the other slots do not depend on this one
                log.exception("a slot could not be handed over")
                pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    async def _ask(self) -> meta.HandOverReply:
        now_s = self._now_s()
        self._kept_until_s = {
            slot: until_s for slot, until_s in self._kept_until_s.items() if now_s < until_s
        }
        session = self._session
        request = meta.HandOverRequest(
            node=session.node, incarnation=session.incarnation, kept=self._kept_until_s
        )
        request.is_full = session.node in self._slots.rooms
        request.jobs.extend((*self._delays.jobs(), *self._slots.releases.jobs()))
        request.jobs.extend(
            job for leader in self._slots.leaders.values() for job in leader.snapshots.jobs()
        )
        for partition in filter(None, map(self._find, self._slots.leaders)):
            request.kept.extend(partition.kept_slots())
        return await session.client.plan_hand_overs(request)

    def _served(self, shards: Sequence[meta.HandOver | meta.ShardEnd]) -> dict[Leader, Partition]:
        """Empty unless this broker serves all of them, in these epochs."""
        served = {}
        for each in shards:
            leader, partition = self._slots.leaders.get(each.slot), self._find(each.slot)
            if leader is None or partition is None or leader.epoch != each.epoch:
                return {}
            served[leader] = partition
        return served

    async def _reshape(self, planned: meta.Reshape, *, stores_ahead: bool = True) -> None:
        """Split or merge, if that is harmless now, or overdue. Otherwise the next plan contains it again."""
        served = self._served(planned.shards)
        jobs = {
            leader: new_job(leader.shard, SPLIT if planned.cuts else MERGE) for leader in served
        }
        # Lists, because a partition begins to prepare when it is asked.
        if not served or False in [
            self._is_prepared(leader, served[leader], job) for leader, job in jobs.items()
        ]:
            return
        is_overdue = any(map(self._delays.is_overdue, jobs.values()))
        are_quiet = [
            self._is_quiet(served[leader], job, stays=True) for leader, job in jobs.items()
        ]
        if not (all(are_quiet) or is_overdue):
            return
        if stores_ahead and await self._store_ahead(planned.shards):
            await self._reshape(planned, stores_ahead=False)
            return
        for leader, partition in served.items():
            self._stage(partition, jobs[leader], is_quiet=all(are_quiet))
        first, last = (
            min(leader.shard.start for leader in served),
            max(leader.shard[-1] for leader in served),
        )
        log.info(
            "slots %d-%d: changing from %d to %d shards",
            first,
            last,
            len(served),
            len(planned.cuts) + 1,
        )
        await self._finish(
            SplitOrMerge(self._slots, list(served), planned.cuts, is_patient=is_overdue)
        )

    async def _finish(self, attempt: SplitOrMerge) -> None:
        """Run the steps of a split or a merge, and repeat its request until the meta service replies."""
        while not attempt.is_over:
            await asyncio.sleep(POLL_S)
            if (request := attempt.step()) is not None:
                try:
                    attempt.on_reply(
                        (
                            await self._session.client.admin(meta.AdminRequest(reshape=request))
                        ).result.outcome
                    )
                except Mq9Error as failure:
                    log.warning(
                        "shards stay closed until the meta service replies: %s", failure.text
                    )
                    await asyncio.sleep(NEXT_S)

    def _is_prepared(self, leader: Leader, partition: Partition, job: meta.Job) -> bool:
        """Whether all replicas are in sync, and all idempotency ids are in their slots."""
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
        """Whether no client would lose anything now."""
        job.reason = partition.hand_over_obstacle(stays=stays)
        if job.reason:
            self._delays.add(job, by_clients=True)
        return not job.reason

    async def _store_ahead(self, shards: Sequence[meta.HandOver | meta.ShardEnd]) -> bool:
        """Store the rows of many leases while their shards are served. Returns whether the shards may have changed meanwhile."""
        served, has_waited = self._served(shards), False
        for leader, partition in served.items():
            for _ in partition.stage_leases_ahead(STEP_ROWS):
                await _commit(leader)
                has_waited = True
                if self._served(shards) != served:
                    return True
        return has_waited

    def _stage(self, partition: Partition, job: meta.Job, *, is_quiet: bool) -> None:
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

        The meta service does not wait with a required change. Then it is better to store the deliveries as they are.
        """
        until_s = self._now_s() + (QUIET_S if stores_ahead else 0)
        while True:
            if not (served := self._served([planned])):
                return
            [(leader, partition)] = served.items()
            if not _is_in_sync(leader, planned.to) or partition.kept_slots():
                return
            job = new_job(leader.shard, HAND_OVER, planned.to)
            if (
                is_quiet := self._is_quiet(partition, job, stays=False)
            ) or self._now_s() >= until_s:
                break
            await asyncio.sleep(QUIET_RETRY_S)
        if not (is_quiet or planned.is_required or self._delays.is_overdue(job)):
            self._kept_until_s.update(dict.fromkeys(leader.shard, until_s + KEEP_S))
            return
        if stores_ahead and await self._store_ahead([planned]):
            await self._hand_over(planned, stores_ahead=False)
            return
        self._stage(partition, job, is_quiet=is_quiet)
        self._slots.close_for_hand_over(leader)
        try:
            if await self._store_last_changes(
                leader, planned.to, STORE_S if is_quiet else PATIENT_STORE_S
            ):
                await self._transfer(leader, planned.to)
        finally:
            self._slots.reopen(leader)

    async def _store_last_changes(self, leader: Leader, to: str, timeout_s: float) -> bool:
        """Wait until the next leader has everything that clients have caused here. Returns whether that is the case."""
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    await _commit(leader)
                    # a reply can cause further changes
                    if leader.is_ended or not leader.commit.staged_bytes:
                        break
                while not (leader.is_ended or _is_in_sync(leader, to)):  # noqa: ASYNC110  # after a very large entry
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            return False
        return not leader.is_ended

    async def _transfer(self, leader: Leader, to: str) -> None:
        """Request the change, and wait until this broker knows it."""
        change = meta.TransferPrimary(
            slot=leader.slot, epoch=leader.epoch, ver=leader.view.ver, to=to
        )
        try:
            async with asyncio.timeout(TRANSFER_S):
                reply = await self._session.client.admin(meta.AdminRequest(transfer=change))
                while reply.result.outcome == meta.OK and not leader.is_ended:  # noqa: ASYNC110  # the view arrives within milliseconds
                    await asyncio.sleep(POLL_S)
        except (Mq9Error, TimeoutError):
            return  # if the change has happened, this broker will learn of it


async def _commit(leader: Leader) -> None:
    """Wait until the staged changes of the shard are committed, or have failed."""
    stored = asyncio.Event()
    leader.commit.then(lambda _: stored.set())
    await stored.wait()


def _is_in_sync(leader: Leader, node: str) -> bool:
    """Whether another broker has all data of the slot, and receives new data at once."""
    replica = leader.replicas.get(node)
    return replica is not None and replica.state is State.REPLICATE and node in leader.view.isr
