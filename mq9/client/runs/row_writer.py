"""Writes the rows of a run to the broker, in their order.

One request is in flight, and the rows that collect meanwhile share the next one. If the broker
refuses a batch, each of its rows is sent again alone, so that only the call with the faulty row
gets the error.

A row also carries the *events* of the journal since the previous row. Events of other calls must
not be lost with a refused row, so they move to the next one.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import msgspec

from mq9.client.replay.journal import CALLS, Ended, Event, Row, Wrote
from mq9.client.runs.step_store import INLINE_BYTES_MAX, StepStore
from mq9.client.runs.task_link import TaskLink
from mq9.client.runs.waits import Waits
from mq9.common.config.bounds import internal_bound
from mq9.common.files import exact_json
from mq9.errors import Mq9Error

# The broker's limit for one request.
ROWS_MAX: Final = internal_bound("client.row_writer.rows", 100)
EVENTS_MAX: Final = 100  # A row carries about this many events; see `RowWriter.add`.
RUNNING_AFTER_S: Final = 1.0  # The broker learns the name of a step that runs for this long.
RUNNING_MAX: Final = 16


class Write(msgspec.Struct, eq=False):
    """A row that waits to be stored.

    `more` has the times and the usage of the row. `on_done` gets None when the row is stored, or
    the error with which the broker has refused it.
    """

    row: Row
    sends: list[dict[str, Any]] | None = None
    more: dict[str, Any] = {}
    on_done: Callable[[Exception | None], None] = lambda _: None
    is_alone: bool = False  # The row needs a request of its own.


class _RunningTry(msgspec.Struct, eq=False):
    """The block of `RowWriter.running`.

    It is a class because each step enters one, and a generator would take twice as long.
    """

    writer: RowWriter
    name: str

    def __enter__(self) -> None:
        self.writer.on_try_began(self)

    def __exit__(self, *_: object) -> None:
        self.writer.on_try_ended(self)


class RowWriter:
    """The queue of a run's rows. They stay in `queue` until `start` is called."""

    def __init__(self, link: TaskLink, store: StepStore, waits: Waits) -> None:
        self.queue: deque[Write] = deque()
        self._link = link
        self._store = store
        self._waits = waits
        self._task: asyncio.Task[None] | None = None
        self._orphans: list[Event] = []  # The events of other calls in a refused row.
        self._running: list[str] = []  # The names of the steps that run.
        # The tries that have run for less than RUNNING_AFTER_S, the oldest first, each with the
        # time at which it gets that old. Most end before, so they share one timer.
        self._short_tries: dict[_RunningTry, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_running_due = False

    def add(self, write: Write) -> None:
        """Queue a row. Events that do not fit into it go ahead in rows of their own."""
        events = write.row.order
        while len(events) > EVENTS_MAX + 2:  # The last two events belong to the row.
            self.queue.append(Write(Row(CALLS, CALLS, order=events[:EVENTS_MAX])))
            del events[:EVENTS_MAX]
        self.queue.append(write)

    def start(self) -> None:
        """Start writing, unless that is under way. The run cannot end while it writes."""
        if self._task is None and (self.queue or self._is_running_due):
            self._waits.add_work(1)
            self._task = self._link.loop.create_task(self._write_all())

    async def flush(self) -> None:
        self.start()
        if self._task is not None:
            await asyncio.wait([self._task])

    def running(self, name: str) -> _RunningTry:
        """Enclose a try of a step, so that the broker learns its name if it runs for long."""
        return _RunningTry(self, name)

    def on_try_began(self, running: _RunningTry) -> None:
        self._running.append(running.name)
        self._short_tries[running] = due_s = self._link.loop.time() + RUNNING_AFTER_S
        if self._timer is None:
            self._timer = self._link.loop.call_at(due_s, self._on_timer, due_s)

    def on_try_ended(self, running: _RunningTry) -> None:
        self._running.remove(running.name)
        self._short_tries.pop(running, None)

    def stop_idle_timer(self) -> None:
        """Cancel the timer if no try needs it, so that it does not keep an ended run in memory."""
        if self._timer is not None and not self._short_tries:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self, timer_s: float) -> None:
        """Report the running steps if one has become long, and set the timer for the next one."""
        loop = self._link.loop
        now_s = max(loop.time(), timer_s)  # A timer can fire a little early.
        self._timer = None
        while self._short_tries:
            running, due_s = next(iter(self._short_tries.items()))
            if due_s > now_s:
                self._timer = loop.call_at(due_s, self._on_timer, due_s)
                return
            del self._short_tries[running]
            self._is_running_due = True
            self.start()

    async def _write_all(self) -> None:
        try:
            while self.queue or self._is_running_due:
                await (self._write_next() if self.queue else self._report_running())
        finally:
            self._task = None
            self._waits.add_work(-1)

    async def _report_running(self) -> None:
        self._is_running_due = False
        with suppress(Mq9Error):
            await self._link.command("TASK.UPDATE", {"running": self._running[:RUNNING_MAX]})

    async def _write_next(self) -> None:
        first = self.queue[0]
        if self._orphans:
            first.row.order[:0] = self._orphans
            self._orphans = []
        batch = [first]
        try:
            if len(self.queue) == 1:  # A single row is sent anyway, which saves measuring it.
                items = [self._item(first)]
            else:
                items = self._items()
                batch = list(islice(self.queue, len(items)))
            with self._link.own_call():
                await self._send(batch, items)
        except Exception as failure:  # noqa: BLE001  # The call gets it.
            self._on_refused(batch, failure)
        else:
            for _ in batch:
                self.queue.popleft().on_done(None)

    @property
    def _inline_bytes_max(self) -> int:
        return min(INLINE_BYTES_MAX, self._link.client.objects.payload_max // 2)

    def _item(self, write: Write) -> dict[str, Any]:
        return self._store.item(write.row) | write.more

    def _items(self) -> list[dict[str, Any]]:
        """Return the items of the next request: as many rows of the queue as fit."""
        items: list[dict[str, Any]] = []
        size_bytes = 0
        for write in islice(self.queue, ROWS_MAX):
            item = self._item(write)
            size_bytes += len(exact_json.encode(item))
            if write.is_alone or write.sends or size_bytes > self._inline_bytes_max:
                return items or [item]
            items.append(item)
        return items

    async def _send(self, batch: list[Write], items: list[dict[str, Any]]) -> None:
        reference = None
        json = items[0].get("value", b"")  # A large row is alone in its batch.
        if len(json) > self._inline_bytes_max:
            reference = await self._link.upload_json(bytes(json))
            items[0]["value"] = msgspec.Raw(reference.encoded())
        reply = await self._link.send_update({"steps": items, "sends": batch[0].sends}, reference)
        self._store.on_reply(reply)
        first_number = reply["last_step"] - len(batch) + 1
        for number, write in enumerate(batch, first_number):
            write.row.number = number
            if "delay_ms" in write.more:
                write.row.due_ms = reply["now_ms"] + write.more["delay_ms"]
            else:
                write.row.due_ms = write.more.get("at_ms", 0)
            self._store.rows.append(write.row)

    def _on_refused(self, batch: list[Write], failure: Exception) -> None:
        """Prepare another try for a refused batch, or give the error to its only row."""
        row = batch[0].row
        if len(batch) > 1:
            for write in batch:
                write.is_alone = True
        else:
            own_ids = {each.id for each in row.order if isinstance(each, Wrote)}
            self._orphans = [
                each
                for each in row.order
                if not (isinstance(each, Wrote | Ended) and each.id in own_ids)
            ]
            self.queue.popleft().on_done(failure)
