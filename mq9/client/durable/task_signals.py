"""Gives the signals of a task to its function, each to one call of `wait_for`.

A row records which signal a call has *taken*, so a replay gives it the same one. If the function
cancels the call, its signal is free again, so an abandoned wait cannot swallow a signal.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from mq9.client.data.missing_keys import is_missing_key
from mq9.client.data.sealing import TaskSeal
from mq9.client.data.times import Duration, seconds
from mq9.client.replay.journal import SIGNAL, WAIT
from mq9.client.replay.matching import Call
from mq9.client.runs.run import OpenCall, Run
from mq9.client.runs.waits import Wait
from mq9.client.tasks.inputs import received_converter
from mq9.client.tasks.task import WAIT_S
from mq9.client.tasks.task_records import check_name
from mq9.common.files import exact_json
from mq9.errors import Mq9Error
from mq9.protocol.duration import milliseconds

log = logging.getLogger("mq9.client")

_NO_SIGNAL: Final = 0


@dataclass(slots=True)
class _Signal:
    number: int
    name: str
    value: Any
    time_ms: int
    missing_key: Mq9Error | None = None  # Why the worker cannot open it.


class Signals:
    """The signals that one run knows."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._last = 0  # The number of the newest signal that this run has read.
        self._by_number: dict[int, _Signal] = {}
        self._untaken: dict[str, dict[int, _Signal]] = {}  # By name and number, the oldest first.
        # The rows of calls that an earlier run has cancelled.
        self._unread = {
            row
            for record in run.replay.journal.records.values()
            if record.dropped
            for row in record.rows
        }
        self.taken = {
            row.ref for row in run.store.rows if row.kind == SIGNAL and row not in self._unread
        }
        # The ids of the envelopes so far, so that the broker cannot repeat a sealed signal.
        self._envelopes: set[str] = set()

    async def wait_for(self, name: str, timeout_s: Duration | None, default: Any, kind: Any) -> Any:
        """See `RunningTask.wait_for`."""
        run = self._run
        check_name(name, "wait_for")
        timeout_ms = None if timeout_s is None else milliseconds(seconds("timeout_s", timeout_s))
        convert = exact_json.for_program if kind is None else received_converter(kind)
        run.begin_wait("wait_for")
        run.become_durable()
        signal = None
        call = run.describe(SIGNAL, name)
        call.unseen = (object(),)  # Equal waits of two branches get different signals.
        try:
            async with run.begin(call) as opened:
                if opened.is_new:
                    await run.begin_new_work()
                    signal, time_ms = await self._take(opened, convert, timeout_ms)
                    await run.dispatcher.in_order_of_time(time_ms)
                    opened.end(opened.row(SIGNAL, ref=signal.number if signal else _NO_SIGNAL))
                    opened.trace_wait("signal", name)
                if opened.rows[-1].ref == _NO_SIGNAL:
                    return default
                return await self._value(opened, convert)
        except asyncio.CancelledError:
            self._give_back(signal.number if signal else self._recorded_number(call))
            raise

    def _recorded_number(self, call: Call) -> int:
        """Return the number of the signal that the journal has for this call, or _NO_SIGNAL."""
        if call.record is None:
            return _NO_SIGNAL
        rows = [row for row in call.record.rows if row not in self._unread]
        return rows[-1].ref if rows else _NO_SIGNAL

    async def _value(self, opened: OpenCall, convert: Callable[[Any], Any]) -> Any:
        number = opened.rows[-1].ref
        if number > self._last:
            await self._read_all()
        if missing_key := self._by_number[number].missing_key:
            raise missing_key
        try:
            return convert(self._by_number[number].value)
        except ValueError as problem:
            await opened.pause_for_type(problem)

    def _give_back(self, number: int) -> None:
        """Make the signal of a cancelled call available to other calls, in its old position."""
        self.taken.discard(number)
        if (signal := self._by_number.get(number)) is not None:
            self._untaken[signal.name] = dict(
                sorted({**self._untaken.get(signal.name, {}), number: signal}.items())
            )
            self._run.waits.wake(signal.name)

    def forget(self, numbers: list[int]) -> None:
        """Forget the signals with these numbers, which a snapshot has replaced."""
        self.taken.difference_update(numbers)
        for number in numbers:
            self._by_number.pop(number, None)

    async def _take(
        self, opened: OpenCall, convert: Callable[[Any], Any], timeout_ms: int | None
    ) -> tuple[_Signal | None, int]:
        """Wait for a signal, and return it with its time, or None with the deadline."""
        run, name = self._run, opened.call.name
        # The deadline is None if no run has begun this wait, and 0 if the wait has no deadline.
        due_ms = opened.rows[-1].due_ms if opened.rows else None
        await self._read_all()
        while (signal := self._find(name, convert, due_ms)) is None:
            if due_ms is None and timeout_ms != 0:
                times = {"delay_ms": timeout_ms} if timeout_ms else {}
                await opened.note(opened.row(WAIT), **times)
                due_ms = opened.rows[-1].due_ms
            elif due_ms is None or 0 < due_ms <= run.store.now_ms():
                return None, due_ms or run.store.now_ms()
            else:
                wait = Wait(until_ms=due_ms, signal=name, signals_after=self._last)
                await run.waits.wait(wait, partial(self._wait_for_name, wait))
                if wait.is_resumed:
                    await self._read_all()
        # Beside other calls, a signal that is held back could lose a race that it has won.
        if run.link.is_delivery_paused and len(run.replay.open) == 1:
            await run.yield_to_delivery_pause(name, run.store.now_ms())
            if signal.number in self.taken:  # Another branch has begun meanwhile.
                return await self._take(opened, convert, timeout_ms)
        del self._untaken[name][signal.number]
        self.taken.add(signal.number)
        return signal, signal.time_ms

    def _find(self, name: str, convert: Callable[[Any], Any], due_ms: int | None) -> _Signal | None:
        """Return the oldest untaken signal that has arrived in time and has the right type.

        If only one without its key remains, raise that error. It may be forged, so it does not hold
        up a later signal.
        """
        missing_key = None
        for signal in self._untaken.get(name, {}).values():
            if due_ms and signal.time_ms > due_ms:
                break
            if signal.missing_key is not None:
                missing_key = signal.missing_key
                continue
            try:
                convert(signal.value)
            except ValueError as failure:
                problem = "" if self._run.link.is_sealed else f": {failure}"
                log.warning(
                    "signal %d of a task does not have the type that `wait_for` needs%s",
                    signal.number,
                    problem,
                )
            else:
                return signal
        if missing_key is not None:
            raise missing_key
        return None

    async def _wait_for_name(self, wait: Wait) -> None:
        """Return when there is a new signal with this name, or the deadline has passed.

        Another branch may have read it.
        """
        while not any(number > wait.signals_after for number in self._untaken.get(wait.signal, ())):
            wait.signals_after = self._last
            remaining_ms = (
                wait.until_ms - self._run.store.now_ms() if wait.until_ms else milliseconds(WAIT_S)
            )
            has_more = await self._read(min(max(remaining_ms, 0), milliseconds(WAIT_S)))
            if remaining_ms <= 0 and not has_more:
                return

    async def _read_all(self) -> None:
        with self._run.dispatcher.looking():
            while await self._read(0):
                pass

    async def _read(self, wait_ms: int) -> bool:
        """Read the next page. Returns whether there is a further one."""
        store = self._run.store
        reply = await self._run.link.read(
            "TASK.SIGNALS", store.name, {"after": self._last, "max_wait_ms": wait_ms}
        )
        store.on_reply(reply)
        for fields in reply["signals"]:
            if fields["number"] > self._last:
                self._last = fields["number"]
                self._add(
                    _Signal(
                        fields["number"], fields["name"], fields.get("value"), fields["time_ms"]
                    )
                )
        return bool(reply.get("more"))

    def _add(self, signal: _Signal) -> None:
        if self._run.link.head is not None and not self._open(signal, self._run.link.head.to):
            return
        self._by_number[signal.number] = signal
        if signal.number not in self.taken:
            self._untaken.setdefault(signal.name, {})[signal.number] = signal

    def _open(self, signal: _Signal, address: str) -> bool:
        """Unseal the value of a signal in place, and return whether the signal may be valid.

        It is not if the caller has not sealed it under this name, or if the broker repeats it.
        """
        link = self._run.link
        try:
            content, head = link.client.sealer.open_value(
                signal.value, "signal", TaskSeal(address, link.first.sealed_id, link.first.sender)
            )
        except Mq9Error as failure:
            if is_missing_key(failure):
                signal.missing_key = failure
                return True
            log.warning("signal %d of a sealed task is ignored: %s", signal.number, failure)
            return False
        is_new = head.id not in self._envelopes
        if is_new and content["name"] == signal.name:
            self._envelopes.add(head.id)
            signal.value = content["value"]
            return True
        return False
