"""MAILBOX.PURGE.{address}: remove unused uploads, task groups or delayed messages. Not in the published protocol.

Their ids are secrets of their senders, so the owner of the mailbox cannot name them.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.mailbox.mailboxes import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.partition import Partition
from broker_node.storage.interface import Table
from broker_node.storage.layout import pack_u64, unpack_u64
from broker_node.storage.object_rows import ObjectRow
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

_PAGE: Final = 1000  # things that one request examines
_ROWS_PER_REMOVAL: Final = 20  # a scan reads this many rows in the same time
_is_position: Final = re.compile(r"(?:[0-9a-f]{2}){0,64}").fullmatch


class PurgeRequest(msgspec.Struct):
    """MAILBOX.PURGE."""

    what: str | None = None
    user: str | None = None
    after: str | None = None


class _Kind(NamedTuple):
    """Where things of one kind are. Positions and ids are parts of a key, after the id of the mailbox."""

    table: Table
    start: bytes
    stop: bytes
    id_bytes: slice
    remove: Callable[[Partition, Mailbox, bytes, str | None], bool]  # gets the id and the user. False: it stays


def _remove_upload(partition: Partition, mailbox: Mailbox, digest: bytes, user: str | None) -> bool:
    return partition.mailboxes.large_objects.remove_upload(mailbox, digest, user)


def _remove_group(partition: Partition, mailbox: Mailbox, group: bytes, user: str | None, *, with_tasks: bool = False) -> bool:
    return partition.tasks.groups.remove_idle(mailbox, group, user, with_tasks=with_tasks)


def _remove_delayed(partition: Partition, mailbox: Mailbox, delay_id: bytes, _: str | None) -> bool:
    delay = partition.delay_queue.lookup(mailbox, unpack_u64(delay_id))
    if delay is None or not delay.due_ms:
        return False
    if delay.task:
        partition.tasks.cancel(mailbox, delay.task, "the owner of the mailbox has removed its delayed messages", ignore_result)
    else:
        partition.delay_queue.cancel(mailbox, unpack_u64(delay_id), ignore_result)
    return True


_GROUPS: Final = _Kind(Table.TASK_GROUP, b"\1", b"\xff", slice(-10), _remove_group)
_KINDS: Final = {
    "uploads": _Kind(Table.OBJECT, bytes((ObjectRow.UPLOAD,)), bytes((ObjectRow.UPLOAD + 1,)), slice(1, None), _remove_upload),
    "empty_task_groups": _GROUPS,
    "idle_task_groups": _GROUPS._replace(remove=partial(_remove_group, with_tasks=True)),
    "delayed": _Kind(Table.DELAY_ID, b"", b"\xff", slice(None), _remove_delayed),
}
_decoder: Final = msgspec.json.Decoder(PurgeRequest)


def handle(request: Request) -> None:
    """Reply: `{error, removed, next}`, once the removal is durable; pass `next` as `after` until it is empty."""
    body = decode(_decoder, request.payload)
    kind = _KINDS.get(body.what or "")
    if kind is None:
        raise error("INVALID_REQUEST", reason=f"what must be one of {', '.join(_KINDS)}")
    if body.user and body.what == "delayed":
        raise error("INVALID_REQUEST", reason="the broker does not know the user of a delayed message")
    if not _is_position(body.after or ""):
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command")
    mailbox = request.mailbox()
    mailbox.check_not_stream()
    if request.event is not None:
        request.event.detail = body.what or ""
    start = max(kind.start, bytes.fromhex(body.after or ""))
    request.partition.run_scan(request, mailbox, _purge(request, mailbox, kind, start, body.user or None))


def _purge(request: Request, mailbox: Mailbox, kind: _Kind, start: bytes, user: str | None) -> Scan:
    results: list[Mq9Error | None] = []  # of the commit of each removal
    for _ in range(_PAGE):
        yield _ROWS_PER_REMOVAL
        mailbox = request.mailbox()  # again, because it can be removed, or dropped from memory
        prefix = pack_u64(mailbox.id)
        keys = mailbox.backend.store.keys(kind.table, prefix + start, prefix + kind.stop, 1)
        if not keys:
            start = b""
            break
        position = keys[0].removeprefix(prefix)
        start = position[: kind.id_bytes.stop] + b"\1"  # after all rows with this id
        with mailbox.backend.commit.atomic():
            if kind.remove(request.partition, mailbox, position[kind.id_bytes], user):
                mailbox.backend.commit.then(results.append)

    def on_durable(failure: Mq9Error | None) -> None:
        request.finish(next(filter(None, results), failure), success(removed=len(results), next=start.hex()))

    mailbox.backend.commit.then(on_durable)
