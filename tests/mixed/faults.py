"""The faults of processes, links and disks, one function each.

A fault begins when the cluster is in sync. When it returns, all processes run and all links work.
"""

import asyncio
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Final

from tests.cluster.load import pause
from tests.cluster.namespaces import Network
from tests.cluster.processes import DEFAULT_TIMES
from tests.mixed.cluster import BROKERS, METAS, PEER, MixedCluster
from tests.mixed.corruption import (
    CORRUPTIONS,
    Corruption,
    choose_files,
    copy_directory,
    move_directory,
)
from tests.mixed.history import History
from tests.mixed.load import Load

AFTER_SESSION_S: Final = 1.5 * DEFAULT_TIMES["session_s"]
# shorter than a lease, longer than a session, and much longer
DURATIONS_S: Final = (2, AFTER_SESSION_S, 2 * AFTER_SESSION_S)
BETWEEN_BREAKS_S: Final = 8
KILOBITS_PER_S: Final = (64, 256, 1024)


@dataclass(frozen=True)
class FaultTarget:
    """The cluster and the load that a fault acts on. `rng` makes all choices of the fault."""

    cluster: MixedCluster
    load: Load
    history: History
    rng: Random

    def say(self, text: str) -> None:
        self.history.say(f"  {text}")

    def broker(self) -> str:
        return self.rng.choice(self.cluster.members)

    async def register_leader(self) -> str:
        return await self.cluster.leader_of(self.load.register.mailbox)


Fault = Callable[[FaultTarget], Awaitable[None]]


# --- Processes --------------------------------------------------------------------------------------------------------------


async def crash(
    scene: FaultTarget, names: Sequence[str], down_s: float, *, wipe: bool = False
) -> None:
    scene.say(f"kill {' '.join(names)} for {down_s} s{', with an empty disk' if wipe else ''}")
    await scene.cluster.end(*names)
    for name in names if wipe else ():
        shutil.rmtree(scene.cluster.data(name))
        scene.cluster.corrupt.discard(name)
    await pause(down_s)
    await scene.cluster.launch(*names)


async def _freeze(scene: FaultTarget, names: Sequence[str], seconds: float) -> None:
    scene.say(f"pause {' '.join(names)} for {seconds} s")
    for name in names:
        scene.cluster.pause(name)
    await pause(seconds)
    for name in names:
        scene.cluster.resume(name)


async def return_in_any_order(scene: FaultTarget, names: Sequence[str]) -> None:
    """Some processes return much later than the others."""
    delays = {name: scene.rng.choice((0, 0, 1, 3, AFTER_SESSION_S + 2)) for name in names}
    if delays:
        scene.say(
            "return after " + ", ".join(f"{name} {delay_s} s" for name, delay_s in delays.items())
        )

    async def launch(name: str) -> None:
        await pause(delays[name])
        await scene.cluster.launch(name)

    await asyncio.gather(*map(launch, names))


async def kill_broker(scene: FaultTarget) -> None:
    await crash(scene, [scene.broker()], AFTER_SESSION_S)


async def kill_kv_leader(scene: FaultTarget) -> None:
    """It returns before its session ends."""
    await crash(scene, [await scene.register_leader()], 0)


async def kill_meta(scene: FaultTarget) -> None:
    await crash(scene, [await scene.cluster.meta_leader()], 4)


async def kill_peer(scene: FaultTarget) -> None:
    await crash(scene, [PEER], 3)


async def kill_all(scene: FaultTarget) -> None:
    names = scene.cluster.everything
    await scene.cluster.end(*names)
    await return_in_any_order(scene, names)


async def kill_two(scene: FaultTarget) -> None:
    """The second broker fails while the slots of the first one move."""
    first, second = scene.rng.sample(scene.cluster.members, 2)
    scene.say(f"kill {first}, then {second}")
    await scene.cluster.end(first)
    await pause(scene.rng.uniform(0.5, 3))
    await scene.cluster.end(second)
    await scene.cluster.launch(first)
    await pause(2)
    await scene.cluster.launch(second)


async def pause_then_kill(scene: FaultTarget) -> None:
    """A leader has entries that its followers have not stored, and returns with them after the others."""
    last = scene.broker()
    others = [name for name in scene.cluster.members if name != last]
    scene.say(f"pause all brokers but {last}, and kill all")
    for name in others:
        scene.cluster.pause(name)
    await pause(1)
    await scene.cluster.end(last, *others)
    await scene.cluster.launch(*others)
    await pause(AFTER_SESSION_S)
    await scene.cluster.launch(last)


async def pause_broker(scene: FaultTarget) -> None:
    await _freeze(scene, [scene.broker()], scene.rng.choice((2, 3, 5)))


async def pause_kv_leader(scene: FaultTarget) -> None:
    await _freeze(scene, [await scene.register_leader()], 2 * AFTER_SESSION_S)


async def pause_meta(scene: FaultTarget) -> None:
    await _freeze(scene, [await scene.cluster.meta_leader()], AFTER_SESSION_S)


async def pause_all(scene: FaultTarget) -> None:
    await _freeze(scene, scene.cluster.everything, AFTER_SESSION_S)


async def restart(scene: FaultTarget) -> None:
    name = scene.broker()
    scene.say(f"stop and start {name}")
    await scene.cluster.end(name, number=signal.SIGTERM)
    await scene.cluster.launch(name)


async def empty_disk(scene: FaultTarget) -> None:
    await crash(scene, [scene.broker()], 1, wipe=True)


async def empty_meta_disk(scene: FaultTarget) -> None:
    await crash(scene, [await scene.cluster.meta_leader()], 1, wipe=True)


# --- Links ------------------------------------------------------------------------------------------------------------------


def _network(scene: FaultTarget) -> Network:
    assert scene.cluster.network is not None
    return scene.cluster.network


async def _block(
    scene: FaultTarget,
    senders: Iterable[str],
    receivers: Iterable[str],
    *,
    both_ways: bool = True,
    seconds: float = 0,
) -> None:
    """The clients still reach all brokers."""
    one, other, seconds = list(senders), list(receivers), seconds or scene.rng.choice(DURATIONS_S)
    scene.say(
        f"no packets from {' '.join(one)} to {' '.join(other)}{' and back' if both_ways else ''} for {seconds} s"
    )
    pairs = [*product(one, other), *(product(other, one) if both_ways else ())]
    for pair in pairs:
        await asyncio.to_thread(_network(scene).block, *pair)
    await pause(seconds)
    for pair in pairs:
        await asyncio.to_thread(_network(scene).unblock, *pair)


def _others(*names: str) -> list[str]:
    return [name for name in (*METAS, *BROKERS) if name not in names]


async def unplug(scene: FaultTarget) -> None:
    """A broker or the leader of the meta service loses all packets, also those of clients."""
    name = scene.rng.choice(
        [scene.broker(), await scene.register_leader(), await scene.cluster.meta_leader()]
    )
    seconds = scene.rng.choice(DURATIONS_S)
    scene.say(f"unplug {name} for {seconds} s")
    _network(scene).isolate(name)
    await pause(seconds)
    _network(scene).rejoin(name)


async def partition(scene: FaultTarget) -> None:
    """The smaller part has a leader of slots, and sometimes that of the meta service."""
    part = [await scene.register_leader(), await scene.cluster.meta_leader()][
        : scene.rng.randint(1, 2)
    ]
    await _block(scene, part, _others(*part))


async def cut_from_meta(scene: FaultTarget) -> None:
    await _block(scene, [scene.broker()], METAS)


async def cut_two_brokers(scene: FaultTarget) -> None:
    first, second = scene.rng.sample(scene.cluster.members, 2)
    await _block(scene, [first], [second])


async def cut_one_way(scene: FaultTarget) -> None:
    """A leader can only send, or only receive."""
    name = scene.rng.choice([await scene.register_leader(), await scene.cluster.meta_leader()])
    senders, receivers = scene.rng.sample([[name], _others(name)], 2)
    await _block(scene, senders, receivers, both_ways=False)


async def slow_one_way(scene: FaultTarget) -> None:
    """A leader sends, or receives, less than the workloads need."""
    name = scene.rng.choice([await scene.register_leader(), await scene.cluster.meta_leader()])
    senders, receivers = scene.rng.sample([[name], _others(name)], 2)
    rate, seconds = scene.rng.choice(KILOBITS_PER_S), 2 * scene.rng.choice(DURATIONS_S)
    scene.say(f"{rate} kbit/s from {' '.join(senders)} to {' '.join(receivers)} for {seconds} s")
    for sender in senders:
        await asyncio.to_thread(_network(scene).slow_down, sender, receivers, rate)
    await pause(seconds)
    for sender in senders:
        await asyncio.to_thread(_network(scene).speed_up, sender)


async def copy_while_links_break(scene: FaultTarget) -> None:
    """A broker gets an empty disk. Its links to the other brokers fail in one direction, again and again until it is in sync."""
    name = scene.broker()
    senders, receivers = scene.rng.sample([[name], [each for each in BROKERS if each != name]], 2)
    await crash(scene, [name], 0, wipe=True)
    copying = asyncio.ensure_future(scene.cluster.in_sync())
    while not copying.done():
        await _block(
            scene, senders, receivers, both_ways=False, seconds=scene.rng.choice(DURATIONS_S[:2])
        )
        await asyncio.wait([copying], timeout=BETWEEN_BREAKS_S)
    await copying


async def cut_peer(scene: FaultTarget) -> None:
    """Batches arrive in one of the clusters, but their receipts do not."""
    senders, receivers = scene.rng.sample([[PEER], list(BROKERS)], 2)
    await _block(scene, senders, receivers, both_ways=False)


# --- Disks ------------------------------------------------------------------------------------------------------------------


async def _snapshot(scene: FaultTarget, name: str) -> Path:
    """A copy of the directory of a running process, of one moment like the snapshot of a volume."""
    copy = scene.cluster.directory / f"{name}.old"
    scene.cluster.pause(name)
    await asyncio.to_thread(copy_directory, scene.cluster.data(name), copy)
    scene.cluster.resume(name)
    return copy


def _go_back(directory: Path, copy: Path) -> None:
    move_directory(copy, directory)


async def corrupt_disk(
    corruption: Corruption | None, scene: FaultTarget, *, is_crash_of_all: bool
) -> None:
    """Corrupt the files of one broker or meta node. Without `corruption`, it returns with an old copy of its directory."""
    cluster, rng = scene.cluster, scene.rng
    name = rng.choice(
        [
            scene.broker(),
            scene.broker(),
            scene.broker(),
            await cluster.meta_leader(),
            rng.choice(METAS),
        ]
    )
    directory, copy = cluster.data(name), await _snapshot(scene, name)
    await pause(rng.uniform(1, 4))
    names = cluster.everything if is_crash_of_all else [name]
    number = signal.SIGKILL if is_crash_of_all or rng.random() < 0.7 else signal.SIGTERM
    scene.say(f"{signal.Signals(number).name} for {' '.join(names)}")
    await cluster.end(*names, number=number)
    cluster.corrupt.add(name)
    if corruption is None:
        scene.say(f"{name} gets an old copy of its directory")
        _go_back(directory, copy)
    else:
        for path in choose_files(directory, rng):
            # The content of a file must not change the later choices of the fault.
            scene.say(
                f"{name}/{path.name}: {await asyncio.to_thread(corruption, path, copy / path.name, Random(rng.random()))}"
            )
        shutil.rmtree(copy)
    await return_in_any_order(scene, names)


async def roll_back(scene: FaultTarget) -> None:
    """No cluster survives this: all its disks return to an earlier state. The checkers must report the loss."""
    names = scene.cluster.everything
    await scene.cluster.end(*names)
    copies = {name: scene.cluster.directory / f"{name}.old" for name in names}
    for name, copy in copies.items():
        copy_directory(scene.cluster.data(name), copy)
    await scene.cluster.launch(*names)
    for _ in range(3):
        await scene.load.progress()
    await scene.cluster.end(*names)
    for name, copy in copies.items():
        _go_back(scene.cluster.data(name), copy)
    await scene.cluster.launch(*names)


def named(*faults: Fault) -> dict[str, Fault]:
    return {fault.__name__.replace("_", "-"): fault for fault in faults}


PROCESS_FAULTS: Final = named(
    kill_broker,
    kill_kv_leader,
    kill_meta,
    kill_peer,
    kill_all,
    kill_two,
    pause_then_kill,
    pause_broker,
    pause_kv_leader,
    pause_meta,
    pause_all,
    restart,
    empty_disk,
    empty_meta_disk,
)
NETWORK_FAULTS: Final = named(
    unplug,
    partition,
    cut_from_meta,
    cut_two_brokers,
    cut_one_way,
    slow_one_way,
    copy_while_links_break,
    cut_peer,
)
DISK_FAULTS: Final[dict[str, Fault]] = {
    f"{name}{suffix}": partial(corrupt_disk, corruption, is_crash_of_all=bool(suffix))
    for name, corruption in (
        {each.__name__.replace("_", "-"): each for each in CORRUPTIONS} | {"old-copy": None}
    ).items()
    for suffix in ("", "-and-crash")
}
