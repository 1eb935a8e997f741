"""Runs the programs of programs.py as a Python worker: `python -m sdk.conformance.replay.interpreter URL ECHO MAILBOX...`

It prints what each run observes, as the lines that oracle.py reads, until its input ends. After a new outcome, it stops the
worker of this mailbox and starts another one.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import random
import sys
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

import mq9
from sdk.conformance.replay.programs import Node

JITTER_S: Final = 0.02
RUN_NUMBERS: Final = itertools.count()


class OverloadedError(Exception):
    """A replay must restore its fields without its constructor."""

    def __init__(self, path: str, token: float) -> None:
        super().__init__(f"{path} is overloaded")
        self.path = path
        self.token = token


FAILURES: Final = (OverloadedError, mq9.TaskFailed, TimeoutError)


async def latency(seconds: float) -> None:
    """Injected to vary the order of events. Nothing relies on its length."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.Future()


async def jitter() -> None:
    await latency(random.choice((0, random.random() * JITTER_S)))


class Lane:
    """The workers of one mailbox, one after another."""

    def __init__(self, echo: str) -> None:
        self.echo = echo
        self.known: set[tuple[int, str]] = set()  # the calls whose outcome a run has seen
        self.crash = asyncio.Event()

    async def serve(self, client: mq9.Client, address: str) -> None:
        while True:
            self.crash = asyncio.Event()
            async with client.work(address, self.work) as worker:
                await self.crash.wait()
                await worker.stop()

    async def work(self, program: dict[str, Any], task: mq9.RunningTask) -> None:
        await Run(self, program, task).main()


class Run:
    """One run of a program."""

    def __init__(self, lane: Lane, program: Node, task: mq9.RunningTask) -> None:
        self._lane = lane
        self._crash = lane.crash
        self._program = program
        self._task = task
        self._number = next(RUN_NUMBERS)
        self._news = 0
        self._gate = asyncio.Event()
        self._has_ended = False
        self._branches: list[asyncio.Task[str]] = []

    async def main(self) -> None:
        try:
            try:
                await self._run(self._program["root"])
            except FAILURES as failure:
                await self._decide("failure", type(failure).__name__)
            await self._call({"kind": "step", "name": "end", "path": "end"})
            if self._crash.is_set():
                await asyncio.Future()
        finally:
            self._has_ended = True
            for branch in self._branches:
                branch.cancel()

    def _print(self, kind: str, path: str, value: Any) -> None:
        if not self._has_ended:
            sys.stdout.write(
                json.dumps([self._program["seed"], self._number, kind, path, value]) + "\n"
            )

    def _observe(self, kind: str, path: str, value: Any) -> None:
        if self._crash.is_set() or self._has_ended:
            return
        self._print(kind, path, value)
        call = self._program["seed"], path
        self._news += call not in self._lane.known
        self._lane.known.add(call)
        if self._news == self._program["stride"]:
            self._crash.set()

    async def _run(self, node: Node) -> str:
        await (self._block(node) if "children" in node else self._call(node))
        if node.get("then_io"):
            await jitter()
        return str(node["path"])

    # --- Calls ------------------------------------------------------------------------------------------------

    async def _call(self, node: Node) -> None:
        if self._has_ended:
            raise asyncio.CancelledError
        try:
            value = await self._begin(node)
        except OverloadedError as failure:
            self._observe("own", node["path"], [failure.path, failure.token, str(failure)])
            raise
        except FAILURES as failure:
            self._observe("other", node["path"], [type(failure).__name__, str(failure)])
            raise
        self._observe(
            {"sleep": "other", "signal": "signal", "poll": "signal"}.get(node["kind"], "own"),
            node["path"],
            value,
        )

    def _begin(self, node: Node) -> Any:
        task, name, path = self._task, node["name"], node["path"]

        # its closure has no text, which would tell the client more than the input
        async def work(*_: str) -> Any:
            self._print("key", node["path"], task.step_key)
            await (self._gate.wait() if node["kind"] == "gated" else jitter())
            if node["kind"] in ("flaky", "retried") and random.random() < 0.5:
                raise OverloadedError(node["path"], random.random())
            return [node["path"], random.random()]

        calls: dict[str, Any] = {
            "step": lambda: task.step(name, work, path),
            "gated": lambda: task.step(name, work, path),
            "closure": lambda: task.step(name, work),
            "flaky": lambda: task.step(name, work),
            "retried": lambda: task.step(name, work, path, attempts=2, retry_delay_s=JITTER_S / 2),
            "slow": lambda: task.step(name, work, path, timeout_s=JITTER_S / 4),
            "sleep": lambda: task.sleep(name, JITTER_S * (1 + 2 * int(path[-1]))),
            "signal": lambda: task.wait_for(name),
            "poll": lambda: task.wait_for(name, timeout_s=JITTER_S * int(path[-1])),
            "question": lambda: task.ask(path, name=name),
            "subtask": lambda: task.call(self._lane.echo, path, name=name),
        }
        return calls[node["kind"]]()

    async def _decide(self, path: str, choice: str) -> None:
        """Act on a choice. One that depends on I/O counts when its step is stored."""
        if not self._program["has_io"] and not self._crash.is_set():
            self._print("other", f"{path} early", choice)
        await self._call({"kind": "step", "name": "decide", "path": f"{path}={choice}"})
        if not self._crash.is_set():
            self._print("other", path, choice)

    # --- Blocks -----------------------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[str]:
        self._branches.append(asyncio.create_task(work))
        return self._branches[-1]

    async def _block(self, node: Node) -> None:
        children = node["children"]
        match node["kind"]:
            case "sequence":
                for child in children:
                    await self._run(child)
            case "gather":
                await asyncio.gather(*(self._spawn(self._run(child)) for child in children))
            case "semaphore":
                semaphore = asyncio.Semaphore(2)
                await asyncio.gather(
                    *(self._spawn(self._limited(child, semaphore)) for child in children)
                )
            case "queue":
                await self._queue(children)
            case "except":
                try:
                    await self._run(children[0])
                except FAILURES:
                    await self._run(children[1])
            case "finally":
                try:
                    await self._run(children[0])
                finally:
                    await self._run(children[1])
            case _:
                await self._race(node)

    async def _limited(self, node: Node, semaphore: asyncio.Semaphore) -> None:
        async with semaphore:
            await self._run(node)

    async def _queue(self, children: list[Node]) -> None:
        queue: asyncio.Queue[Node | None] = asyncio.Queue(1)

        async def produce() -> None:
            for child in (*children, None, None):
                await queue.put(child)

        async def consume() -> None:
            while child := await queue.get():
                await self._run(child)

        await asyncio.gather(*map(self._spawn, (consume(), consume(), produce())))

    async def _race(self, node: Node) -> None:
        branches = [self._spawn(self._run(child)) for child in node["children"]]
        if node["kind"] == "as_completed":
            for place, ready in enumerate(asyncio.as_completed(branches)):
                await self._decide(f"{node['path']}.{place}", await ready)
            return
        await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
        winner = next(branch for branch in branches if branch.done())
        if node["kind"] == "select":
            for branch in branches:
                branch.cancel()
        await self._decide(node["path"], winner.result())
        if node["kind"] == "overtake":
            self._gate.set()
            await branches[-1]


async def main(url: str, echo: str, *addresses: str) -> None:
    logging.disable()  # crashes and failed steps are the normal case
    async with mq9.connect(url) as client, asyncio.TaskGroup() as group:
        client.linger_s = 2 * JITTER_S  # so that some waits suspend the task
        lanes = [group.create_task(Lane(echo).serve(client, address)) for address in addresses]
        await asyncio.to_thread(sys.stdin.read)
        sys.stdout.flush()
        for lane in lanes:
            lane.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
