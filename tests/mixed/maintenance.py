"""What an operator does to a cluster under load: add and remove a broker, also during a fault, and restore backups."""

import asyncio
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import aclosing, suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final

from broker_node.cli.clusters.cluster_session import change_cluster
from meta_service.api.jobs import HAND_OVER
from meta_service.api.shards import shard_of
from meta_service.jobs import UPDATE_S
from mq9.errors import Mq9Error
from tests.cluster.load import pause
from tests.mixed.cluster import BROKERS, METAS, MixedCluster, Stuck, wait_until
from tests.mixed.faults import (
    DISK_FAULTS,
    NETWORK_FAULTS,
    PROCESS_FAULTS,
    FaultTarget,
    crash,
    return_in_any_order,
)
from tests.mixed.history import PATIENCE_S, now
from tests.support.server import environment

MQ9: Final = (sys.executable, "-m", "mq9.cli")
SPLIT_S: Final = 45.0
REST_S: Final = 3 * UPDATE_S  # without a job, because the list can be empty between two steps

# --- Brokers ----------------------------------------------------------------------------------------------------------------


async def _change(cluster: MixedCluster, **operation: Any) -> None:
    async def is_accepted() -> bool:
        try:
            async with cluster.client() as client:
                await change_cluster(client, **operation)
        except Mq9Error:  # a request whose reply was lost may have removed the broker
            return "forget" in operation and not await _is_known(
                cluster, operation["forget"]["node"]
            )
        return True

    await wait_until(str(operation), is_accepted)


async def _is_known(cluster: MixedCluster, name: str) -> bool:
    return any(broker.id == name for broker in (await cluster.patient_view()).brokers)


async def _holds_slots(cluster: MixedCluster, name: str) -> bool:
    return any(
        name in (*slot.replicas, *slot.adding) for slot in (await cluster.patient_view()).slots
    )


async def _join(scene: FaultTarget, name: str) -> None:
    scene.say(f"{name} joins")
    await scene.cluster.launch(name)


async def _drain(scene: FaultTarget, name: str) -> None:
    scene.say(f"{name} is drained")
    await _change(scene.cluster, drain={"node": name})


async def _remove(scene: FaultTarget, name: str) -> None:
    cluster = scene.cluster

    async def is_drained() -> bool:
        await cluster.restart_ended()
        return not await _holds_slots(cluster, name)

    await wait_until(f"{name} has handed its slots over", is_drained)
    await cluster.end(name, number=signal.SIGTERM)
    cluster.members.remove(name)
    await _change(cluster, forget={"node": name})
    shutil.rmtree(cluster.data(name))
    cluster.corrupt.discard(name)


async def join_or_drain(scene: FaultTarget, other_fault: str = "") -> None:
    """The spare broker joins. If it is a member, any broker is drained and removed. A join continues during the next faults."""
    cluster, rng = scene.cluster, scene.rng
    spare = next((name for name in BROKERS if name not in cluster.members), None)
    name, lead_s = spare or scene.broker(), rng.uniform(-2, 4)

    async def change() -> None:
        await pause(max(0, lead_s) if other_fault else 0)
        await (_join if spare else _drain)(scene, name)

    async def disturb() -> None:
        await pause(max(0, -lead_s))
        scene.say(f"meanwhile: {other_fault}")
        await (PROCESS_FAULTS | NETWORK_FAULTS | DISK_FAULTS)[other_fault](
            replace(scene, rng=Random(rng.random()))
        )

    await asyncio.gather(change(), *([disturb()] if other_fault else []))
    if spare:
        cluster.members.append(spare)
    else:
        await _remove(scene, name)


async def join_or_drain_in_fault(scene: FaultTarget) -> None:
    """The change begins shortly before another fault, or while that one lasts."""
    links = list(NETWORK_FAULTS) if scene.cluster.network is not None else []
    await join_or_drain(scene, scene.rng.choice([*PROCESS_FAULTS, *links, *DISK_FAULTS]))


async def crash_at_split(scene: FaultTarget) -> None:
    """A broker joins. Others are killed at the moment in which the meta service splits a shard for it."""
    cluster = scene.cluster
    if len(cluster.members) == len(BROKERS):
        await join_or_drain(scene)
    victims = scene.rng.sample(cluster.members, scene.rng.randint(1, len(cluster.members)))
    view = await cluster.patient_view()
    sizes = {slot.slot: len(shard_of(slot)) for slot in view.slots}

    async def kill() -> None:
        with suppress(TimeoutError):  # the shards of an earlier join can still fit
            async with (
                asyncio.timeout(SPLIT_S),
                cluster.client() as client,
                aclosing(client.watch()) as deltas,
            ):
                async for delta in deltas:
                    if any(len(shard_of(slot)) < sizes[slot.slot] for slot in delta.slots):
                        scene.say("a shard is split")
                        break
        await crash(scene, victims, 1)

    await asyncio.gather(join_or_drain(scene), kill())


async def finish_jobs(cluster: MixedCluster) -> None:
    """Wait until each job has ended. Raises Stuck.

    A broker that has restarted often gets shards only after ten minutes. So the operator requests the last hand-overs.
    """
    jobs, busy_s = [], now()

    async def is_at_rest() -> bool:
        nonlocal jobs, busy_s
        await cluster.restart_ended()
        if jobs := await cluster.jobs():
            busy_s = now()
            if all(job.kind == HAND_OVER for job in jobs):
                await _change(cluster, balance={})
        return now() > busy_s + REST_S

    try:
        await wait_until("all jobs end", is_at_rest)
    except Stuck as failure:
        raise Stuck(f"{failure}: {'; '.join(' '.join(str(job).split()) for job in jobs)}") from None


# --- Backups ----------------------------------------------------------------------------------------------------------------


async def _mq9(scene: FaultTarget, *arguments: str | Path) -> str:
    """Run the command line. Returns its error; nothing after a success."""
    env = environment(
        {"meta": ",".join(scene.cluster.metas.addresses), "cluster_token": scene.cluster.token}
    )
    done = await asyncio.to_thread(
        subprocess.run,
        [*MQ9, *arguments],
        env=env,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    if not done.returncode:
        return ""
    scene.say(error := f"mq9 has ended with {done.returncode}: {done.stderr.strip()}")
    return error


async def _back_up(scene: FaultTarget, backup: Path) -> float:
    """As docs/run/operate.md describes it for several machines. Returns when the successful attempt began."""
    cluster, begins_s = scene.cluster, []
    commands = [
        shlex.join([*MQ9, "backup", str(cluster.data(name)), str(_part(backup, name))])
        for name in cluster.everything
    ]

    async def has_succeeded() -> bool:  # on a busy machine, the brokers may fail to pause together
        shutil.rmtree(backup, ignore_errors=True)
        begins_s.append(now())
        error = await _mq9(scene, "cluster", "backup", *commands)
        if "DATA_DAMAGED" in error:
            await _replace_corrupt_disks(scene)
        return not error

    await wait_until("a backup", has_succeeded)
    return begins_s[-1]


async def _replace_corrupt_disks(scene: FaultTarget) -> None:
    """A backup reads all rows, so it can find corruption that no request has met."""
    if not scene.cluster.corrupt:
        raise Stuck("a backup has found damage that no fault has caused")
    for name in sorted(scene.cluster.corrupt):
        await crash(scene, [name], 0, wipe=True)
        await scene.cluster.in_sync()


def _part(backup: Path, name: str) -> Path:
    return backup / ("meta" if name in METAS else name)


async def restore(scene: FaultTarget) -> None:
    """Back the cluster up under load, and return to this backup some seconds later. The peer keeps its data.

    Everything that was confirmed before the backup began must be there, and each stored message must have its consequences once.
    """
    cluster, backup = scene.cluster, scene.cluster.directory / "backup"
    await scene.load.inspect()
    since_s = await _back_up(scene, backup)
    scene.say(f"the backup has taken {now() - since_s:.1f} s")
    await scene.load.progress()
    await scene.load.context.clients.close()
    names = cluster.everything
    await cluster.end(*names)
    for name in names:
        shutil.rmtree(cluster.data(name))
    if any(
        await asyncio.gather(
            *(_mq9(scene, "restore", _part(backup, name), cluster.data(name)) for name in names)
        )
    ):
        raise Stuck("the backup cannot be restored")
    cluster.corrupt.clear()
    shutil.rmtree(backup)
    await cluster.launch(*names)
    await cluster.in_sync()
    await scene.load.continue_after_restore(since_s)


# --- The meta service loses its data ----------------------------------------------------------------------------------------


async def _back_up_meta(scene: FaultTarget, backup: Path) -> None:
    async def has_succeeded() -> bool:
        shutil.rmtree(backup, ignore_errors=True)
        error = await _mq9(
            scene, "backup", scene.cluster.data(await scene.cluster.meta_leader()), backup
        )
        if "DATA_DAMAGED" in error:
            await _replace_corrupt_disks(scene)
        return not error

    await wait_until("a backup of the meta service", has_succeeded)


async def _lose_meta(scene: FaultTarget) -> list[str]:
    """All meta nodes lose their disks, and none, one or all of the brokers crash with them. Returns these brokers."""
    cluster = scene.cluster
    brokers = scene.rng.choice([[], [scene.broker()], list(cluster.members)])
    scene.say(f"kill {' '.join([*METAS, *brokers])}; the meta nodes lose their disks")
    await cluster.end(*METAS, *brokers)
    for name in METAS:
        shutil.rmtree(cluster.data(name))
    cluster.corrupt.difference_update(METAS)
    return brokers


async def restore_meta(scene: FaultTarget) -> None:
    """Only the meta service returns to a backup, from before a join or a drain. Half of the backups serve again, much later."""
    cluster, backup = scene.cluster, scene.cluster.directory / "meta-backup"
    if not backup.exists():
        await _back_up_meta(scene, backup)
    await join_or_drain(scene)
    await pause(scene.rng.uniform(0, 15))
    brokers = await _lose_meta(scene)
    if any(
        await asyncio.gather(
            *(_mq9(scene, "restore", backup, cluster.data(name)) for name in METAS)
        )
    ):
        raise Stuck("the backup of the meta service cannot be restored")
    if scene.rng.random() < 0.5:
        shutil.rmtree(backup)
    await return_in_any_order(scene, [*METAS, *brokers])


async def rebuild_meta(scene: FaultTarget) -> None:
    """The meta service has no backup, and gets its state from the brokers."""
    brokers = await _lose_meta(scene)
    await scene.cluster.launch(*METAS)

    async def has_succeeded() -> bool:
        return not await _mq9(scene, "cluster", "rebuild", "--timeout", "60")

    await wait_until("the rebuild", has_succeeded)
    await return_in_any_order(scene, brokers)
