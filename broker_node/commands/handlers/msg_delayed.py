"""MSG.DELAYED.{address}: list the delayed messages of a mailbox, ordered by their due times."""

import re
from typing import Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.admission import stored_options
from broker_node.mailbox.writing.writer import DELAYED_ID
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, unpack_delayed_key
from broker_node.storage.records import unpack_message
from mq9.common.config.limits import FETCH_BYTES_MAX, QUERY_MESSAGES_DEFAULT, SCAN_ROW_BYTES
from mq9.errors import error
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.replies import BASE64, message_reply, success
from mq9.protocol.requests import decode

_is_position: Final = re.compile(r"(?:[0-9a-f]{32})?").fullmatch


class DelayedRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MSG.DELAYED."""

    after: str | None = None


_decoder: Final = msgspec.json.Decoder(DelayedRequest)


def handle(request: Request) -> None:
    """Reply: `{error, messages, next}`.

    The client passes `next` as `after` to get the next page. A page without messages has an empty
    `next`.
    """
    after = decode(_decoder, request.payload).after or ""
    if not _is_position(after):
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command")
    mailbox = request.mailbox()
    request.partition.run_scan(request, mailbox, _list(request, mailbox, bytes.fromhex(after)))


def _list(request: Request, mailbox: Mailbox, after: bytes) -> Scan:
    start, stop = mailbox_range(mailbox.id)
    rows = mailbox.backend.store.scan(
        Table.DELAYED, start + after + b"\0", stop, QUERY_MESSAGES_DEFAULT, FETCH_BYTES_MAX
    )
    yield sum(1 + len(record) // SCAN_ROW_BYTES for _, record in rows)
    messages = shifted(
        [_when_due(key, record) for key, record in rows], request.partition.clock.shift_ms
    )
    if request.event is not None:
        request.event.size = sum(len(each.message.payload) for each in messages)
    position = rows[-1][0].removeprefix(start).hex() if rows else ""
    request.respond(
        success(messages=[message_reply(*each, BASE64) for each in messages], next=position)
    )


def _when_due(key: bytes, record: bytes) -> Fetched:
    """Return the message with the times that it will have when it is due.

    This also hides the secret delay id, which the record stores in place of its expiry time.
    """
    message, due_ms = unpack_message(key, record), unpack_delayed_key(key)[1]
    options = stored_options(message.header)
    expires_ms = due_ms + options.ttl_ms if options.ttl_ms else 0
    return Fetched(
        options.tier, DELAYED_ID, message._replace(create_ms=due_ms, expires_ms=expires_ms), 0
    )
