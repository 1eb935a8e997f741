"""SCHEDULE.LIST.{address}: the schedules of a mailbox, in the order of their names."""

from typing import Final

import msgspec

from broker_node.core import Mailbox, Request, Scan
from broker_node.features.schedules.schedules import Schedules
from mq9.common.config.limits import SCHEDULE_NAME_BYTES_MAX
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode

_PAGE_DEFAULT: Final = 100
# Even with the longest names, expressions and problems, such a page is smaller than the default
# maximum payload.
_PAGE_MAX: Final = 250


class ListRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of SCHEDULE.LIST."""

    after: str | None = None
    limit: int | None = None


_decoder: Final = msgspec.json.Decoder(ListRequest)


def handle(request: Request) -> None:
    """Reply: `{error, schedules, next}`.

    Pass `next` as `after` to get the next page. It is empty at the end.
    """
    body = decode(_decoder, request.payload)
    limit = bounded("limit", body.limit, _PAGE_DEFAULT, 1, _PAGE_MAX)
    after = (body.after or "").encode()
    if len(after) > SCHEDULE_NAME_BYTES_MAX:
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command")
    mailbox = request.mailbox()
    request.partition.run_scan(request, mailbox, _list(request, mailbox, after, limit))


def _list(request: Request, mailbox: Mailbox, after: bytes, limit: int) -> Scan:
    page = request.partition.parts[Schedules].page(mailbox, after, limit)
    yield 2 * len(page["schedules"])  # the work of this step, in rows
    request.respond(success(**page))
