"""MAILBOX.LS: list mailboxes, one page for each request.

A private address is a secret, so only an operator gets it, with `all`. A tenant is the operator of
its own mailboxes. This command is not in the published protocol.
"""

import base64
import binascii
from typing import Any, Final

from broker_node.commands.request import Permission, Request
from broker_node.mailbox.listing import MailboxFilter, Page
from broker_node.mailbox.reports.having import TABLES
from broker_node.mailbox.reports.task_search import parse_states
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import ListRequest, bounded, decode, list_decoder

_PAGE_DEFAULT = 100
_PAGE_MAX = 1000
# This many mailboxes fit into a reply together with their schedules.
_HAVING_PAGE_MAX: Final = internal_bound("reply.mailbox_ls.having_page", 25)
_ANY_ID = "0"  # A grant for the mailbox with this id is taken as a grant for all ids.


def handle(request: Request) -> None:
    """Reply: `{error, mailboxes:[...], next?}`; pass `next` as `after` to get the next page."""
    body = decode(list_decoder, request.payload)
    limit = bounded("limit", body.limit, _PAGE_DEFAULT, 1, _PAGE_MAX)
    limit = min(limit, _HAVING_PAGE_MAX) if body.having else limit
    prefix = (request.names.full(body.prefix or "") or request.prefix).encode()
    try:
        after = base64.urlsafe_b64decode(body.after) if body.after else b""
    except binascii.Error, ValueError:
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command") from None

    def on_page(failure: Mq9Error | None, found: list[dict[str, Any]], following: bytes) -> None:
        if body.all:
            found = [each for each in found if may_list(request, each)]
        if body.having:
            found = [
                each
                for each in found
                if each.get(body.having) and _may_manage_address(request, each["mail_address"])
            ]
        if failure is not None:
            request.fail(failure)
        elif following:
            request.respond(
                success(mailboxes=found, next=base64.urlsafe_b64encode(following).decode())
            )
        else:
            request.respond(success(mailboxes=found))

    page = Page(
        after, prefix, limit, full=True, owner=request.client.id, account=request.account.name
    )
    request.broker.cluster.list_public(page._replace(search=_search(request, body)), on_page)


def _search(request: Request, body: ListRequest) -> MailboxFilter | None:
    """Return the search that the body describes; None for a plain list of public mailboxes."""
    if body.having and not (body.all and body.having in TABLES):
        raise error(
            "INVALID_REQUEST", reason=f"having needs all, and is one of {', '.join(TABLES)}"
        )
    if body.task_state and not body.all:
        raise error("INVALID_REQUEST", reason="task_state needs all")
    if body.all:
        check_search(request)
    if not (body.all or body.contains):
        return None
    states = parse_states(body.task_state) if body.task_state else frozenset()
    return MailboxFilter(
        (body.contains or "").casefold(), bool(body.all), states, having=body.having or ""
    )


def check_search(request: Request) -> None:
    """Raise FORBIDDEN unless the client may search all mailboxes, or all those of its tenant."""
    access = request.client.access
    if request.prefix and access is not None and not may_manage(request, _ANY_ID):
        access.check(Permission.MANAGE, f"{request.prefix}>".encode())
    else:
        check_operator(request)


def may_list(request: Request, mailbox: dict[str, Any]) -> bool:
    """Return whether the client may learn the address of a mailbox that such a search has found."""
    if may_manage(request, mailbox["id"]):
        return True
    return bool(request.prefix) and _may_manage_address(request, mailbox["mail_address"])


def check_operator(request: Request) -> None:
    """Raise FORBIDDEN unless the client may search among all mailboxes."""
    if may_manage(request, _ANY_ID):
        return
    access = request.client.access
    if access is not None and access.tenant:
        raise access.forbidden(Permission.MANAGE, b"$mailboxes")
    reason = (
        "a list of all mailboxes needs the grant `manage $mailboxes.>`, "
        "or the key of `mq9 console --key` as the token"
    )
    raise error("FORBIDDEN", reason=reason)


def may_manage(request: Request, mailbox_id: str) -> bool:
    """Return whether the client may learn the address for this id, as with MAILBOX.INFO."""
    return _may_manage_address(request, f"$mailboxes.{mailbox_id}")


def _may_manage_address(request: Request, address: str) -> bool:
    access = request.client.access
    return access is not None and access.decide(Permission.MANAGE, address.encode()).is_permitted
