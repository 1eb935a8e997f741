"""Runs workloads through all brokers of a cluster, and records what each reply claims.

A workload prepares a new object, and returns its *script*: calls that all succeed in this order.
The recorder first runs each script as it is, which proves that every call can succeed. During the
faults, it lets random calls of a script race. At the end, it reads each object again.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, Final, Protocol

from tests.cluster.consistency import table
from tests.cluster.consistency.history import ALWAYS, Claim, Operation

OPERATOR: Final = "the-token-of-the-operator"
REPLY_S: Final = 12.0  # longer than a broker repeats a request
CONVERGENCE_S: Final = 15.0  # so long after the last fault, no read may be stale any more
_RACES: Final = 6  # for each object; few operations keep the search for their order short
_RACERS: Final = 4
_ATTEMPTS: Final = 100
_UNKNOWN: Final = ("UNAVAILABLE", "503")  # of mq9, and of JetStream

Reply = dict[str, Any]


@dataclass(frozen=True)
class Call:
    """A request, and the meaning of its replies. Any other error than `refusals` fails the test."""

    subject: str
    body: dict[str, Any] | bytes = b""
    effect: Claim | None = None  # of a change that has succeeded, or may have
    shows: Callable[[Reply], Claim] | None = None  # if the claim depends on the reply
    # With None, the error leaves the outcome unknown.
    refusals: Mapping[str, Claim | None] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    kind: str = ""  # the row of the table, if it is not that of the command
    token: str = OPERATOR

    @property
    def command(self) -> str:
        return self.kind or ".".join(self.subject.split(".")[:2])

    @property
    def full_subject(self) -> str:
        return self.subject if self.subject.startswith("$") else f"$mq9.AI.{self.subject}"

    @property
    def payload(self) -> bytes:
        return self.body if isinstance(self.body, bytes) else json.dumps(self.body).encode()


Script = Callable[[int], list[Call]]  # Its argument is unique, so that a read names its write.
Workload = Callable[["Recorder", str], Awaitable[Script]]


class Target(Protocol):
    """A cluster, as its clients see it."""

    names: Sequence[str]
    webhook_url: str

    def now_s(self) -> float: ...

    async def pause(self, seconds: float) -> None: ...

    async def request(self, broker: str, call: Call) -> bytes | None:
        """Return None without a reply. Raises ConnectionError if nothing was sent."""


class UnpreparedError(Exception):
    """A fault has interrupted the preparation of an object."""


def _code(reply: Reply) -> str:
    """Return the error code of any dialect; empty for a success."""
    failure = reply.get("error")
    if reply.get("partial"):
        return "UNAVAILABLE"
    if isinstance(failure, dict):
        return "503" if failure["code"] == 503 else str(failure["err_code"])
    return reply.get("error_code", reply["code"]) if failure else ""


def _reads(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.effect is None]


def _changes(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.effect is not None]


class Recorder:
    def __init__(self, target: Target, seed: int, pause_s: float, races: int = _RACES) -> None:
        """`pause_s` is the mean time between two races of a workload."""
        self.target = target
        self.history: list[Operation] = []
        self.unexpected: list[str] = []
        self.is_stopping = False
        self.random = Random(seed)
        self.numbers = count(1)
        self._pause_s, self._races = pause_s, races
        self._scripts: dict[str, Script] = {}

    async def _request(self, broker: str, call: Call) -> Reply:
        payload = await self.target.request(broker, call)
        return json.loads(payload) if payload else {"error": "no reply", "code": "UNAVAILABLE"}

    async def prepare(
        self, subject: str, body: Any = b"", may_get: str = "", **options: object
    ) -> Reply:
        """Make a request that is no part of the history. `options` are its mq9 headers."""
        headers = {f"mq9-{name.replace('_', '-')}": str(each) for name, each in options.items()}
        broker = self.random.choice(self.target.names)
        try:
            reply = await self._request(broker, Call(subject, body, headers=headers))
        except ConnectionError:
            raise UnpreparedError from None
        if code := _code(reply):
            if code != may_get:
                self._expect_unknown(code, f"{subject} {reply}")
            raise UnpreparedError
        return reply

    def _expect_unknown(self, code: str, details: str) -> None:
        if code not in _UNKNOWN:
            self.unexpected.append(details)

    async def record(
        self, key: str, call: Call, broker: str = "", *, is_last: bool = False
    ) -> bool:
        """Add a call to the history, and return whether its outcome is known."""
        broker = broker or self.random.choice(self.target.names)
        start_s = self.target.now_s()
        try:
            reply = await self._request(broker, call)
        except ConnectionError:
            return False
        code, end_s = _code(reply), self.target.now_s()
        details = f"through {broker}: {reply!s:.160}"
        claim = call.effect or ALWAYS
        if (refusal := call.refusals.get(code)) is not None:
            claim = refusal
        elif code in call.refusals:
            end_s = None
        elif code:
            self._expect_unknown(code, f"{call.subject} {details}")
            end_s = None
        elif call.shows is not None:
            claim = call.shows(reply)
        stale_s = 0.0 if is_last else table.stale_s(call.command)
        self.history.append(
            Operation(key, call.command, claim, start_s, end_s, stale_s, not code, details)
        )
        return end_s is not None

    def new_key(self, workload: Workload) -> str:
        """The last letter keeps one name from being the prefix of another."""
        return f"{workload.__name__}{next(self.numbers)}x"

    async def add_object(self, workload: Workload, key: str) -> Script:
        """Prepare an object, which `read_all` then reads too. Raises UnpreparedError."""
        self._scripts[key] = await workload(self, key)
        return self._scripts[key]

    async def _new_object(self, workload: Workload) -> tuple[str, Script]:
        for _ in range(_ATTEMPTS):
            key = self.new_key(workload)
            with suppress(UnpreparedError):
                return key, await self.add_object(workload, key)
            await self.target.pause(1)
        raise AssertionError(f"{key} cannot be prepared: {self.unexpected}")

    async def run_in_order(self, workload: Workload) -> None:
        """Make each change of a script, and after each one all of its reads."""
        key, script = await self._new_object(workload)
        for position in range(len(_changes(script(0)))):
            calls = script(next(self.numbers))
            for call in (_changes(calls)[position], *_reads(calls)):
                await self.record(key, call)

    async def _race(self, workload: Workload) -> None:
        """Races do not wait for each other, so that a stalled broker does not stop the others."""
        while not self.is_stopping:
            key, script = await self._new_object(workload)
            async with asyncio.TaskGroup() as racers:
                for race in range(self._races):
                    await self.target.pause(self.random.uniform(0, 2 * self._pause_s))
                    for _ in range(_RACERS):
                        racers.create_task(self._call_any(key, script, (race + 1) / self._races))

    async def _call_any(self, key: str, script: Script, progress: float) -> None:
        await self.target.pause(self.random.choice((0, 0.003, 0.08)) * self.random.random())
        calls = script(next(self.numbers))
        reads, changes = _reads(calls), _changes(calls)
        # The last changes of a script often end the object, so early races leave them out.
        changes = changes[: 1 + int(progress * len(changes))]
        await self.record(key, self.random.choice(self.random.choice((reads, changes))))

    async def race_during(
        self, faults: Awaitable[None], workloads: Iterable[Workload], *others: Awaitable[None]
    ) -> None:
        """Run the workloads until the faults have ended. `others` must watch `is_stopping`."""

        async def strike() -> None:
            await faults
            self.is_stopping = True

        async with asyncio.TaskGroup() as jobs:
            for job in (strike(), *map(self._race, workloads), *others):
                jobs.create_task(job)

    async def read_all(self, after_s: float = CONVERGENCE_S) -> None:
        """Read every object once more: no later fault may have undone a confirmed change."""
        await self.target.pause(after_s)
        for key, script in self._scripts.items():
            await asyncio.gather(*(self._read_last(key, call) for call in _reads(script(0))))

    async def _read_last(self, key: str, call: Call) -> None:
        for _ in range(_ATTEMPTS):
            if await self.record(key, call, is_last=True):
                return
            await self.target.pause(1)
        raise AssertionError(f"{call.subject} gets no answer after the faults: {self.history[-1]}")
