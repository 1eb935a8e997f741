"""What has happened in a run: operations, faults, errors that clients saw, and violations.

Faults and violations are printed at once. `history.jsonl` has all events, with the time of day that the logs of the
processes use too.
"""

import json
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import Final, TextIO

import nats.errors

from mq9.errors import Mq9Error
from tests.cluster.load import pause
from tests.mixed.verdict import Kind, Verdict

# The longest wait for anything that must happen. It is so long that only a cluster that is stuck reaches it, not a slow one.
PATIENCE_S: Final = 240.0
RETRY_S: Final = 0.25
# of requests during a fault; timeouts are OSErrors
FAILURES: Final = (Mq9Error, nats.errors.Error, OSError)

now: Final = time.monotonic


class History:
    def __init__(self, events: TextIO, output: TextIO) -> None:
        self.verdict = Verdict()
        self.operations: Counter[str] = Counter()  # that were confirmed
        self.faults: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self._events = events
        self._output = output
        self._begin_s = now()
        self._longest_wait = (0.0, "none")

    def record(self, event: str, **fields: object) -> None:
        self._events.write(
            json.dumps({"time": round(time.time(), 3), "event": event, **fields}, default=str)
            + "\n"
        )

    def say(self, text: str) -> None:
        self.record("line", text=text)
        self._events.flush()
        print(
            f"{time.strftime('%H:%M:%S')} {now() - self._begin_s:6.1f} {text}",
            file=self._output,
            flush=True,
        )

    def confirmed(self, operation: str, begin_s: float, **fields: object) -> None:
        wait_s = now() - begin_s
        self.operations[operation] += 1
        self._longest_wait = max(self._longest_wait, (wait_s, operation))
        self.record(operation, wait_s=round(wait_s, 3), **fields)

    def error(self, operation: str, failure: BaseException) -> None:
        self.errors[
            f"{operation}: {type(failure).__name__} {re.sub(r'[0-9]+', 'N', str(failure))[:100]}"
        ] += 1
        self.record("error", operation=operation, failure=repr(failure))

    async def insist[T](self, operation: str, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request that is safe to repeat, until it succeeds."""
        while True:
            try:
                return await request()
            except FAILURES as failure:
                self.error(operation, failure)
                await pause(RETRY_S)

    def accept(self, verdict: Verdict, kinds: Iterable[Kind] = Kind) -> None:
        """The violations of these kinds are certain."""
        for line in self.verdict.merge(verdict, kinds):
            self.say(line)

    def expect(self, subject: str, expected: Iterable[Hashable], found: Iterable[Hashable]) -> None:
        """What is missing now is lost."""
        verdict = Verdict()
        verdict.present(subject, expected, found)
        self.accept(verdict)

    def failed(self, subject: str, text: str, detail: object) -> None:
        verdict = Verdict()
        verdict.report(subject, Kind.FAILED, text, [detail])
        self.accept(verdict)

    def take_longest_wait(self) -> str:
        """The slowest operation since the last call."""
        (wait_s, operation), self._longest_wait = self._longest_wait, (0.0, "none")
        return f"{wait_s:.1f} s ({operation})"

    def summary(self) -> str:
        counts = ", ".join(f"{self.verdict.count(kind)} {kind}" for kind in Kind)
        return f"{self.operations.total()} operations, {self.faults.total()} faults in {now() - self._begin_s:.0f} s: {counts}"
