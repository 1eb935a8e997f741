"""What a snapshot and a restore have in common.

Both transfer an archive in many messages. So each has an id, by which later requests find it among
the listeners of its stream. It holds a share of the broker's memory, ends if its client is silent
or its stream closes, and sends an advisory at its start and at its end.
"""

import secrets
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar, Final, Self

from broker_node.protocols.jetstream.streams.advisories import advise
from broker_node.protocols.jetstream.streams.config import timestamp
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from mq9.common.config.limits import STREAM_SNAPSHOT_IDLE_S
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.core import Request
    from broker_node.protocols.jetstream.streams.stream import Stream

# Each transfer counts with at least this memory, which limits their number.
_BASE_BYTES: Final = 1024 * 1024


class ArchiveTransfer(ABC):
    """The base of a snapshot and a restore. It listens to its stream from `begin` to `end`."""

    word: ClassVar[str]  # "snapshot" or "restore", in advisories

    def __init__(self, stream: Stream, request: Request) -> None:
        self.stream = stream
        self.author = request.author
        self.account = request.account.name
        self.id = secrets.token_hex(11).encode()
        self.clock = stream.partition.clock
        self.is_ended = False
        self.active_s = self.clock.monotonic_s()  # the time of the last progress
        self._start = timestamp(self.clock.real_ms())
        self._held_bytes = 0

    @classmethod
    def find(cls, stream: Stream | None, wanted: bytes) -> Self | None:
        """Return the snapshot or restore with this id, or None if it has ended."""
        if stream is None:
            return None
        for listener in stream.listeners:
            if isinstance(listener, cls) and listener.id == wanted:
                return listener
        return None

    def begin(self, **fields: object) -> None:
        """Reserve memory, follow the stream, and send an advisory with `fields`. Raises 10167."""
        self.hold(0)
        self.stream.listeners.append(self)
        self._watch()
        self._advise("create", fields)

    def hold(self, size_bytes: int) -> None:
        """Set the amount of memory that this snapshot or restore holds. Raises 10167."""
        shares = self.stream.host.batch_bytes
        more = _BASE_BYTES + size_bytes - self._held_bytes
        if more > 0 and not shares.has_capacity(self.account, more):
            raise JetStreamError(
                429,
                10167,
                "too many requests: no memory for further snapshots, restores and batches",
            )
        shares.add(self.account, more)
        self._held_bytes += more

    def _watch(self) -> None:
        """End the transfer if it has been idle for too long, or check again at its deadline."""
        deadline_s = self.active_s + STREAM_SNAPSHOT_IDLE_S
        if deadline_s <= self.clock.monotonic_s():
            self.end(JetStreamError(408, 10064, "No Flow Response"))
        else:
            self._timer = self.stream.partition.timers.at(deadline_s, self._watch)

    def end(self, failure: Mq9Error | None) -> None:
        """Release the memory, and send the last advisory. Only the first call has an effect."""
        if self.is_ended:
            return
        stream = self.stream
        self.is_ended = True
        self._timer.cancel()
        stream.host.batch_bytes.add(self.account, -self._held_bytes)
        # The list is replaced, because the stream may be iterating over it.
        stream.listeners = [each for each in stream.listeners if each is not self]
        times = {"start": self._start, "end": timestamp(self.clock.real_ms())}
        outcome = self.on_ended(failure)
        self._advise("complete", times | outcome)

    @abstractmethod
    def on_ended(self, failure: Mq9Error | None) -> dict[str, object]:
        """Clean up, and return further fields of the advisory."""

    def _advise(self, event: str, fields: dict[str, object]) -> None:
        kind = f"{self.word}_{event}"
        name = self.stream.name
        subject = f"ADVISORY.STREAM.{kind.upper()}.{name}"
        advise(
            self.stream.partition,
            subject,
            f"advisory.v1.{kind}",
            stream=name,
            client={"acc": "$G"},
            **fields,
        )

    def on_stored(self, first: int, last: int) -> None:
        return  # only `on_closed` matters

    def on_removed(self, seq: int, subject: bytes) -> None:
        return

    def on_purged(self, last: int, is_trimmed: bool) -> None:
        return

    def on_closed(self, is_deleted: bool) -> None:
        self.end(self.stream.closed_error())
