"""The archive: old messages in compressed blocks, and a reader that shows them as MESSAGE rows.

A block has one ARCHIVE row with a `Block`, which says which messages it contains, and where their
*content* is. The content is in a second row (`layout.archive_content_key`), or it is an object in
an S3-compatible store. It never changes. To delete a message, the broker removes its id from the
`Block`.

A message moves from MESSAGE to its block in one commit, which can happen between two reads.
`ArchiveReader` reads MESSAGE before ARCHIVE, and therefore finds it in at least one of them.
"""

import logging
import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression import zstd
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple, Protocol, cast

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.storage.downloads import Downloads, OnLoaded
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.layout import TIERS, archive_content_key, tier_range, unpack_message_key
from broker_node.storage.missing_objects import MissingObject, MissingObjects
from broker_node.storage.records import VERSION, unpack_message, verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import ARCHIVE_CACHE_BYTES, ARCHIVE_CONTENT_BYTES_MAX
from mq9.errors import Mq9Error, NotLoaded, StorageError, UnavailableError, error

log = logging.getLogger("mq9.archive")

_DIGEST_BYTES: Final = 16
# The memory of one cached message in addition to its record: its id, and the end of its record.
_ID_BYTES: Final = 100
_BLOCKS_PER_READ: Final = internal_bound("storage.archive.blocks_per_read", 4)
_RECHECK_S: Final = 10.0  # between two attempts to read one of the missing objects again
_ID: Final = struct.Struct(">Q")


class Block(msgspec.Struct, array_like=True, frozen=True):
    """An ARCHIVE row. Stored as a msgpack array: append fields with defaults."""

    ranges: tuple[int, ...] = ()  # the ids: first id, number of ids, first id, number of ids, ...
    first_ms: int = 0  # create time of the first message that the content has
    last_ms: int = 0  # and of the last one
    size: int = 0  # of the compressed content
    digest: bytes = b""  # of the compressed content
    # The URL of the content in an S3-compatible store. If it is empty, the content is in a row.
    object: str = ""

    @property
    def first_id(self) -> int:
        return self.ranges[0]

    @property
    def last_id(self) -> int:
        return self.ranges[-2] + self.ranges[-1] - 1

    def ids(self, start: int = 0, stop: int = 1 << 63) -> Iterator[int]:
        """Yield the ids of the undeleted messages with start <= id < stop, in ascending order."""
        for first, count in zip(self.ranges[::2], self.ranges[1::2], strict=True):
            yield from range(max(first, start), min(first + count, stop))

    def __contains__(self, msg_id: int) -> bool:
        return any(True for _ in self.ids(msg_id, msg_id + 1))

    @property
    def count(self) -> int:
        """Number of messages that are not deleted."""
        return sum(self.ranges[1::2])


_blocks: Final = msgspec.msgpack.Decoder(Block)
encode_block: Final = msgspec.msgpack.Encoder().encode


def decode_block(key: bytes, row: bytes) -> Block:
    """Return the block in an ARCHIVE row. Raises DATA_DAMAGED."""
    return _blocks.decode(verified_payload(key, row))


def ranges_of(ids: Iterable[int]) -> tuple[int, ...]:
    """Return ascending ids in the form of `Block.ranges`."""
    ranges: list[int] = []
    for msg_id in ids:
        if ranges and ranges[-2] + ranges[-1] == msg_id:
            ranges[-1] += 1
        else:
            ranges += (msg_id, 1)
    return tuple(ranges)


# --- Contents -------------------------------------------------------------------------------------


class _Content(msgspec.Struct, array_like=True, frozen=True):
    """A content before compression. It names its mailbox, so that an object can be read alone."""

    version: int  # of the records
    mailbox: int
    tier: int
    ranges: tuple[int, ...]
    sizes: tuple[int, ...]  # of the records
    records: bytes  # payloads of MESSAGE rows, one after the other


_contents: Final = msgspec.msgpack.Decoder(_Content)


class Content(NamedTuple):
    """The messages of a block."""

    positions: dict[int, int]  # msg_id -> number of the record
    ends: list[int]  # of the records; the first one is 0
    records: bytes

    def record(self, key: bytes, msg_id: int) -> bytes:
        """Return the stored value of the MESSAGE row `key`.

        If the content is corrupt, the value is empty, which readers treat as a corrupt record.
        """
        position = self.positions.get(msg_id)
        if position is None:
            return b""
        return with_checksum(key, self.records[self.ends[position] : self.ends[position + 1]])

    @property
    def memory_bytes(self) -> int:
        return len(self.records) + _ID_BYTES * len(self.positions)


def digest_of(data: bytes) -> bytes:
    """Return the digest of a compressed content, which names it in the cache and in S3."""
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()


def pack_content(mailbox: int, tier: int, ranges: tuple[int, ...], records: list[bytes]) -> bytes:
    """Compress the payloads of MESSAGE rows. `ranges` are their ids, as in a `Block`."""
    content = _Content(VERSION, mailbox, tier, ranges, tuple(map(len, records)), b"".join(records))
    # One call writes the size into the frame, which `unpack_content` requires.
    return zstd.compress(msgspec.msgpack.encode(content))


def unpack_content(data: bytes, block: Block) -> Content:
    """Decompress a content. Raises DATA_DAMAGED if it is not that of the block, or too large."""
    name = f"archived content {block.digest.hex()}"
    if digest_of(data) != block.digest:
        raise error("DATA_DAMAGED", reason=f"{name} has the wrong checksum")
    try:
        # The type stubs omit the None for a frame that does not state its size.
        size = cast(int | None, zstd.get_frame_info(data).decompressed_size)
        if size is None or size > ARCHIVE_CONTENT_BYTES_MAX:
            reason = f"{name} has {size or 'an unknown number of'} bytes after decompression"
            raise error("DATA_DAMAGED", reason=reason)
        # Unlike `zstd.decompress`, this reads no further frame, whose size nobody has checked.
        decompressor = zstd.ZstdDecompressor()
        packed = decompressor.decompress(data, max_length=size + 1)
        if not decompressor.eof:
            raise error("DATA_DAMAGED", reason=f"{name} does not have the size that it states")
        content = _contents.decode(packed)
    except (zstd.ZstdError, msgspec.MsgspecError) as failure:
        raise error("DATA_DAMAGED", reason=f"{name}: {failure}") from None
    if content.version != VERSION:
        raise error("DATA_DAMAGED", reason=f"{name} has version {content.version}")
    positions = {msg_id: position for position, msg_id in enumerate(Block(content.ranges).ids())}
    return Content(positions, list(accumulate(content.sizes, initial=0)), content.records)


class ObjectStore(Protocol):
    """The S3-compatible store of the archive (s3_archive.py). `done` runs later, on the loop."""

    url: str  # of all new objects, without a slash at the end

    def is_ready(self) -> bool:
        """Whether to upload more now: not while too many uploads wait, nor soon after a failure."""

    def read(self, url: str, size: int, done: Callable[[Mq9Error | None, bytes], None]) -> None:
        """Read an object of `size` bytes. The content is empty if the object does not exist."""

    def write(self, url: str, data: bytes, done: Callable[[Mq9Error | None], None]) -> None:
        """Create or replace an object. Success means that the same content was read back."""

    def delete(self, urls: Sequence[str], done: Callable[[set[str], set[str]], None]) -> None:
        """Delete objects. `done` gets the URLs that are gone, and those that the store refused."""


def relocated(url: str, archive_url: str) -> str:
    """Return the URL that an object has in a replica of its archive: `archive_url/MAILBOX/NAME`."""
    return "/".join((archive_url, *url.split("/")[-2:]))


class _CorruptObject(UnavailableError):
    """An object is missing or has another content. Only `problem`, for the log, says which.

    No replica has another copy, so this must not look like corruption of this broker's disk.
    """

    def __init__(self, problem: str) -> None:
        reason = "archived messages are damaged; the log of the broker names their object"
        failure = error("UNAVAILABLE", reason=reason)
        super().__init__(failure.code, failure.text, status=failure.status)
        self.problem = problem


class ContentCache:
    """The cache of block contents, with the downloads that fill it. A broker has only one."""

    def __init__(
        self, objects: ObjectStore | None = None, bytes_max: int = ARCHIVE_CACHE_BYTES
    ) -> None:
        self._downloads = Downloads(objects, self._on_read) if objects is not None else None
        self._url = objects.url if objects is not None else ""
        self.missing = MissingObjects()
        self._next_check_s = 0.0
        self._is_closed = False
        self.bytes_max = bytes_max
        self._bytes = 0
        # by digest, least recently used first
        self._cache: OrderedDict[bytes, Content] = OrderedDict()

    def find(self, key: bytes, block: Block) -> Content | None:
        """Return the content of a block if it is cached. Raises NotLoaded if it is only in S3."""
        content = self._cache.get(block.digest)
        if content is not None:
            self._cache.move_to_end(block.digest)
        elif block.object:
            raise NotLoaded(partial(self.load, key, block))
        return content

    def add(self, block: Block, data: bytes) -> Content:
        """Keep a content in memory as long as there is free space. Raises DATA_DAMAGED."""
        content = unpack_content(data, block)
        self._cache[block.digest] = content
        self._bytes += content.memory_bytes
        while self._bytes > self.bytes_max and len(self._cache) > 1:
            _, evicted = self._cache.popitem(last=False)
            self._bytes -= evicted.memory_bytes
        return content

    def close(self) -> None:
        """Fail the waiting downloads, because the broker stops."""
        self._is_closed = True
        if self._downloads is not None:
            self._downloads.close()

    def check_missing(self, store: Store, now_s: float) -> None:
        """Notice from time to time that a missing object is back, or is no longer needed."""
        if not self.missing.by_key or now_s < self._next_check_s:
            return
        self._next_check_s = now_s + _RECHECK_S
        with suppress(StorageError):  # The next reader of a corrupt row reports it.
            self.missing.keep_only(partial(store.get, Table.ARCHIVE))
            key = next(iter(self.missing.by_key), b"")
            if key and (row := store.get(Table.ARCHIVE, key)):
                self.load(key, decode_block(key, row), ignore_result, "")

    def load(self, key: bytes, block: Block, done: OnLoaded, account: str) -> None:
        """Download the content of a block."""
        self.examine(key, block, lambda failure, _: done(failure), account)

    def examine(
        self,
        key: bytes,
        block: Block,
        done: Callable[[Mq9Error | None, MissingObject | None], None],
        account: str,
    ) -> None:
        """Like `load`, and also tell `done` if the cause of a failure is a missing object.

        The object is looked for below --archive, and then where it was uploaded. The digest proves
        that it is the right one.
        """
        downloads = self._downloads
        if downloads is None:
            reason = f"the messages are in {block.object}, and the broker runs without --archive"
            done(error("UNAVAILABLE", reason=reason), None)
            return
        own = msgspec.structs.replace(block, object=relocated(block.object, self._url))

        def on_own(failure: Mq9Error | None) -> None:
            if failure is None or own == block or self._is_closed:
                finish(failure, failure)
            else:
                downloads.load(block, partial(finish, failure), account)

        def finish(own_failure: Mq9Error | None, failure: Mq9Error | None) -> None:
            missing = None
            if failure is None:
                self.missing.by_key.pop(key, None)
            elif isinstance(own_failure, _CorruptObject):
                may_exist = not isinstance(failure, _CorruptObject)
                missing = MissingObject(own.object, may_exist_elsewhere=may_exist)
                self.missing.add(key, missing, own_failure.problem)
            done(failure, missing)

        downloads.load(own, on_own, account)

    def _on_read(self, block: Block, failure: Mq9Error | None, data: bytes) -> Mq9Error | None:
        """Cache a downloaded content, and return the error for the waiting requests, if any."""
        if failure is not None or block.digest in self._cache:
            return failure
        try:
            self.add(block, data)
        except Mq9Error as corruption:
            return _CorruptObject(corruption.text if data else "it does not exist")
        return None


# --- Reading --------------------------------------------------------------------------------------


class ArchiveReader:
    """Reads like a `Store`, in which the table MESSAGE includes the archived messages.

    A range of messages must be within one tier. `get`, `scan` and `created_ms` raise NotLoaded if
    the next message is in an object that must be downloaded first.

    Only mailboxes with an archive use it.
    """

    def __init__(self, store: Store, contents: ContentCache | None = None) -> None:
        self._store = store
        self.contents = contents or ContentCache()

    def get(self, table: Table, key: bytes) -> bytes | None:
        value = self._store.get(table, key)
        if table != Table.MESSAGE or value is not None:
            return value
        msg_id = _id_in_key(key)
        for block_key, block in self._blocks(key):  # Only the first block can contain the message.
            return self._content(block_key, block).record(key, msg_id) if msg_id in block else None
        return None

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        rows = self._store.scan(table, start, stop, limit, bytes_max)
        if table != Table.MESSAGE or limit <= 0:
            return rows
        if len(rows) == limit or sum(len(value) for _, value in rows) >= bytes_max:
            stop = rows[-1][0]  # The scan has reached a limit, so no later message can be in it.
        return self._with_archived(dict(rows), start, stop, limit, bytes_max)

    def _with_archived(
        self, found: dict[bytes, bytes], start: bytes, stop: bytes, limit: int, bytes_max: int
    ) -> list[Row]:
        """Return the result of a scan that has `found` these messages outside the archive."""
        tier_prefix, start_id, stop_id = start[:-8], _id_in_key(start), _id_in_key(stop)
        count = size = 0  # of the archived messages
        for block_key, block in self._blocks(start):
            if block.first_id >= stop_id or count >= limit or size >= bytes_max:
                break
            ids = block.ids(start_id, stop_id)
            first_id = next(ids, None)
            if first_id is None:
                continue
            try:
                content = self._content(block_key, block)
            except NotLoaded:
                # The caller gets the messages before this block. Its next scan begins here, and
                # waits for the download.
                first_key = tier_prefix + _ID.pack(first_id)
                found = {key: value for key, value in found.items() if key < first_key}
                if not found:
                    raise
                break
            for msg_id in chain((first_id,), ids):
                key = tier_prefix + _ID.pack(msg_id)
                found[key] = value = content.record(key, msg_id)
                count += 1
                size += len(value)
                if count >= limit or size >= bytes_max:
                    break
        return _limited_rows(found, limit, bytes_max) if count else list(found.items())

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        keys = self._store.keys(table, start, stop, limit)
        if table != Table.MESSAGE or limit <= 0:
            return keys
        if len(keys) == limit:
            stop = keys[-1]  # as in `scan`
        tier_prefix, start_id, stop_id = start[:-8], _id_in_key(start), _id_in_key(stop)
        archived: list[bytes] = []
        for _, block in self._blocks(start):
            if block.first_id >= stop_id or len(archived) >= limit:
                break
            archived += (tier_prefix + _ID.pack(msg_id) for msg_id in block.ids(start_id, stop_id))
        return sorted({*archived, *keys})[:limit] if archived else keys

    def last_id(self, mailbox: int, until_id: int) -> int:
        """Return the highest id of an archived message up to `until_id`, or 0 if there is none."""
        blocks: list[Block] = []
        for tier in range(TIERS):
            # The message is in the block that contains the next id, or in the one before it.
            start, stop = tier_range(mailbox, tier, 0, until_id)
            blocks += (block for _, block in islice(self._blocks(stop), 1))
            row = self._store.last(Table.ARCHIVE, start, stop)
            if row is not None:
                blocks.append(decode_block(*row))
        ids = (msg_id for block in blocks for msg_id in block.ids(stop=until_id + 1))
        return max(ids, default=0)

    def created_ms(self, key: bytes, compared_ms: int = 0) -> int:
        """Return the create time of a message, or a stand-in for it; 0 if it does not exist.

        The stand-in is on the same side of `compared_ms` as the real time. It saves reading the
        content, unless the block has messages from both before and after `compared_ms`.
        """
        row = self._store.get(Table.MESSAGE, key)
        if row is None:
            block_key, block = next(self._blocks(key), (b"", Block()))
            if _id_in_key(key) not in block:
                return 0
            if block.first_ms >= compared_ms:
                return block.first_ms
            if block.last_ms < compared_ms:
                return block.last_ms
            row = self._content(block_key, block).record(key, _id_in_key(key))
        return unpack_message(key, row).create_ms

    def _blocks(self, key: bytes) -> Iterator[tuple[bytes, Block]]:
        """Yield the blocks of a tier with their keys, from the one that may contain `key` on."""
        stop = key[:-8] + b"\xff" * 8
        while rows := self._store.scan(Table.ARCHIVE, key, stop, _BLOCKS_PER_READ):
            for row in rows:
                yield row[0], decode_block(*row)
            if len(rows) < _BLOCKS_PER_READ:
                return
            key = rows[-1][0] + b"\0"

    def _content(self, key: bytes, block: Block) -> Content:
        """Return the content of a block. A corrupt one is empty, so all its records are corrupt."""
        content = self.contents.find(key, block)
        if content is not None:
            return content
        mailbox, tier, last_id = unpack_message_key(key)
        content_key = archive_content_key(mailbox, tier, last_id)
        row, value = self._store.get_many([(Table.ARCHIVE, key), (Table.ARCHIVE, content_key)])
        # The content can have moved to S3 since `block` was read.
        if value is None and row is not None and decode_block(key, row).object:
            return self._content(key, decode_block(key, row))
        try:
            return self.contents.add(block, verified_payload(content_key, value or b""))
        except StorageError:
            return Content({}, [0], b"")


def _id_in_key(key: bytes) -> int:
    """Return the id in the key of a message or a block."""
    return int.from_bytes(key[-8:])


def _limited_rows(rows: dict[bytes, bytes], limit: int, bytes_max: int) -> list[Row]:
    """Return the first rows in key order, within the limits of `Store.scan`."""
    chosen: list[Row] = []
    size = 0
    for row in sorted(rows.items()):
        chosen.append(row)
        size += len(row[1])
        if len(chosen) >= limit or size >= bytes_max:
            break
    return chosen
