"""A whole run: the order of its faults, its rounds, and the last check of all data."""

import asyncio
import os
import shutil
import traceback
from collections.abc import Container, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import chain, count, cycle, islice
from pathlib import Path
from random import Random
from typing import Final, TextIO

from tests.cluster.namespaces import Network, unavailable
from tests.mixed.clients import Clients
from tests.mixed.cluster import BROKERS, HOSTS, PEER, MixedCluster, Stuck
from tests.mixed.disks import Disks
from tests.mixed.faults import (
    DISK_FAULTS,
    NETWORK_FAULTS,
    PROCESS_FAULTS,
    FaultTarget,
    named,
    roll_back,
)
from tests.mixed.full_disks import FULL_DISK_FAULTS
from tests.mixed.history import History, now
from tests.mixed.load import Load
from tests.mixed.maintenance import (
    crash_at_split,
    finish_jobs,
    join_or_drain,
    join_or_drain_in_fault,
    rebuild_meta,
    restore,
    restore_meta,
)
from tests.mixed.workloads.base import Context
from tests.support.process import running_processes

MAINTENANCE: Final = named(
    join_or_drain, join_or_drain_in_fault, crash_at_split, restore, restore_meta, rebuild_meta
)
FAULTS: Final = PROCESS_FAULTS | NETWORK_FAULTS | DISK_FAULTS | FULL_DISK_FAULTS | MAINTENANCE
SABOTAGE: Final = "sabotage"  # the name of a fault that must cause violations
# these have many forms, so they occur more often
EXTRA: Final = ("join-or-drain-in-fault", "restore-meta", "fill-disks") * 2
ROUND_FAULTS: Final = 10


@dataclass(frozen=True)
class Options:
    """The run ends after `seconds`, but not before each of `faults` has happened. Without `faults`, all occur in random order."""

    seconds: float
    seed: int
    faults: Sequence[str] = ()
    load: float = 1.0


def plan(options: Options, skipped: Container[str]) -> Iterator[str]:
    """The names of the faults, until the time is over."""
    names = [name for name in options.faults or (*FAULTS, *EXTRA) if name not in skipped]
    rng, end_s = Random(options.seed), now() + options.seconds
    order = (
        cycle(names)
        if options.faults
        else chain.from_iterable(rng.sample(names, len(names)) for _ in count())
    )
    for number, name in enumerate(order):
        if now() >= end_s and number >= (len(names) if options.faults else 1):
            return
        yield name


class Run:
    def __init__(self, options: Options, cluster: MixedCluster, history: History) -> None:
        self._options = options
        self._cluster = cluster
        self._history = history
        self._clients = Clients(cluster, history)
        self._rounds: list[Load] = []

    async def perform(self) -> None:
        try:
            await self._cluster.launch(PEER, *self._cluster.everything)
            await self._cluster.in_sync()
            skipped = [
                *(() if self._cluster.network else NETWORK_FAULTS),
                *(() if self._cluster.disks else FULL_DISK_FAULTS),
            ]
            faults = plan(self._options, skipped)
            for first in faults:
                await self._round(chain([first], islice(faults, ROUND_FAULTS - 1)))
            await self._check_earlier_rounds()
        except Stuck as failure:
            self._history.failed("cluster", "the run cannot continue", failure)
        self._cluster.check_logs()

    async def _round(self, faults: Iterator[str]) -> None:
        number = len(self._rounds)
        unaware, is_sabotaged = (
            Clients(self._cluster, self._history),
            SABOTAGE in self._options.faults,
        )
        load = Load(
            Context(
                number,
                self._cluster,
                self._clients,
                unaware,
                self._history,
                is_sabotaged,
                self._options.load,
            )
        )
        self._rounds.append(load)
        await load.begin()
        for fault in faults:
            await self._fault(fault, load)
        begin_s = now()
        await finish_jobs(self._cluster)
        self._history.say(f"all jobs have ended after {now() - begin_s:.0f} s")
        await load.end()
        self._cluster.check_logs()
        moves = self._history.operations["connection move"]
        self._history.say(
            f"round {number} is checked; {moves} moves of connections; {self._history.summary()}"
        )

    async def _fault(self, name: str, load: Load) -> None:
        history, begin_s = self._history, now()
        history.faults[name] += 1
        number = history.faults.total()
        history.say(f"fault {number}: {name}")
        scene = FaultTarget(self._cluster, load, history, Random(f"{self._options.seed} {number}"))
        await (roll_back if name == SABOTAGE else FAULTS[name])(scene)
        await self._cluster.in_sync()
        in_sync_s = now() - begin_s
        await load.progress()
        await load.inspect()
        scene.say(
            f"in sync after {in_sync_s:.0f} s; longest wait {history.take_longest_wait()}; load {os.getloadavg()[0]:.1f}"
        )

    async def _check_earlier_rounds(self) -> None:
        """Later faults must not have changed their data."""
        await self._clients.open()
        for load in self._rounds[:-1]:
            await load.check(arrival_s=0)
        await self._clients.close()
        self._history.say("the data of all rounds is checked")


async def run(options: Options, directory: Path, output: TextIO) -> History:
    """The logs of the processes and `history.jsonl` stay in the directory. Their data stays only after a violation."""
    with ExitStack() as stack:
        history = History(stack.enter_context((directory / "history.jsonl").open("w")), output)
        network = None
        if NETWORK_FAULTS.keys() & (options.faults or FAULTS):
            if reason := unavailable():
                history.say(f"the faults of the network are skipped: {reason}")
            else:
                network = stack.enter_context(Network(HOSTS))
        disks = None
        if FULL_DISK_FAULTS.keys() & (options.faults or FAULTS):
            try:
                disks = stack.enter_context(Disks(directory, BROKERS))
            except OSError as failure:
                history.say(f"the faults with full disks are skipped: {failure}")
        cluster = MixedCluster(directory, network, disks, history)
        try:
            await Run(options, cluster, history).perform()
        except asyncio.CancelledError:
            history.failed("run", "interrupted", "the last round is not checked")
        except Exception:  # noqa: BLE001  # the summary must follow, whatever has happened
            history.say(traceback.format_exc())
            history.failed("run", "an unexpected error", "the last round is not checked")
        finally:
            for process in running_processes():
                process.kill()
        for name in () if history.verdict.found else HOSTS:
            shutil.rmtree(cluster.data(name), ignore_errors=True)
        (directory / "errors.txt").write_text(
            "".join(f"{times} {text}\n" for text, times in history.errors.most_common())
        )
        history.say(
            f"RESULT {'VIOLATIONS' if history.verdict.found else 'ok'}, seed {options.seed}: {history.summary()}"
        )
    return history
