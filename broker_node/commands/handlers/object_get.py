"""OBJECT.GET.{address}: read one part of a file.

Its id is the permission, so the client needs no grant and no owner token.
"""

from typing import Final

import msgspec

from broker_node.commands.references import is_object_id
from broker_node.commands.request import Request
from broker_node.storage.object_rows import object_digest
from mq9.common.config.limits import OBJECT_PARTS_MAX
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class ObjectGetRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of OBJECT.GET."""

    id: str
    part: int = 0


_decoder: Final = msgspec.json.Decoder(ObjectGetRequest)


def handle(request: Request) -> None:
    """Reply: `{error, data}`, with the bytes in Base64.

    An error does not reveal whether the mailbox exists.
    """
    body = decode(_decoder, request.payload)
    if not is_object_id(body.id.encode()):
        raise error("INVALID_REQUEST", reason="the id of an object has 32 digits from 0-9 and a-f")
    mailboxes = request.partition.mailboxes
    if mailboxes.audit is not None and (mailbox := mailboxes.lookup(request.argument)) is not None:
        mailboxes.audit.on_found(mailbox)
    objects, digest = mailboxes.large_objects, object_digest(request.argument, body.id.encode())
    for backend in (mailboxes.durable, mailboxes.memory):
        header = objects.header(backend, request.argument, digest)
        if header is None:
            continue
        data = (
            objects.read_part(backend, header, body.part)
            if 0 <= body.part < OBJECT_PARTS_MAX
            else None
        )
        if data is None:
            raise error("OBJECT_NOT_FOUND", reason=f"it has no part {body.part}")
        if request.event is not None:
            request.event.size = len(data)
        request.respond(success(data=data))
        return
    raise error(
        "OBJECT_NOT_FOUND",
        reason="it was removed with its message or task, or is in another mailbox or cluster",
    )
