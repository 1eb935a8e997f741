"""The frames of a link: the order in which they leave, and their division into parts. No I/O.

Each direction is a stream of frames: the size as u32, and a `Call`, an `Answer` or a `Part` as
msgpack. An empty frame shows that the other side is alive.

A frame is *bulk* (an ordinary batch) or *urgent* (everything else). A small urgent frame leaves at
once. The others wait for the window (window.py), and travel in parts if they do not fit.

While both kinds wait, three of four parts belong to urgent frames. If a client repeats a large
request, or asks again for a large reply, the frame that is under way gets a further id, and the
receiver handles it once for each id.
"""

import struct
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from broker_node.core import ignore_result
from broker_node.features.federation.window import PART_BYTES_MIN, SendWindow
from broker_node.features.federation.wire import Answer, Call, Number, read
from mq9.common.config.limits import (
    PEER_CALL_BYTES,
    PEER_CALLS_BYTES_MAX,
    PEER_CHUNK_BYTES,
    PEER_FRAME_BYTES_MAX,
)
from mq9.errors import error

PROBE_ID: Final = 0  # The ids of other calls begin at 1.
QUEUED_BYTES_MAX: Final = 2 * PEER_CALLS_BYTES_MAX  # With more, a link takes no large call.
# The frames that a correct peer has begun are among those that it has queued.
_INCOMPLETE_BYTES_MAX: Final = 2 * (QUEUED_BYTES_MAX + PEER_FRAME_BYTES_MAX)
_IDS_MAX: Final = 64  # of one frame
_BULK_EVERY: Final = 4  # Bulk gets every fourth frame, so that large calls cannot stop it.
_SIZE: Final = struct.Struct(">I")


class Part(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """The next bytes of an encoded call or answer. Append fields with defaults.

    The first id and `is_answer` identify the frame. Further ids are those of equal frames.
    """

    ids: Annotated[list[Number], msgspec.Meta(min_length=1, max_length=_IDS_MAX)]
    is_answer: bool
    is_last: bool
    data: memoryview  # A view saves a copy on each side.


_frames: Final = msgspec.msgpack.Decoder(Call | Answer | Part)
_whole_frames: Final = msgspec.msgpack.Decoder(Call | Answer)


def _with_size(data: bytes) -> bytes:
    return _SIZE.pack(len(data)) + data


_PROBE: Final = _with_size(msgspec.msgpack.encode(Call(PROBE_ID, "PROBE", b"", b"")))


@dataclass(slots=True)
class _Outgoing:
    """An encoded frame that waits for capacity in the window."""

    data: bytes
    ids: list[int]
    is_answer: bool
    is_divided: bool  # Then only its parts have the ids, so equal frames have equal `data`.
    offset: int = 0  # of the next part


class FrameWriter:
    """Writes frames as the window permits. Waiting frames alternate, part by part.

    `queued_bytes` counts each waiting frame in full, until its last part is written.
    """

    def __init__(
        self,
        window: SendWindow,
        write: Callable[[bytes], None],
        on_call_written: Callable[[int], None],
    ) -> None:
        """`on_call_written` gets the id of each call whose last byte is written."""
        self.queued_bytes = 0
        self._window = window
        self._write = write
        self._on_call_written = on_call_written
        self._urgent: deque[_Outgoing] = deque()
        self._bulk: deque[_Outgoing] = deque()
        self._by_data: dict[bytes, _Outgoing] = {}  # the divided frames in `_urgent`
        self._picks = 0

    def send(self, frame: Call | Answer, *, is_bulk: bool = False) -> None:
        """Write a frame, or queue it."""
        # While a frame waits, the parts can shrink to their minimum.
        whole_bytes_max = (
            self._window.whole_bytes_max if self._window.has_capacity else PART_BYTES_MIN
        )
        is_divided = len(frame.body) > whole_bytes_max
        data = msgspec.msgpack.encode(msgspec.structs.replace(frame, id=0) if is_divided else frame)
        outgoing = _Outgoing(data, [frame.id], isinstance(frame, Answer), is_divided)
        may_skip_queue = not is_bulk and len(frame.body) <= PART_BYTES_MIN
        if may_skip_queue:
            self._write_next(outgoing)
            return
        if is_divided and not is_bulk:
            # A client that has timed out repeats its request. A second copy would slow the first
            # one down, and so on, until the link carries only repetitions.
            equal = self._by_data.get(data)
            if equal is not None and len(equal.ids) < _IDS_MAX:
                equal.ids.append(frame.id)
                return
            self._by_data[data] = outgoing
        queue = self._bulk if is_bulk else self._urgent
        queue.append(outgoing)
        self.queued_bytes += len(data) + PEER_CALL_BYTES
        self.flush()

    def flush(self) -> None:
        """Write waiting frames until the window is full."""
        while (self._urgent or self._bulk) and self._window.has_capacity:
            self._picks += 1
            is_bulk_due = not self._urgent or self._picks % _BULK_EVERY == 0
            queue = self._bulk if is_bulk_due and self._bulk else self._urgent
            outgoing = queue.popleft()
            if not self._write_next(outgoing):
                queue.append(outgoing)
                continue
            self.queued_bytes -= len(outgoing.data) + PEER_CALL_BYTES
            if queue is self._urgent and self._by_data.get(outgoing.data) is outgoing:
                del self._by_data[outgoing.data]

    def _write_next(self, outgoing: _Outgoing) -> bool:
        """Write a whole frame or its next part, and return whether the frame is complete."""
        data = outgoing.data
        is_last = True
        if outgoing.is_divided:
            start = outgoing.offset
            outgoing.offset += self._window.part_bytes
            is_last = outgoing.offset >= len(data)
            view = memoryview(data)[start : outgoing.offset]
            part = Part(outgoing.ids, outgoing.is_answer, is_last, view)
            data = msgspec.msgpack.encode(part)
        self._write_frame(data)
        if is_last and not outgoing.is_answer:
            for call_id in outgoing.ids:
                self._on_call_written(call_id)
        return is_last

    def _write_frame(self, data: bytes) -> None:
        """Write one frame with its size, and then a probe if one is due."""
        self._window.on_written(len(data))
        probe = b""
        if self._window.needs_probe:
            self._window.on_probe_written(len(data))
            probe = _PROBE
        stream = b"".join((_SIZE.pack(len(data)), data, probe))
        # The peer hears only complete chunks, and closes a link that seems silent.
        chunk_bytes = min(self._window.size_bytes, PEER_CHUNK_BYTES)
        for start in range(0, len(stream), chunk_bytes):
            self._write(stream[start : start + chunk_bytes])

    def probe(self) -> None:
        """Write a probe, although no frame needs one."""
        self._window.on_probe_written(0)
        self._write(_PROBE)

    def keep_alive(self) -> None:
        self._write(_with_size(b""))

    def close(self) -> None:
        """Drop the waiting frames, and the callbacks, which form a cycle with the link."""
        self._write = self._on_call_written = ignore_result
        self._urgent.clear()
        self._bulk.clear()
        self._by_data.clear()


class FrameReader:
    """Finds the calls and answers in the bytes of the peer."""

    def __init__(self, on_answer_part: Callable[[int], None]) -> None:
        """`on_answer_part` gets the id of each call whose answer makes progress."""
        self._on_answer_part = on_answer_part
        self._buffer = bytearray()
        # The parts so far of each divided frame, by `is_answer` and its first id.
        self._incomplete: dict[tuple[bool, int], bytearray] = {}
        self._incomplete_bytes = 0

    def close(self) -> None:
        """Drop the callback, which forms a cycle with the link."""
        self._on_answer_part = ignore_result

    def feed(self, chunk: bytes) -> Iterator[tuple[Call | Answer, int]]:
        """Yield each frame that the chunk completes, with its size. Raises INVALID_REQUEST."""
        buffer = self._buffer
        buffer += chunk
        while len(buffer) >= _SIZE.size:
            end = _SIZE.size + _SIZE.unpack_from(buffer)[0]
            if end > PEER_FRAME_BYTES_MAX:
                raise error("INVALID_REQUEST", reason="it has sent a frame that is too large")
            if end > len(buffer):
                return
            data = bytes(memoryview(buffer)[_SIZE.size : end])
            del buffer[:end]
            if not data:
                continue
            frame = read(_frames, data)
            if isinstance(frame, Part):
                yield from self._add(frame)
            else:
                yield frame, len(data)

    def _add(self, part: Part) -> Iterator[tuple[Call | Answer, int]]:
        """Collect a part. After the last one, yield its frame once for each id."""
        key = part.is_answer, part.ids[0]
        if key not in self._incomplete:
            self._incomplete[key] = bytearray()
            self._incomplete_bytes += PEER_CALL_BYTES
        data = self._incomplete[key]
        data += part.data
        self._incomplete_bytes += len(part.data)
        if len(data) > PEER_FRAME_BYTES_MAX or self._incomplete_bytes > _INCOMPLETE_BYTES_MAX:
            raise error("INVALID_REQUEST", reason="its incomplete frames are too large")

        if part.is_last:
            del self._incomplete[key]
            self._incomplete_bytes -= len(data) + PEER_CALL_BYTES
            frame = read(_whole_frames, bytes(data))
            for frame_id in part.ids:
                yield msgspec.structs.replace(frame, id=frame_id), len(data)
        elif part.is_answer:
            for call_id in part.ids:
                self._on_answer_part(call_id)
