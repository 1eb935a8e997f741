"""MAILBOX.MATCH: find the mailboxes of a pattern from which the client may receive.

Without access control, an address is the only protection of a mailbox, so a pattern finds only
public ones. This command is not in the published protocol.
"""

import re
from typing import Any, Final

import msgspec

from broker_node.commands.request import Permission, Request
from broker_node.mailbox.listing import MailboxFilter, Page
from mq9.common.config.limits import (
    ADDRESS_BYTES_MAX_EXTENDED,
    PATTERN_AGAIN_MS,
    PATTERN_MAILBOXES_MAX,
    PATTERN_SCAN_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

_TOKEN: Final = rb"(?:\*|[^\x00-\x20.*>~@$]++)"
_is_pattern: Final = re.compile(rb"(?>%b\.)*+(?:%b|>)" % (_TOKEN, _TOKEN)).fullmatch


class MatchRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of MAILBOX.MATCH."""

    pattern: str = ""


_decoder: Final = msgspec.json.Decoder(MatchRequest)


def handle(request: Request) -> None:
    """Reply: `{error, addresses, again_ms}`."""
    pattern, client = decode(_decoder, request.payload).pattern.encode(), request.client
    if len(pattern) > ADDRESS_BYTES_MAX_EXTENDED or not _is_pattern(pattern):
        reason = (
            "write a pattern such as jobs.*.in or jobs.>: "
            "* is one whole word, and > is one or more at the end"
        )
        raise error("INVALID_REQUEST", reason=reason)
    first_access = client.access

    def on_page(failure: Mq9Error | None, found: list[dict[str, Any]], following: bytes) -> None:
        addresses = sorted(each["mail_address"] for each in found)
        if (access := client.access or first_access) is not None:
            addresses = [
                each
                for each in addresses
                if access.decide(Permission.RECEIVE, each.encode()).is_permitted
            ]
        if following:
            failure = error(
                "LIMIT_EXCEEDED",
                reason="too many mailboxes begin as this pattern does: use a longer beginning",
            )
        elif len(addresses) > PATTERN_MAILBOXES_MAX:
            failure = error(
                "LIMIT_EXCEEDED", reason=f"a pattern can have {PATTERN_MAILBOXES_MAX} mailboxes"
            )
        request.finish(failure, success(addresses=addresses, again_ms=PATTERN_AGAIN_MS))

    search = MailboxFilter(
        is_of_all=first_access is not None, rows_left=PATTERN_SCAN_MAX, pattern=pattern
    )
    prefix = pattern.partition(b"*")[0].removesuffix(b">")
    page = Page(
        b"",
        prefix,
        PATTERN_SCAN_MAX,
        full=False,
        owner=client.id,
        account=request.account.name,
        search=search,
    )
    request.broker.cluster.list_public(page, on_page)
