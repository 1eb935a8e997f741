"""A link to a peer, without its socket: calls, their answers and their deadlines.

Both ends of a link are equal: dialer.py and `Federation.on_hello` only supply their connections.
frames.py decides which bytes leave next, and window.py decides when.
"""

import struct
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

import msgspec

from broker_node.core import holds, ignore_result
from broker_node.features.federation.frames import (
    PROBE_ID,
    QUEUED_BYTES_MAX,
    FrameReader,
    FrameWriter,
)
from broker_node.features.federation.window import FIRST_WINDOW_BYTES, PART_BYTES_MIN, SendWindow
from broker_node.features.federation.wire import Answer, Answered, Call, error_of_peer
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    PARCEL_BYTES,
    PARCELS_BYTES_MAX,
    PEER_CALL_BYTES,
    PEER_CALL_S_MAX,
    PEER_CALLS_BYTES_MAX,
    PEER_CHUNK_BYTES,
    PEER_FRAME_BYTES_MAX,
    PEER_SILENCE_S_MAX,
)
from mq9.errors import Mq9Error, error

_CLOCK_MS: Final = struct.Struct(">q")  # the answer to a probe
# A mailbox sends nothing while it waits for a receipt, so a batch must last several round trips.
_WINDOWS_PER_BATCH: Final = 8
_WINDOWS_PER_FIRST_BATCH: Final = 2  # The speed of the link is not known yet.
_WINDOWS_OF_ALL_BATCHES: Final = 32  # If the link breaks, all of them are sent again.


class BatchSizes(NamedTuple):
    """How much a broker takes from its outbox at a time.

    With all batches under way, a broken link wastes about 13 seconds. A larger message travels
    alone, counts as one batch, and begins again after a break. A broker without a link learns the
    sizes with each receipt.
    """

    one_bytes: int = PARCEL_BYTES
    all_bytes: int = PARCELS_BYTES_MAX  # of the batches without a receipt

    @classmethod
    def of(cls, window_bytes: int, windows_per_batch: int = _WINDOWS_PER_BATCH) -> BatchSizes:
        """Return the sizes for a window."""
        one_bytes = window_bytes * windows_per_batch
        all_bytes = _WINDOWS_OF_ALL_BATCHES * window_bytes
        return cls(min(one_bytes, PARCEL_BYTES), min(all_bytes, PARCELS_BYTES_MAX))


FIRST_BATCH_SIZES: Final = BatchSizes.of(FIRST_WINDOW_BYTES, _WINDOWS_PER_FIRST_BATCH)


class Pipe(Protocol):
    """The connection of a link."""

    def write(self, chunk: bytes) -> None:
        """Send the next bytes of the stream."""

    def unsent_bytes(self) -> int:
        """How much the socket has not accepted."""

    def on_link_closed(self, reason: str) -> None:
        """The link has ended."""


@holds(for_clients="_waiting _deadlines _serving_bytes")
class FederationLink:
    """One link to a peer.

    Its owner passes arriving bytes to `feed`, and calls `tick` once a second. Each own call stays
    in `_waiting` until it ends exactly once: with its answer, at its deadline, or with the link.

    The peer has PEER_CALL_S_MAX to answer. This time begins when the last part of the call is
    written, and again with each part of the answer, and pauses while a probe is late. A link that
    carries nothing for PEER_SILENCE_S_MAX closes.
    """

    def __init__(
        self,
        pipe: Pipe,
        clock: Clock,
        on_call: Callable[[Call, Answered], None],
        on_closed: Callable[[str], None],
    ) -> None:
        self.is_closed = False
        self.heard_s = clock.monotonic_s()  # when the last bytes arrived
        self._pipe = pipe
        self._clock = clock
        self._on_call = on_call
        self._on_closed = on_closed
        self._window = SendWindow(clock)
        self._output = FrameWriter(self._window, self._write, self._restart_deadline)
        self._input = FrameReader(self._restart_deadline)
        self._last_id = 0
        self._waiting: dict[int, Answered] = {}  # own calls, by id
        # The deadlines of the calls that are completely written, on the clock of `_uncongested_s`.
        # The earliest is first.
        self._deadlines: dict[int, float] = {}
        self._congested_s = 0.0
        self._ticked_s = self.heard_s
        self._serving_bytes = 0  # of the calls of the peer that have no answer yet
        self._output.probe()  # The shortest round trip is measured best before any backlog.

    @property
    def batch_sizes(self) -> BatchSizes:
        return BatchSizes.of(self._window.size_bytes)

    def call(self, call: Call, done: Answered, *, is_bulk: bool = False) -> None:
        """Send a call; the link chooses its id. Other calls overtake bulk.

        `done` gets UNAVAILABLE if the link closes before the answer.
        """
        if self._output.queued_bytes > QUEUED_BYTES_MAX and len(call.body) > PART_BYTES_MIN:
            done(error("UNAVAILABLE", reason="the link is busy with other requests, retry"), b"")
            return
        self._last_id += 1
        self._waiting[self._last_id] = done
        self._output.send(msgspec.structs.replace(call, id=self._last_id), is_bulk=is_bulk)

    def _write(self, chunk: bytes) -> None:
        if not self.is_closed:
            self._pipe.write(chunk)

    def feed(self, chunk: bytes) -> None:
        """Handle bytes of the peer."""
        self.heard_s = self._clock.monotonic_s()
        try:
            frames = list(self._input.feed(chunk))
        except Mq9Error as failure:
            self.close(failure.text)
            return
        for frame, size in frames:
            if self.is_closed:
                return
            if frame.id == PROBE_ID:
                self._on_probe(frame)
            elif isinstance(frame, Call):
                self._serve(frame, size + PEER_CALL_BYTES)
            elif frame.code:
                problem = error_of_peer(frame.code, frame.body.decode(errors="replace"))
                self._finish(frame.id, problem, frame.body)
            else:
                self._finish(frame.id, None, frame.body)

    def _on_probe(self, frame: Call | Answer) -> None:
        """Answer a probe of the peer, or use the answer to an own one."""
        if isinstance(frame, Call):
            self._output.send(Answer(PROBE_ID, _CLOCK_MS.pack(int(self.heard_s * 1000))))
            return
        has_clock = not frame.code and len(frame.body) == _CLOCK_MS.size
        peer_clock_s = _CLOCK_MS.unpack(frame.body)[0] / 1000 if has_clock else None
        self._window.on_probe_answered(peer_clock_s)
        self._output.flush()

    def _finish(self, call_id: int, failure: Mq9Error | None, body: bytes = b"") -> None:
        """End an own call, unless it has ended already."""
        self._deadlines.pop(call_id, None)
        done = self._waiting.pop(call_id, None)
        if done is not None:
            done(failure, body)

    def _serve(self, call: Call, size: int) -> None:
        """Run a call of the peer. It counts with `size` until it has its answer."""
        self._serving_bytes += size
        answer = partial(self._answer, call.id, size)
        try:
            if self._serving_bytes > 2 * PEER_CALLS_BYTES_MAX:
                raise error(
                    "UNAVAILABLE", reason="the peer has too many requests of this cluster, retry"
                )
            self._on_call(call, answer)
        except Mq9Error as failure:
            answer(failure, b"")

    def _answer(self, call_id: int, size: int, failure: Mq9Error | None, body: bytes) -> None:
        """Send the answer to a call of the peer, or an error if the link cannot carry it."""
        self._serving_bytes -= size
        if self.is_closed:
            return
        if len(body) > PEER_FRAME_BYTES_MAX - PEER_CHUNK_BYTES:
            failure = error(
                "INVALID_REQUEST", reason="the reply is too large for the link: ask for less"
            )
        elif len(body) > PART_BYTES_MIN and self._unsent_bytes() > PEER_CALLS_BYTES_MAX:
            failure = error("UNAVAILABLE", reason="the link is busy with other replies, retry")
        if failure is None:
            self._output.send(Answer(call_id, body))
        else:
            self._output.send(Answer(call_id, failure.text.encode(), failure.code))

    def _unsent_bytes(self) -> int:
        return self._output.queued_bytes + self._pipe.unsent_bytes()

    def _uncongested_s(self) -> float:
        """Return the time on a clock that stands still while the network works off a backlog."""
        return self._clock.monotonic_s() - self._congested_s

    def _restart_deadline(self, call_id: int) -> None:
        """Give a call its full time, and move it to the end of the sorted deadlines."""
        if call_id in self._waiting:
            self._deadlines.pop(call_id, None)
            self._deadlines[call_id] = self._uncongested_s() + PEER_CALL_S_MAX

    def tick(self) -> None:
        """Show that this side is alive, and end what is late."""
        now_s = self._clock.monotonic_s()
        if now_s - self.heard_s > PEER_SILENCE_S_MAX:
            self.close(f"it has sent nothing for {PEER_SILENCE_S_MAX:g} s")
            return
        if self._window.is_congested:
            self._congested_s += now_s - self._ticked_s
        self._ticked_s = now_s
        if self._waiting and not self._window.is_probing:
            self._output.probe()  # It shows whether the answers wait in the network.
        else:
            self._output.keep_alive()
        self._end_late_calls()

    def _end_late_calls(self) -> None:
        now_s = self._uncongested_s()
        late = takewhile(lambda call_id: self._deadlines[call_id] <= now_s, self._deadlines)
        for call_id in list(late):
            self._finish(call_id, error("UNAVAILABLE", reason="the peer has not answered"))

    def close(self, reason: str) -> None:
        """End the link, and the calls that wait. The peer may have executed them."""
        if self.is_closed:
            return
        self.is_closed = True
        self._output.close()
        self._input.close()
        self._pipe.on_link_closed(reason)
        on_closed, self._on_closed = self._on_closed, ignore_result  # It refers to this link.
        on_closed(reason)
        for call_id in list(self._waiting):
            failure = error("UNAVAILABLE", reason=f"the link to the peer has closed: {reason}")
            self._finish(call_id, failure)
