"""MAILBOX.PURGE.{address}: remove all messages, finished tasks, unused uploads or task groups.

The ids of uploads, task groups and delayed messages are secrets of their senders, so the owner of
the mailbox cannot name them. This command walks the rows of one kind instead, and examines each
item. It is not in the published protocol.
"""

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.copies import begin_sweep
from broker_node.mailbox.tasks.notes import DropCopies
from broker_node.partitions.partition import Partition
from broker_node.storage.archive import Block
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, pack_u64, tier_range, unpack_message_key, unpack_u64
from broker_node.storage.missing_objects import MissingObject
from broker_node.storage.object_rows import ObjectRow
from broker_node.storage.records import unpack_metadata
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, NotFound, NotLoaded, error
from mq9.protocol.headers import TASK_START, task_in
from mq9.protocol.replies import success
from mq9.protocol.requests import Count, decode

log = logging.getLogger("mq9.archive")

# One request examines this many items.
_PAGE: Final = internal_bound("reply.mailbox_purge.page", 1000)
_ROWS_PER_REMOVAL: Final = 20  # A scan reads this many rows in the time of one removal.
_is_position: Final = re.compile(r"(?:[0-9a-f]{2}){0,80}").fullmatch


class PurgeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MAILBOX.PURGE."""

    what: str | None = None
    user: str | None = None
    after: str | None = None
    until_id: Count | None = None  # Later messages stay.


class _Removals:
    """How many removals a request has staged, and the first failure of their commits."""

    def __init__(self) -> None:
        self.count = 0
        self.failure: Mq9Error | None = None

    def on_committed(self, failure: Mq9Error | None) -> None:
        self.failure = self.failure or failure


class _Kind(NamedTuple):
    """Where the items of one kind are stored, and how to remove one.

    A *position* is the part of a key after the id of the mailbox.
    """

    table: Table
    start: bytes  # The range of the positions.
    stop: bytes
    id_bytes: slice  # The part of a position that is the id of its item.
    # It gets the id and the user whose items go, and returns False if the item stays.
    remove: Callable[[Partition, Mailbox, bytes, str | None], bool]
    until_id: int | None = None  # of messages: the last one that goes


def _remove_upload(partition: Partition, mailbox: Mailbox, digest: bytes, user: str | None) -> bool:
    return partition.mailboxes.large_objects.remove_upload(mailbox, digest, user)


def _remove_group(
    partition: Partition,
    mailbox: Mailbox,
    group: bytes,
    user: str | None,
    *,
    with_tasks: bool = False,
) -> bool:
    return partition.tasks.groups.remove_idle(mailbox, group, user, with_tasks=with_tasks)


def _remove_delayed(partition: Partition, mailbox: Mailbox, delay_id: bytes, _: str | None) -> bool:
    delay = partition.delay_queue.lookup(mailbox, unpack_u64(delay_id))
    if delay is None or not delay.due_ms:
        return False
    if delay.task:
        partition.tasks.cancel(
            mailbox,
            delay.task,
            "the owner of the mailbox has removed its delayed messages",
            ignore_result,
        )
    else:
        partition.delay_queue.cancel(mailbox, unpack_u64(delay_id), ignore_result)
    return True


def _remove_message(partition: Partition, mailbox: Mailbox, position: bytes, _: str | None) -> bool:
    key, msg_id = pack_u64(mailbox.id) + position, unpack_u64(position[1:])
    row = mailbox.store.get(Table.MESSAGE, key)
    if row is None:
        return False
    header = unpack_metadata(key, row).header
    has_task = header.startswith(TASK_START) and partition.is_needed(
        mailbox, task_in(header), msg_id
    )
    if has_task and partition.tasks.get(mailbox, task_in(header)).record.cleanup_of:
        return False  # This very request may have caused the clean-up.
    if has_task:
        partition.tasks.cancel(
            mailbox,
            task_in(header),
            "the owner of the mailbox has removed its messages",
            ignore_result,
        )
    with suppress(NotFound):  # The message has expired, or its removal is staged already.
        partition.deleter.delete(mailbox, msg_id, ignore_result)
        partition.tasks.reviews.report_deletion(mailbox, header)
        return True
    return has_task


def _remove_task(partition: Partition, mailbox: Mailbox, task_id: bytes, user: str | None) -> bool:
    tasks = partition.tasks
    task = None if task_id in mailbox.staged.tasks else tasks.store.find(mailbox, task_id)
    if task is None or not task.record.has_ended:
        return False
    author = task.record.opening.author
    if user is not None and (author is None or author.name != user):
        return False
    # A parent in this shard replies at once. The reply of another one counts for the next request.
    if task.record.has_parent:
        tasks.subtasks.check_parent(mailbox, task)
    if tasks.ranking.is_needed(mailbox, task):
        return False
    if task.record.task_group:
        tasks.groups.on_evicted(mailbox, task)
    tasks.store.delete(mailbox, task, ignore_result)
    return True


_GROUPS: Final = _Kind(Table.TASK_GROUP, b"\1", b"\xff", slice(-10), _remove_group)
_KINDS: Final = {
    "uploads": _Kind(
        Table.OBJECT,
        bytes((ObjectRow.UPLOAD,)),
        bytes((ObjectRow.UPLOAD + 1,)),
        slice(1, None),
        _remove_upload,
    ),
    "empty_task_groups": _GROUPS,
    "idle_task_groups": _GROUPS._replace(remove=partial(_remove_group, with_tasks=True)),
    "delayed": _Kind(Table.DELAY_ID, b"", b"\xff", slice(None), _remove_delayed),
    "messages": _Kind(Table.MESSAGE, b"\0", bytes((TIERS,)), slice(None), _remove_message),
    "tasks": _Kind(Table.TASK, b"\1", b"\xff", slice(-10), _remove_task),
}
# Archived messages whose object is gone. With the second, its first location need not confirm that.
_MISSING, _UNREACHABLE = "missing", "unreachable"
_decoder: Final = msgspec.json.Decoder(PurgeRequest)


def handle(request: Request) -> None:
    """Reply: `{error, removed, next}`, once the removal is durable.

    The client passes `next` as `after` until it is empty.
    """
    body = decode(_decoder, request.payload)
    kind = _KINDS.get(body.what or "")
    names = (*_KINDS, _MISSING, _UNREACHABLE)
    if body.what not in names:
        raise error("INVALID_REQUEST", reason=f"what must be one of {', '.join(names)}")
    if body.user and body.what in ("delayed", "messages", _MISSING, _UNREACHABLE):
        raise error("INVALID_REQUEST", reason="the broker does not know the user of a message")
    if body.until_id is not None and body.what != "messages":
        raise error("INVALID_REQUEST", reason="until_id is only for messages")
    if not _is_position(body.after or ""):
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command")
    mailbox = request.mailbox()
    mailbox.check_not_stream()
    if request.event is not None:
        request.event.detail = body.what or ""
    start = bytes.fromhex(body.after or "")
    if kind is None:
        scan = _purge_missing(request, start, with_unreachable=body.what == _UNREACHABLE)
    else:
        kind = kind._replace(until_id=body.until_id)
        scan = _purge(request, mailbox, kind, max(kind.start, start), body.user or None)
    request.partition.run_scan(request, mailbox, scan)


def _purge_missing(request: Request, start: bytes, *, with_unreachable: bool) -> Scan:
    """Download the next block, and remove its messages if its object is gone.

    A download can take seconds, so a request examines only one block.
    """
    mailbox, archiver = request.mailbox(), request.partition.archiver
    prefix = pack_u64(mailbox.id)
    first, stop = prefix + max(start, b"\0"), prefix + bytes((TIERS,))
    keys = mailbox.backend.store.keys(Table.ARCHIVE, first, stop, 1)
    if not keys or mailbox.archive is None:
        _reply(request, mailbox, _Removals(), b"")
        return
    key, contents = keys[0], mailbox.archive.contents
    block = archiver.find_block(mailbox, key) or Block()
    lost_ids: list[int] = []

    def on_examined(done: Done, failure: Mq9Error | None, missing: MissingObject | None) -> None:
        if missing is not None and (with_unreachable or not missing.may_exist_elsewhere):
            lost_ids.extend(block.ids())
            failure = None
        done(failure)

    if block.object:
        yield NotLoaded(
            lambda done, account: contents.examine(key, block, partial(on_examined, done), account)
        )
    removals = _Removals()
    _, tier, _ = unpack_message_key(key)
    for msg_id in lost_ids:
        yield _ROWS_PER_REMOVAL + len(lost_ids) // 10  # Each removal rewrites the ids of the block.
        mailbox = request.mailbox()
        if msg_id in (archiver.find_block(mailbox, key) or ()):
            request.partition.deleter.delete_archived(mailbox, tier, msg_id, removals.on_committed)
            removals.count += 1
    if lost_ids:
        log.warning("%d messages of the missing object %s are purged", len(lost_ids), block.object)
        contents.missing.by_key.pop(key, None)
    _reply(request, request.mailbox(), removals, key.removeprefix(prefix) + b"\1")


def _purge(request: Request, mailbox: Mailbox, kind: _Kind, start: bytes, user: str | None) -> Scan:
    removals = _Removals()
    for _ in range(_PAGE):
        yield _ROWS_PER_REMOVAL
        # Between two iterations, the mailbox can be removed, or dropped from memory.
        mailbox = request.mailbox()
        try:
            start = _purge_next(request.partition, mailbox, kind, start, user, removals)
        except NotLoaded as missing:
            yield missing
            continue
        if not start:
            # For a sweep, 0 means all letters. For a purge, it means no message.
            if kind.table is Table.MESSAGE and kind.until_id != 0:
                _drop_letters(request.partition.mailboxes, mailbox, kind.until_id or 0)
            break
    _reply(request, mailbox, removals, start)


def _drop_letters(mailboxes: Mailboxes, source: Mailbox, until_id: int) -> None:
    """Plan the deletion of the own dead letters of the purged messages, with the open batch."""
    if (place := mailboxes.place_of(source)) is not None:
        with place.backend.commit.atomic():
            begin_sweep(place, DropCopies(b""), mailboxes.clock.wall_ms(), until_id)


def _reply(request: Request, mailbox: Mailbox, removals: _Removals, start: bytes) -> None:
    """Reply when all removals are durable. The next request continues at `start`."""
    reply = success(removed=removals.count, next=start.hex())
    if removals.failure is None:
        request.record(reply)

    def on_durable(failure: Mq9Error | None) -> None:
        request.finish(removals.failure or failure, reply)

    mailbox.backend.commit.then(on_durable)


def _purge_next(
    partition: Partition,
    mailbox: Mailbox,
    kind: _Kind,
    start: bytes,
    user: str | None,
    removals: _Removals,
) -> bytes:
    """Examine the first item from `start` on. Returns the position after it; empty at the end."""
    key = next(_first_keys(mailbox, kind, start), None)
    if key is None:
        return b""
    position = key.removeprefix(pack_u64(mailbox.id))
    with mailbox.backend.commit.atomic():
        if kind.remove(partition, mailbox, position[kind.id_bytes], user):
            mailbox.backend.commit.then(removals.on_committed)
            removals.count += 1
    return position[: kind.id_bytes.stop] + b"\1"  # This follows all rows with this id.


def _first_keys(mailbox: Mailbox, kind: _Kind, start: bytes) -> Iterator[bytes]:
    """Yield the first key from `start` on, and for messages also that of each later tier.

    Messages can be in the archive, which reads one tier at a time.
    """
    if kind.table is not Table.MESSAGE:
        prefix = pack_u64(mailbox.id)
        yield from mailbox.backend.store.keys(kind.table, prefix + start, prefix + kind.stop, 1)
        return
    last_id = mailbox.visible_id
    if kind.until_id is not None:
        last_id = min(last_id, kind.until_id)
    for tier in range(start[0], TIERS):
        after_id = int.from_bytes(start[1:9]) if tier == start[0] else 0
        if after_id < last_id:
            yield from mailbox.store.keys(
                kind.table, *tier_range(mailbox.id, tier, after_id, last_id), 1
            )
