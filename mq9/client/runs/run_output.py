"""The live output of one run, and where each part comes from: a try of a step, or the output of a subtask.

If such a source fails, its parts are void. The broker can only make all parts void, so the run then sends the others again.
live_output.py sends them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec

from mq9.client.data.sealing import new_head, new_id
from mq9.client.runs.live_output import PART_BYTES_MAX, UNSENT_BYTES_MAX, PartSender
from mq9.client.runs.task_link import TaskLink
from mq9.client.runtime import green
from mq9.errors import error

if TYPE_CHECKING:
    from mq9.client.consumers.reading import Reading

_KEPT_PARTS_MAX: Final = 65_536  # the broker joins no more than these


@dataclass(slots=True)
class _Emitted:
    json: bytes
    is_void: bool = False


@dataclass(slots=True)
class Source:
    """Collects the parts that code emits inside `collecting`."""

    _parts: list[_Emitted] = field(default_factory=list)

    @contextmanager
    def collecting(self) -> Iterator[None]:
        outer = _sources.get()
        _sources.set((*outer, self))
        try:
            yield
        finally:
            _sources.set(outer)  # not with a token: Python closes an abandoned generator in another context

    def add(self, part: _Emitted) -> None:
        self._parts.append(part)

    def parts(self) -> list[msgspec.Raw]:
        """Those that are not void."""
        return [msgspec.Raw(part.json) for part in self._parts if not part.is_void]

    def make_void(self) -> bool:
        """Returns whether it had any parts."""
        parts, self._parts = self._parts, []
        for part in parts:
            part.is_void = True
        return bool(parts)


_sources: ContextVar[tuple[Source, ...]] = ContextVar("sources", default=())


class RunOutput:
    """Any thread can call `add` and `withdraw`."""

    def __init__(self, link: TaskLink, reading: Reading | None) -> None:
        self._link = link
        self._lock = green.thread_lock()
        self._kept: deque[_Emitted] = deque()  # the newest parts
        self._kept_bytes = 0
        client, loop = (link.client, link.loop) if reading is None else (reading.client, reading.loop)
        self.sender = PartSender(client, loop, link.name, link.lease)

    def add(self, json: bytes) -> None:
        """Send a part. Raises PAYLOAD_TOO_LARGE."""
        part, sent = _Emitted(json), self._as_sent(json)
        if len(sent) > PART_BYTES_MAX:
            raise error("PAYLOAD_TOO_LARGE", size=len(sent), limit=PART_BYTES_MAX)
        with self._lock:
            for source in _sources.get():
                source.add(part)
            self._kept.append(part)
            self._kept_bytes += len(json)
            while self._kept_bytes > UNSENT_BYTES_MAX or len(self._kept) > _KEPT_PARTS_MAX:
                self._kept_bytes -= len(self._kept.popleft().json)
            self.sender.add(sent)

    def withdraw(self, source: Source) -> None:
        """Readers get `restart`, and then the parts of all other sources."""
        with self._lock:
            if not source.make_void():
                return
            self.sender.restart()
            for part in self._kept:
                if not part.is_void:
                    self.sender.add(self._as_sent(part.json))

    def _as_sent(self, json: bytes) -> bytes:
        link = self._link
        if link.head is None:
            return json
        head = new_head("part", link.head.to, new_id(), link.first.sealed_id)
        return msgspec.json.encode(link.client.sealer.seal_value(link.first.sender, head, json))
