"""Copies the messages of other streams, the *origins*, into a stream with `mirror` or `sources`.

Each origin has a `Copier`. It long-polls the origin (copy_reads.py), and stages the messages of the
reply (copy_writer.py). The same commit stores its *position*: the creation time of the origin, and
the last sequence that was read. So after any failure, copying continues at the stored position, and
the origin stores nothing.

See docs/design/jetstream.md#mirrors.
"""

import hashlib
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.core import STREAM_PREFIX, Activity, Table, Timer, verified_payload, with_checksum
from broker_node.protocols.jetstream.streams.config import (
    SECOND_NS,
    Source,
    StreamConfig,
    milliseconds,
)
from broker_node.protocols.jetstream.streams.copy_reads import READ, Part, Read, on_read
from broker_node.protocols.jetstream.streams.copy_writer import CopyWriter
from broker_node.protocols.jetstream.streams.errors import JetStreamError, converted
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.rights import to_copy
from broker_node.protocols.jetstream.streams.stream_keys import copy_position_key
from broker_node.protocols.jetstream.streams.stream_trimmer import Job
from broker_node.protocols.jetstream.streams.stream_writer import PAIR
from mq9.common.config.limits import (
    SCANS_S,
    STREAM_COPY_BYTES,
    STREAM_COPY_RETRY_S,
    STREAM_POSITIONS_MAX,
    STREAM_REMOVED_ROWS,
)
from mq9.errors import Mq9Error, NotLoaded, error

if TYPE_CHECKING:
    from broker_node.core import Partition
    from broker_node.protocols.jetstream.streams.stream import Stream

MIRROR: Final = Activity("mirror")
SOURCE: Final = Activity("source")

_DIGEST_BYTES: Final = 16
_NO_ORIGIN: Final = 10059  # the error "stream not found"
_PAUSE_S_MAX: Final = 8.0
_NO_ORIGIN_PAUSE_S_MAX: Final = 300.0  # the directory ends this pause when the origin is created


def check_places(partition: Partition, account: str, more: int) -> None:
    """Raise 10026 if the account cannot have so many more origins.

    Each causes work like a consumer, and counts as one.
    """
    if more > 0 and not partition.parts[StreamHost].consumer_places.has_capacity(account, more):
        raise JetStreamError(
            400,
            10026,
            "maximum consumers limit reached: each mirror and each source counts as a consumer",
        )


def _digests(source: Source) -> list[bytes]:
    """Return the two hashes that name the rows of a source.

    The first row has the position. The second one exists if the origin was created again, so that
    `opt_start_seq` no longer applies.
    """
    return [
        hashlib.sha256(source.identity + end).digest()[:_DIGEST_BYTES] for end in (b"", b" again")
    ]


def stored_positions(stream: Stream) -> list[tuple[bytes, int, int]]:
    """Return the arguments of `stage_position` for each present origin."""
    positions = []
    digests = [digest for source in stream.config.origins for digest in _digests(source)]
    for digest in dict.fromkeys(digests):
        key = copy_position_key(stream.mailbox.id, digest)
        row = stream.writer.store.get(Table.SUBJECT, key)
        if row is not None:
            created_ms, position = PAIR.unpack(verified_payload(key, row))
            positions.append((digest, created_ms, position))
    return positions


def stage_position(stream: Stream, digest: bytes, created_ms: int, position: int) -> None:
    """Stage that the origin with this creation time is read up to `position`."""
    # A digest from an archive can have any length.
    key = copy_position_key(stream.mailbox.id, digest[-_DIGEST_BYTES:].rjust(_DIGEST_BYTES))
    stream.mailbox.backend.commit.batch.put(
        Table.SUBJECT, key, with_checksum(key, PAIR.pack(created_ms, position))
    )


class StreamCopiers:
    """The copiers of one stream. Each takes the place of a consumer until it is stopped."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._copiers: list[Copier] = []

    def use(self, config: StreamConfig) -> None:
        """Begin again at the stored positions, with this configuration."""
        self.stop()
        if self._stream.is_closed:
            return
        self._copiers = [
            Copier(self._stream, source, number) for number, source in enumerate(config.origins, 1)
        ]
        self._stream.host.consumer_places.add(
            self._stream.mailbox.definition.account, len(self._copiers)
        )
        if self._copiers and not config.sealed:
            # The stream may still be loading.
            self._stream.host.steps.run_later(
                self._stream.account, partial(self._start, self._copiers)
            )

    def _start(self, copiers: list[Copier]) -> None:
        if copiers is not self._copiers or self._stream.is_closed:
            return
        self._delete_unused_positions()
        for copier in copiers:
            # After this commit, the store has the positions that earlier copiers have staged.
            self._stream.writer.commit(copier.on_stored)

    def _delete_unused_positions(self) -> None:
        """Delete the positions of removed sources if there are too many rows.

        Otherwise they stay, so that a source continues if it is added again.
        """
        mailbox = self._stream.mailbox
        first = copy_position_key(mailbox.id, b"")
        end = copy_position_key(mailbox.id, b"\xff" * (_DIGEST_BYTES + 1))
        keys = mailbox.backend.store.keys(Table.SUBJECT, first, end, 2 * STREAM_POSITIONS_MAX)
        if len(keys) <= STREAM_POSITIONS_MAX:
            return
        used = {key for copier in self._copiers for key in copier.keys}
        for key in set(keys) - used:
            mailbox.backend.commit.batch.delete(Table.SUBJECT, key)

    def stop(self) -> None:
        """Store no more copies."""
        for copier in self._copiers:
            if not copier.is_stopped:
                copier.stop()
                self._stream.host.consumer_places.add(self._stream.mailbox.definition.account, -1)

    def refer_weakly(self, stream: Stream) -> None:
        """See `Stream.end_cycles`."""
        self._stream = stream
        self._copiers = []

    def info(self) -> dict[str, Any]:
        """The fields `mirror` and `sources` of STREAM.INFO."""
        infos = [copier.info() for copier in self._copiers]
        if not infos:
            return {}
        return {"sources": infos} if self._stream.config.mirror is None else {"mirror": infos[0]}


class Copier:
    """Copies the messages of one origin.

    It repeats three steps: `_request` asks for the messages after the stored position, `_take`
    stages those of the reply, and `on_stored` follows their commit. The next request waits for that
    commit, so no flow control is needed. After a failure, `_retry` pauses before it.

    The stored creation time reveals a recreated origin, which a source reads from the start, and a
    mirror after its own last sequence.
    """

    def __init__(self, stream: Stream, source: Source, number: int) -> None:
        self._stream = stream
        self._source = source
        self._origin = STREAM_PREFIX + source.name.encode()
        self._writer = CopyWriter(stream, source)
        self._digest, self._again_digest = _digests(source)
        self._key = copy_position_key(stream.mailbox.id, self._digest)
        self._again_key = copy_position_key(stream.mailbox.id, self._again_digest)
        self.keys = [self._key, self._again_key]
        self.is_stopped = False
        self._lag = 0  # at most so many messages are left to copy
        self._replied_s: float | None = None  # the time of the origin's last reply
        self._failure: Mq9Error | None = None  # the last error since that reply
        self._pause_s = STREAM_COPY_RETRY_S
        self._timer: Timer | None = None
        # Names the copier among the activities that have stopped because they lack a right.
        self._stop_key = (
            SOURCE if stream.config.mirror is None else MIRROR,
            stream.mailbox.address,
            f"{number} {source.name}",
        )
        self._needs = to_copy(stream.name, source)

    def stop(self) -> None:
        """Stop copying, because the stream or its configuration has ended."""
        self.is_stopped = True
        self._end_pause()
        self._stream.partition.mailboxes.stops.forget(*self._stop_key)

    def info(self) -> dict[str, Any]:
        """The state, as STREAM.INFO shows it.

        `active` is the time since the last reply of the origin.
        """
        source = self._source
        now_s = self._stream.partition.clock.monotonic_s()
        active = (
            -1 if self._replied_s is None else max(int((now_s - self._replied_s) * SECOND_NS), 1)
        )
        optional = {
            "filter_subject": source.filter_subject,
            "subject_transforms": source.subject_transforms,
            "error": self._failure and converted(self._failure).body,
        }
        present = {name: value for name, value in optional.items() if value}
        return {"name": source.name, "lag": self._lag, "active": active} | present

    def on_stored(self, failure: Mq9Error | None) -> None:
        """Continue after the last staged message of this origin, or retry after a failure."""
        if failure is None:
            self._resume()
        elif isinstance(failure, NotLoaded):  # The next message needs the verdict of a guard.
            failure.load(self.on_stored, self._stream.account)
        else:
            self._retry(failure)

    def _resume(self) -> None:
        self._end_pause()
        self._stream.host.steps.run_later(self._stream.account, self._request)

    def _retry(self, failure: Mq9Error) -> None:
        """Request again after a pause, which doubles with each failure."""
        self._failure = failure
        partition = self._stream.partition
        if self.is_stopped:
            return
        is_watched = False
        if converted(failure).err_code == _NO_ORIGIN:
            is_watched = self._stream.host.directory.watch(self._source.name, self._resume)
        pause_s = min(self._pause_s, _NO_ORIGIN_PAUSE_S_MAX if is_watched else _PAUSE_S_MAX)
        self._timer = partition.timers.at(partition.clock.monotonic_s() + pause_s, self._resume)
        self._pause_s = 2 * pause_s

    def _end_pause(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._stream.host.directory.unwatch(self._source.name, self._resume)

    def _may_continue(self) -> bool:
        """Whether the copier runs and has its rights. Without a right, it waits for its return."""
        if self.is_stopped:
            return False
        stops = self._stream.partition.mailboxes.stops
        author = self._stream.mailbox.definition.author
        if stops.permits(*self._stop_key, author, self._needs, self._resume):
            return True
        self._failure = error("FORBIDDEN", reason=stops.reason(*self._stop_key))
        return False

    def _request(self) -> None:
        """Ask the origin for the messages after the stored position."""
        if not self._may_continue():
            return
        partition = self._stream.partition
        source = self._source
        try:
            store = self._stream.writer.store
            row = store.get(Table.SUBJECT, self._key)
            start_seq = source.opt_start_seq or 0
            if start_seq and store.get(Table.SUBJECT, self._again_key) is not None:
                start_seq = 0
            created_ms, position = (
                (0, 0) if row is None else PAIR.unpack(verified_payload(self._key, row))
            )
        except Mq9Error as failure:
            self._retry(failure)
            return
        start_ms = milliseconds(source.opt_start_time) if source.opt_start_time is not None else 0
        consumer = source.consumer.name if source.consumer is not None else ""
        may_wait = self._replied_s is not None and self._failure is None
        read = Read(
            origin=source.name,
            created_ms=created_ms,
            position=position,
            patterns=source.patterns,
            start_seq=start_seq,
            start_ms=start_ms,
            consumer=consumer,
            may_wait=may_wait,
            account=self._stream.account,
        )
        body = msgspec.msgpack.encode(read)
        done = partial(self._on_reply, read)
        if partition.shard is None:
            on_read(self._stream.owner, body, done)
        else:
            partition.request_leader(self._origin, READ, body, done)

    def _on_reply(self, read: Read, failure: Mq9Error | None, body: bytes) -> None:
        """Queue a reply as a step, or drop it if the account's waiting steps hold too much."""
        steps = self._stream.host.steps
        account = self._stream.account
        size_bytes = min(len(body), STREAM_COPY_BYTES)  # the largest message must fit too
        if steps.held_bytes.has_capacity(account, size_bytes):
            steps.run(account, partial(self._take, read, failure, body), size_bytes)
        else:
            self._retry(error("LIMIT_EXCEEDED", reason="messages that wait to be copied"))

    def _take(self, read: Read, failure: Mq9Error | None, body: bytes) -> None:
        """Store the messages in a reply of the origin, or request again if it has nothing new."""
        if not self._may_continue():
            return
        if failure is not None:
            self._retry(failure)
            return
        part = msgspec.msgpack.decode(body, type=Part)
        if part.refusal is not None:
            self._retry(JetStreamError(*part.refusal))
            return
        self._replied_s = self._stream.partition.clock.monotonic_s()
        self._failure = None
        self._lag = part.remaining + len(part.messages)
        if self._stream.config.mirror is not None and part.last_seq < self._stream.last_seq:
            reason = f"the mirror is ahead of {read.origin}, which was created again or restored"
            self._retry(JetStreamError(500, 10029, reason))
        elif (part.created_ms, part.position) == (read.created_ms, read.position):
            self._pause_s = STREAM_COPY_RETRY_S
            self._resume()
        else:
            with self._stream.mailbox.backend.commit.atomic():
                is_origin_recreated = read.created_ms not in (0, part.created_ms)
                if read.start_seq and is_origin_recreated:
                    stage_position(self._stream, self._again_digest, part.created_ms, 0)
                self._stream.trimmer.run(self._store(part), self.on_stored)

    def _store(self, part: Part) -> Job:
        """Store the messages of one reply of the origin, as a job.

        Each commit has the position of its last message. A message for which the stream has no
        capacity ends the job.
        """
        now_s = self._stream.partition.clock.monotonic_s
        end_s = now_s() + SCANS_S
        for original in part.messages:
            removals = self._writer.add(original)
            self._stage_position(part.created_ms, original.seq)
            self._lag -= 1
            yield from removals
            if len(self._stream.writer.removed) >= STREAM_REMOVED_ROWS or now_s() > end_s:
                yield 0
                end_s = now_s() + SCANS_S
            if self.is_stopped:
                return
        self._stage_position(part.created_ms, part.position)

    def _stage_position(self, created_ms: int, position: int) -> None:
        self._pause_s = STREAM_COPY_RETRY_S
        stage_position(self._stream, self._digest, created_ms, position)
