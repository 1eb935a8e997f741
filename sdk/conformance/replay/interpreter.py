"""Runs the programs of programs.py as a worker: `python interpreter.py URL ECHO MAILBOX...`

README.md specifies what an interpreter does and prints. This one imports only public names of mq9,
and nothing else of the repository, so it also runs with the client of an earlier release.
"""

import asyncio
import contextvars
import json
import logging
import random
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, Final

import mq9

Node = dict[str, Any]

FEATURES: Final = (
    *("io", "races", "cancellation", "waits", "varying", "shared", "objects", "captures"),
    *("sets", "set loops", "threads", "scopes", "retries", "releases", "functions", "keywords"),
)
JITTER_S: Final = 0.02
STEP_OPTIONS: Final[dict[str, dict[str, Any]]] = {
    "retried": {"attempts": 2, "retry_delay_s": JITTER_S / 2},
    "slow": {"timeout_s": JITTER_S / 4},
}
LINES: Final[list[str]] = []  # they are printed at the end, because a write for each is slow
current_run: contextvars.ContextVar[Run] = contextvars.ContextVar("current_run")


class OverloadedError(Exception):
    """A replay must restore its fields without its constructor."""

    def __init__(self, path: str, token: float) -> None:
        super().__init__(f"{path} is overloaded")
        self.path = path
        self.token = token


FAILURES: Final = (OverloadedError, mq9.TaskFailed, TimeoutError)


class Item:
    """JSON cannot represent it. It has an `id` only if it is to show its path."""

    def __init__(self, path: str, *, has_id: bool, rank: int = 0) -> None:
        self.hidden_path = path
        self.id = path if has_id else None
        self._rank = rank

    def __hash__(self) -> int:
        return self._rank  # its place in a set


async def latency(seconds: float) -> None:
    """Injected to vary the order of events. Nothing relies on its length."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.Future()


async def jitter() -> None:
    await latency(random.choice((0, random.random() * JITTER_S)))


def step_function(name: str) -> Callable[..., Any]:
    """Return a function with this name, which captures nothing."""

    async def work(item: str | Item, shared: str = "", extra: str = "") -> Any:
        return await current_run.get().perform(item if isinstance(item, str) else item.hidden_path)

    work.__qualname__ = name
    return work


class Lane:
    """The workers of one mailbox, one after another."""

    def __init__(self, echo: str) -> None:
        self.echo = echo
        self.known: defaultdict[int, set[str]] = defaultdict(set)  # the outcomes seen, by seed
        self.runs: Counter[int] = Counter()
        self.crashes: Counter[int] = Counter()
        self.retried: set[int] = set()
        self.crash = asyncio.Event()

    async def serve(self, client: mq9.Client, address: str) -> None:
        while True:
            self.crash = asyncio.Event()
            async with client.work(address, self.work) as worker:
                await self.crash.wait()
                await worker.stop()

    async def work(self, program: dict[str, Any], task: mq9.RunningTask) -> None:
        self.runs[program["seed"]] += 1
        await Run(self, program, task).main()


class Run:
    """One run of a program."""

    def __init__(self, lane: Lane, program: Node, task: mq9.RunningTask) -> None:
        self._lane = lane
        self._crash = lane.crash
        self._program = program
        self._task = task
        self._loop = asyncio.get_running_loop()
        self._seed = program["seed"]
        self._number = lane.runs[self._seed]
        self._release = program["release"] if self._number > 1 else "none"
        self._token = str(random.random())
        self._kinds: dict[str, str] = {}  # of the steps, by path
        self._news = 0
        self._is_crashing = self._has_ended = False
        self._branches: list[asyncio.Task[str]] = []

    async def main(self) -> None:
        current_run.set(self)
        try:
            try:
                await self._run(self._program["root"])
            except FAILURES as failure:
                if self._program["in_contract"]:
                    if self._program["retries"]:
                        raise mq9.RetryLater(0) from failure
                    raise
                self._retry_once(failure)
                await self._decide("failure", type(failure).__name__)
            await self._call({"kind": "step", "name": "end", "path": "end", "form": "input"})
            if self._is_crashing:
                await asyncio.Future()
        finally:
            self._has_ended = True
            for branch in self._branches:
                branch.cancel()

    def _retry_once(self, failure: Exception) -> None:
        if self._program["retries"] and self._seed not in self._lane.retried:
            self._lane.retried.add(self._seed)
            self._print("retry", "", None)
            raise mq9.RetryLater(0) from failure

    def _print(self, kind: str, path: str, value: Any) -> None:
        if not self._has_ended:
            LINES.append(json.dumps([self._seed, self._number, kind, path, value]) + "\n")

    def _observe(self, kind: str, path: str, value: Any) -> None:
        # A thread outlives its lease. Nothing that it then receives is stored, or has any effect.
        has_lost_lease = self._task.stopped_by is not None
        if self._is_crashing or self._has_ended or has_lost_lease:
            return
        self._print(kind, path, value)
        known = self._lane.known[self._seed]
        self._news += path not in known
        known.add(path)
        may_crash = self._lane.crashes[self._seed] < self._program["crashes"]
        if may_crash and self._news == self._program["stride"]:
            self._lane.crashes[self._seed] += 1
            self._is_crashing = True
            self._loop.call_soon_threadsafe(self._crash.set)

    async def _run(self, node: Node) -> str:
        if node.get("first_io"):
            await jitter()
        if "children" in node and self._program["in_contract"]:
            await self._form(node)
        elif "children" in node:
            await self._block(node)
        else:
            for call in self._released(node):
                await self._call(call)
        if node.get("then_io"):
            await jitter()
        return str(node["path"])

    # --- Calls ------------------------------------------------------------------------------------

    def _released(self, node: Node) -> Iterator[Node]:
        """Return the calls that the present release makes for a node."""
        if node.get("is_changed") and self._release == "added step":
            yield {"kind": "step", "name": "added", "path": f"{node['path']}+", "form": "input"}
        yield node

    async def _call(self, node: Node) -> None:
        if self._has_ended:
            raise asyncio.CancelledError
        with self._observing(node) as results:
            results.append(await self._begin(node, self._task))

    @contextmanager
    def _observing(self, node: Node) -> Iterator[list[Any]]:
        results: list[Any] = []
        try:
            yield results
        except OverloadedError as failure:
            self._observe("own", node["path"], [failure.path, failure.token, str(failure)])
            raise
        except FAILURES as failure:
            self._observe("other", node["path"], [type(failure).__name__, "failed"])
            raise
        kinds = {"sleep": "other", "signal": "signal", "poll": "signal"}
        self._observe(kinds.get(node["kind"], "own"), node["path"], results[0])

    def _extra(self) -> str:
        """Return the argument that can vary."""
        match self._program["varying"]:
            case "token":
                return self._token
            case "uuid":
                return str(random.random())
            case "sometimes":
                return random.choice(("v1", "v1", self._token))
        return "v1"

    def _begin(self, node: Node, task: Any) -> Any:
        """`task` is the running task, or its counterpart for a thread."""
        name, path = node["name"], node["path"]
        payload = {"path": path, "shared": node.get("shared", ""), "extra": self._extra()}
        calls: dict[str, Callable[[], Any]] = {
            "sleep": lambda: task.sleep(name, JITTER_S * (1 + 2 * int(path[-1]))),
            "signal": lambda: task.wait_for(name),
            "poll": lambda: task.wait_for(name, timeout_s=JITTER_S * int(path[-1])),
            "question": lambda: task.ask(payload, name=name),
            "subtask": lambda: task.call(self._lane.echo, payload, name=name),
        }
        return calls[node["kind"]]() if node["kind"] in calls else self._step(node, task)

    def _step(self, node: Node, task: Any) -> Any:
        name, path, form, release = node["name"], node["path"], node["form"], self._release
        self._kinds[path] = node["kind"]
        function = step_function(f"new {name}" if release == "renamed function" else name)
        options = mq9.StepOptions(
            f"new {name}" if release == "renamed step" and node.get("is_changed") else name,
            key=path if release == "added key" else None,
            **STEP_OPTIONS.get(node["kind"], {}),
        )
        item = path if form in ("input", "closure") else Item(path, has_id=form == "object")
        shared, extra = node.get("shared", ""), self._extra()
        if form in ("closure", "blind"):
            hidden = [shared, extra]  # a captured list is no argument

            async def closure() -> Any:
                return await function(item, shared, extra)

            async def blind() -> Any:
                return await function(item, *hidden)

            closure.__qualname__ = blind.__qualname__ = function.__qualname__
            return task.step(options, closure if form == "closure" else blind)
        if release == "keyword":
            return task.step(options, function, item, extra=extra, shared=shared)
        return task.step(options, function, item, shared, extra)

    async def perform(self, path: str) -> Any:
        """Do the work of a step."""
        self._print("key", path, self._task.step_key)
        await jitter()
        if self._kinds[path] in ("flaky", "retried") and random.random() < 0.5:
            raise OverloadedError(path, random.random())
        return [path, random.random()]

    async def _decide(self, path: str, choice: str) -> None:
        """Act on a choice. One that depends on timing counts when its step is stored."""
        step = {"kind": "step", "name": "decide", "path": f"{path}={choice}", "form": "input"}
        await self._call(step)
        if not self._is_crashing:
            self._print("other", path, choice)

    # --- Blocks -----------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[str]:
        self._branches.append(asyncio.create_task(work))
        return self._branches[-1]

    def _scope(self, node: Node) -> AbstractContextManager[None]:
        is_scoped = self._program["scoped"] or self._release == "added scopes"
        return self._task.branch(node["path"]) if is_scoped else nullcontext()

    async def _branch(self, node: Node, limit: asyncio.Semaphore | None = None) -> str:
        if limit is not None and node.get("first_io"):
            await jitter()
        async with limit or nullcontext():
            with self._scope(node):
                return await self._run(node)

    def _in_order_of_set(self, node: Node) -> list[Node]:
        rng = random.Random(f"{self._seed} {self._number} {node['path']}")
        return rng.sample(node["children"], len(node["children"]))

    async def _block(self, node: Node) -> None:
        children = node["children"]
        match node["kind"]:
            case "sequence":
                for child in children:
                    await self._run(child)
            case "set loop":
                by_path = {each["path"]: each for each in self._in_order_of_set(node)}
                items = {Item(path, has_id=True, rank=rank) for rank, path in enumerate(by_path)}
                for item in items:
                    await self._run(by_path[item.hidden_path])
            case "gather" | "semaphore":
                await self._fan_out(node)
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
                except FAILURES:
                    await self._run(children[1])
                    raise
                await self._run(children[1])
            case _:
                await self._race(node)

    async def _fan_out(self, node: Node) -> None:
        children = self._in_order_of_set(node) if node["shuffled"] else node["children"]
        limit = 2 if node["kind"] == "semaphore" else len(children)
        if self._program["disorder"] == "threads":
            await self._in_threads(children, limit)
            return
        semaphore = asyncio.Semaphore(limit) if node["kind"] == "semaphore" else None
        branches = [self._spawn(self._branch(child, semaphore)) for child in children]
        await asyncio.gather(*branches)

    async def _queue(self, children: list[Node]) -> None:
        remaining = iter(children)

        async def consume() -> None:
            for child in remaining:
                await self._run(child)

        await asyncio.gather(self._spawn(consume()), self._spawn(consume()))

    async def _race(self, node: Node) -> None:
        branches = [self._spawn(self._branch(child)) for child in node["children"]]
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

    # --- The blocks of the contract ---------------------------------------------------------------

    async def _form(self, node: Node) -> None:
        task, name, children = self._task, node["name"], node["children"]
        match node["kind"]:
            case "map":
                await task.map(name, self._run, children, limit=node["limit"])
            case "completions":
                await self._completions(node)
            case "timeout":
                try:
                    async with task.timeout(name, node["ms"] / 1000):
                        await self._run(children[0])
                except TimeoutError:
                    await self._run(children[1])
            case "fallback":
                try:
                    await self._run(children[0])
                except mq9.TaskFailed:
                    await self._run(children[1])
            case "patch":
                if self._number >= node["from_run"] and task.patched(name):
                    await self._run(children[0])
            case _:
                await self._block(node)

    async def _completions(self, node: Node) -> None:
        name, children, place = node["name"], node["children"], 0
        async with self._task.as_completed(name, self._run, children, limit=node["limit"]) as done:
            async for _, path in done:
                place += 1
                await self._decide(f"{node['path']}.{place}", path)
                if place == node["take"]:
                    break

    # --- Threads ----------------------------------------------------------------------------------

    async def _in_threads(self, children: list[Node], limit: int) -> None:
        def branch(child: Node) -> None:
            with self._scope(child):
                self._run_in_thread(child, mq9.current_task())

        pool = ThreadPoolExecutor(limit)
        try:
            jobs = [
                self._loop.run_in_executor(pool, contextvars.copy_context().run, branch, child)
                for child in children
            ]
            await asyncio.gather(*jobs)
        finally:
            pool.shutdown(wait=False)

    def _run_in_thread(self, node: Node, task: Any) -> None:
        first, *others = node.get("children", [None])
        if first is None:
            threading.Event().wait(random.random() * JITTER_S if node["first_io"] else 0)
            for call in self._released(node):
                with self._observing(call) as results:
                    results.append(self._begin(call, task))
            return
        try:
            self._run_in_thread(first, task)
        except FAILURES:
            if node["kind"] != "sequence":
                self._run_in_thread(others[0], task)
            if node["kind"] != "except":
                raise
        else:
            for child in others if node["kind"] != "except" else ():
                self._run_in_thread(child, task)


async def main(url: str, echo: str, *addresses: str) -> None:
    logging.disable()  # crashes and failed steps are the normal case
    async with mq9.connect(url, timeout_s=60) as client, asyncio.TaskGroup() as group:
        client.linger_s = 2 * JITTER_S  # so that some waits suspend the task
        lanes = [group.create_task(Lane(echo).serve(client, address)) for address in addresses]
        sys.stdout.write(json.dumps({"features": FEATURES}) + "\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)
        sys.stdout.write("".join(LINES))
        sys.stdout.flush()
        for lane in lanes:
            lane.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
