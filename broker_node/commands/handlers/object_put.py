"""OBJECT.PUT.{address}: store one part of a file that a message or a result will refer to."""

from typing import Final

from broker_node.commands.references import is_object_id
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.overdraft import check_task_capacity
from broker_node.mailbox.unused import unused_of
from broker_node.storage.object_rows import ObjectHeader, object_digest
from mq9.common.config.limits import (
    OBJECT_BYTES_MAX,
    OBJECT_PART_BYTES_MAX,
    OBJECT_PARTS_MAX,
    OVERDRAFT_BYTES_MIN,
)
from mq9.errors import error
from mq9.protocol.headers import header_dict, object_in
from mq9.protocol.options import is_task_id

# The broker cannot verify an upload that names a task of another mailbox. Such uploads get only
# this share of the mailbox, and of its overdraft.
_UNVERIFIED_SHARE: Final = 0.5


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the part is durable. mq9-object and mq9-part name the part."""
    partition, data = request.partition, request.payload
    object_id, part = _parse_headers(request.header)
    if len(data) > OBJECT_PART_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(data), limit=OBJECT_PART_BYTES_MAX)
    mailbox = request.mailbox()
    mailbox.check_not_stream()
    objects, backend = partition.mailboxes.large_objects, mailbox.backend
    digest = object_digest(mailbox.address, object_id)
    header = objects.header(backend, mailbox.address, digest)
    stored = objects.read_part(backend, header, part) if header is not None else None
    if stored is not None and stored != data:
        raise error(
            "INVALID_REQUEST",
            reason=f"part {part} exists with other bytes; each file needs a new random id",
        )
    with backend.commit.atomic():
        if stored is None:
            _check_size(request, mailbox, header)
            _check_capacity(request, mailbox)
            # Making space deletes expired data, which can include this object.
            if header is not None and objects.header(backend, mailbox.address, digest) is None:
                raise error("OBJECT_NOT_FOUND", reason="its earlier parts have expired")
            objects.put(mailbox, digest, part, data, request.account.name)
        backend.commit.then(request.finish)


def _value_of(header: bytes, wanted: str) -> str:
    return next(
        (value for name, value in header_dict(header).items() if name.lower() == wanted), ""
    )


def _parse_headers(header: bytes) -> tuple[bytes, int]:
    object_id = object_in(header)
    if not is_object_id(object_id):
        raise error(
            "INVALID_HEADER",
            name="mq9-object",
            reason="needs the id of the object: 32 random digits from 0-9 and a-f",
        )
    part = _value_of(header, "mq9-part")
    if not (part.isascii() and part.isdigit() and len(part) < 10 and int(part) < OBJECT_PARTS_MAX):
        raise error(
            "INVALID_HEADER",
            name="mq9-part",
            reason=f"needs the number of the part, from 0 to {OBJECT_PARTS_MAX - 1}",
        )
    return object_id, int(part)


def _check_size(request: Request, mailbox: Mailbox, header: ObjectHeader | None) -> None:
    """Raise an error unless the object and the grant permit one more part."""
    if header is not None and (header.is_closed or header.mailbox != mailbox.id):
        raise error(
            "INVALID_REQUEST",
            reason="the object is complete, and takes no more parts; "
            "each file needs a new random id",
        )
    size = len(request.payload) + (header.size if header is not None else 0)
    limit = min(OBJECT_BYTES_MAX, request.broker.settings.max_mailbox_bytes)
    if size > limit:
        failure = error("PAYLOAD_TOO_LARGE", size=size, limit=limit)
        if limit < OBJECT_BYTES_MAX:
            failure.text += " (--max-mailbox-bytes)"
        raise failure
    is_owner = bool(request.owner_hash)
    request.broker.access.check_upload(
        request.author, mailbox.address, size, is_new=header is None, is_owner=is_owner
    )


def _check_capacity(request: Request, mailbox: Mailbox) -> None:
    """Raise an error unless the part fits.

    An upload with mq9-for-task belongs to accepted work, and may use the overdraft.
    """
    partition, size, account = request.partition, len(request.payload), request.account.name
    task_id = _value_of(request.header, "mq9-for-task").encode()
    is_for_task = is_task_id(task_id)
    task = partition.tasks.store.find(mailbox, task_id) if is_for_task else None
    unused_max = max(partition.settings.max_mailbox_bytes, OVERDRAFT_BYTES_MIN) * _UNVERIFIED_SHARE
    # Uploads have no owner token. As for a signal, the id of an open task is the proof.
    if task is not None and not task.record.has_ended:
        check_task_capacity(partition.writer, mailbox, task, size)
        if task.record.overdraft_bytes:
            partition.tasks.store.stage(mailbox, task, None)
    elif is_for_task and unused_of(mailbox, account).size <= unused_max:
        partition.writer.check_overdraft(mailbox, size, _UNVERIFIED_SHARE)
    else:
        partition.writer.check_bytes(mailbox, size)
        partition.retention.check_share(mailbox, account, size)
