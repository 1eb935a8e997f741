"""MAILBOX.INFO.{address}: describe the definition and the contents of a mailbox.

With a grant, operators find the address of a mailbox from the id that the monitoring shows:
MAILBOX.INFO.$mailboxes.{id}. This command is not in the published protocol.
"""

from typing import Any, Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.handlers.mailbox_remove import find
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.long_lag import count_lag
from broker_node.mailbox.reports.description import describe, describing_rows
from broker_node.mailbox.reports.workers import worker_fields
from broker_node.mailbox.unused import read_unused
from mq9.protocol.address import HIDDEN
from mq9.protocol.replies import success
from mq9.protocol.requests import Count, decode

_USERS_READ: Final = 1000
_USERS_SHOWN: Final = 20


class InfoRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MAILBOX.INFO."""

    lag_limit: Count = 0  # A capped lag is counted further, up to this number.
    workers: bool | None = None


_decoder: Final = msgspec.json.Decoder(InfoRequest)


def handle(request: Request) -> None:
    """Reply with the description of the mailbox. Times are seconds since 1970.

    Reply: `{error, mail_address, ttl, expires_at, desc, public, storage, messages, delayed, bytes,
    created_at, groups}`.
    """
    # Programs for earlier releases may send a body that is no object, which these have ignored.
    has_options = request.payload.lstrip().startswith(b"{")
    body = decode(_decoder, request.payload) if has_options else InfoRequest()
    reply(request, find(request), body.lag_limit, with_workers=bool(body.workers))


def reply(
    request: Request, mailbox: Mailbox, lag_limit: int = 0, *, with_workers: bool = False
) -> None:
    """Reply with the description of the mailbox."""
    partition = request.partition

    def scan() -> Scan:
        fields = description(request, mailbox)
        if with_workers and request.is_receiver(mailbox):
            fields |= worker_fields(mailbox, partition.clock)
        if lag_limit:
            fields["lag_limit"] = lag_limit
            for summary in fields["groups"]:
                yield from _count_further(request, mailbox, summary, lag_limit)
        request.respond(success(**fields))
        yield describing_rows(mailbox)

    partition.run_scan(request, mailbox, scan())


def description(request: Request, mailbox: Mailbox) -> dict[str, Any]:
    """Return the fields of the mailbox that this client may see."""
    partition = request.partition
    # Everybody knows the address of a public mailbox, so there only the token proves anything.
    is_owner = bool(request.owner_hash) or not mailbox.definition.public
    fields = describe(mailbox, partition.groups, partition.clock, for_owner=is_owner)
    fields |= partition.fields_of(mailbox)
    has_grant = request.owner_hash is None
    may_see_users = is_owner or has_grant
    if unused := _unused(mailbox, with_names=may_see_users):
        fields["unused"] = unused
    if may_see_users and (stopped := partition.mailboxes.stops.describe(mailbox.address)):
        fields["stopped"] = stopped
    address = request.address if mailbox.address == request.argument else mailbox.name
    return fields | {"mail_address": address}


def _count_further(request: Request, mailbox: Mailbox, summary: dict[str, Any], limit: int) -> Scan:
    """Replace a capped lag in the summary of a group by a count up to `limit`."""
    group = mailbox.groups.get(summary["name"])
    if group is None or "lag_capped" not in summary:
        return
    limit = max(limit, summary["lag"])
    summary["lag"] = yield from count_lag(request.partition.reader, mailbox, group, limit)
    if summary["lag"] < limit:
        del summary["lag_capped"]


def _unused(mailbox: Mailbox, *, with_names: bool) -> list[dict[str, object]]:
    """Return the users with the most bytes in unused uploads and empty task groups."""
    users = sorted(read_unused(mailbox, _USERS_READ).items(), key=lambda each: -each[1].size)
    return [
        {
            "user": name if with_names else HIDDEN,
            "bytes": each.size,
            "uploads": each.uploads,
            "task_groups": each.task_groups,
        }
        for name, each in users[:_USERS_SHOWN]
    ]
