"""The live output of one run, and the source of each part.

A `Source` is a try of a step, or the output of a subtask. If it fails, its parts are void. The
broker can only make all parts void, so the run keeps its newest parts, and sends those of the other
sources again.

A `Hold` keeps parts in the worker until a guardrail has decided. live_output.py sends the parts.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING, Final, Self

import msgspec

from mq9.client.data.sealing import new_head, new_id
from mq9.client.runs.live_output import (
    PART_BYTES_MAX,
    UNSENT_BYTES_MAX,
    PartSender,
    SentPart,
)
from mq9.client.runs.task_link import TaskLink
from mq9.client.runtime import green
from mq9.errors import error
from mq9.protocol.labels import TEXT, joined_tokens, labelled

if TYPE_CHECKING:
    from mq9.client.consumers.reading import Reading

_KEPT_PARTS_MAX: Final = 65_536  # The broker joins no more parts than these.
# Most of the kept bytes are labels, which joined tokens share when they are sent again.
_KEPT_BYTES_MAX: Final = 8 * UNSENT_BYTES_MAX


@dataclass(slots=True)
class _EmittedPart:
    json: bytes
    type: str
    output: RunOutput
    is_void: bool = False
    is_sent: bool = False


@dataclass(slots=True)
class Source:
    """Collects the parts that code emits inside `collecting`."""

    _parts: list[_EmittedPart] = field(default_factory=list)

    def collecting(self) -> _Collecting:
        """Return a block whose parts belong to this source, and to those around it."""
        return _Collecting(self)

    def add(self, part: _EmittedPart) -> None:
        self._parts.append(part)

    def parts(self) -> list[msgspec.Raw]:
        """Return the parts that are not void, with consecutive tokens joined."""
        if not self._parts:
            return []
        return list(map(msgspec.Raw, _joined(self._parts)))

    def make_void(self) -> bool:
        """Make the parts so far void, and return whether a reader can have any of them."""
        parts, self._parts = self._parts, []
        for part in parts:
            part.is_void = True
        return any(part.is_sent for part in parts)


class _Collecting(msgspec.Struct):
    """The block of `Source.collecting`.

    It is a class because each step enters one, and a generator would take twice as long.
    """

    source: Source
    outer: tuple[Source, ...] = ()

    def __enter__(self) -> None:
        self.outer = _sources.get()
        _sources.set((*self.outer, self.source))

    def __exit__(self, *_: object) -> None:
        # A token would fail: Python closes an abandoned generator in another context.
        _sources.set(self.outer)


class Hold:
    """Keeps back the parts that code emits, replays or relays inside its `with` block.

    It holds the parts of the given `types`, or all parts if there are none. A released part goes on
    to the enclosing hold, and the end of the block discards the others. Any thread can call the
    methods.
    """

    def __init__(self, *types: str) -> None:
        self._types = types
        self._lock = green.thread_lock()
        self._parts: list[_EmittedPart] = []
        self._outer: Hold | None = None
        self._is_open = False

    def __enter__(self) -> Self:
        self._outer = _hold.get()
        _hold.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        _hold.set(self._outer)
        self.discard()

    def release(self) -> None:
        """Send the parts so far, and hold later ones."""
        with self._lock:
            self._release()

    def open(self) -> None:
        """Send the parts so far, and all later ones."""
        with self._lock:
            self._is_open = True
            self._release()

    def discard(self) -> None:
        """Drop the parts so far, so that no reader gets them."""
        with self._lock:
            for part in self._parts:
                part.is_void = True
            self._parts = []

    def take(self, parts: list[_EmittedPart]) -> list[_EmittedPart]:
        """Offer parts, and return those that neither this hold nor an enclosing one keeps."""
        passing: list[_EmittedPart] = []
        with self._lock:
            for part in parts:
                has_held_type = not self._types or part.type in self._types
                if has_held_type and not self._is_open:
                    self._parts.append(part)
                else:
                    passing.append(part)
        return self._outer.take(passing) if self._outer else passing

    def _release(self) -> None:
        parts, self._parts = self._parts, []
        if self._outer:
            parts = self._outer.take(parts)
        for output, its_parts in groupby(parts, lambda part: part.output):
            output.send_released(list(its_parts))


_sources: ContextVar[tuple[Source, ...]] = ContextVar("sources", default=())


@contextmanager
def outside_sources() -> Iterator[None]:
    """Keep the parts of the block from the sources around it."""
    outer = _sources.get()
    _sources.set(())
    try:
        yield
    finally:
        _sources.set(outer)


_hold: ContextVar[Hold | None] = ContextVar("hold", default=None)


def _joined(parts: Iterable[_EmittedPart]) -> Iterator[bytes]:
    return joined_tokens(part.json for part in parts if not part.is_void)


class RunOutput:
    """Seals and sends the parts of one run. Any thread can call `add` and `withdraw`."""

    def __init__(self, link: TaskLink, reading: Reading | None) -> None:
        self._link = link
        self._lock = green.thread_lock()
        # The newest parts, to send again after a restart.
        self._kept: deque[_EmittedPart] = deque()
        self._kept_bytes = 0
        self.reopen(reading)

    def reopen(self, reading: Reading | None) -> None:
        """Start the output of a new attempt, which begins with the parts so far."""
        link = self._link
        if reading is None:
            client, loop = link.client, link.loop
        else:
            client, loop = reading.client, reading.loop
        batch_s = link.worker.batch_s if link.worker.batches_output else 0.0
        with self._lock:
            self.sender = PartSender(client, loop, link.name, link.lease, batch_s)
            self._send(self._kept)

    def add(self, json: bytes) -> None:
        """Send a part, which is the result of `with_label`. Raises PAYLOAD_TOO_LARGE."""
        label = labelled(json)
        sent = self._as_sent(json)
        hold = _hold.get()
        size_bytes = max(map(len, sent))  # The limit applies to value and label separately.
        if size_bytes > PART_BYTES_MAX:
            raise error("PAYLOAD_TOO_LARGE", size=size_bytes, limit=PART_BYTES_MAX)
        part = _EmittedPart(json, label.type if label else TEXT, self)
        is_held = hold is not None and not hold.take([part])
        with self._lock:
            for source in _sources.get():
                source.add(part)
            if not is_held:
                self._keep(part)
                self.sender.add(sent)

    def send_released(self, parts: list[_EmittedPart]) -> None:
        with self._lock:
            for part in parts:
                self._keep(part)
            self._send(parts)

    def _keep(self, part: _EmittedPart) -> None:
        part.is_sent = True
        self._kept.append(part)
        self._kept_bytes += len(part.json)
        while self._kept_bytes > _KEPT_BYTES_MAX or len(self._kept) > _KEPT_PARTS_MAX:
            self._kept_bytes -= len(self._kept.popleft().json)

    def withdraw(self, source: Source) -> None:
        """Make the parts of a source void. Readers get `restart`, and then all other parts."""
        with self._lock:
            if not source.make_void():
                return
            self.sender.restart()
            self._send(self._kept)

    def _send(self, parts: Iterable[_EmittedPart]) -> None:
        for json in _joined(parts):
            self.sender.add(self._as_sent(json))

    def _as_sent(self, json: bytes) -> SentPart:
        part = labelled(json)
        return SentPart(*map(self._sealed, part.for_request() if part else (json,)))

    def _sealed(self, json: bytes) -> bytes:
        link = self._link
        if link.head is None:
            return json
        head = new_head("part", link.head.to, new_id(), link.first.sealed_id)
        return msgspec.json.encode(link.client.sealer.seal_value(link.first.sender, head, json))
