"""TASK.FIND: search the tasks of all mailboxes, as an operator, or of all mailboxes of a tenant.

One request gets a page of mailboxes, as MAILBOX.LS does. It then runs TASK.LIST for one of them
after the other, with the rights of its client, until the reply is full.

With `answerable`, every user can search, but only the mailboxes to which it may send.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.access.control import Need
from broker_node.commands.cursors import decode_cursor, encode_cursor
from broker_node.commands.gate import authorize
from broker_node.commands.handlers.mailbox_ls import check_search, may_list
from broker_node.commands.handlers.task_list import check_answerable, page_limit
from broker_node.commands.request import Request
from broker_node.mailbox.listing import MailboxFilter, Page
from broker_node.mailbox.reports.task_search import check_warnings, parse_states
from mq9.common.config.limits import TASK_FIND_MAILBOXES, TREE_PAGE_BYTES
from mq9.common.files.exact_json import verbatim
from mq9.errors import Mq9Error
from mq9.protocol.replies import success
from mq9.protocol.requests import TaskListRequest, decode


class FindRequest(TaskListRequest):
    """The body of TASK.FIND. `agent` is a part of the name or of the address of an agent."""

    agent: str | None = None


class _Cursor(msgspec.Struct, array_like=True):
    """The position at which a search continues."""

    page: bytes = b""  # The `after` for the list of mailboxes.
    # For the mailboxes of this page that were read, by their ids: the `after` for their next tasks,
    # or _FINISHED.
    begun: dict[str, str] = {}


_FINISHED: Final = ""
_decoder: Final = msgspec.json.Decoder(FindRequest)
_replies: Final = msgspec.json.Decoder(float_hook=verbatim)


def handle(request: Request) -> None:
    """Reply: that of TASK.LIST, with `mail_address` and `agent` in each task.

    A page can be empty although more follow.
    """
    try:
        body = decode(_decoder, request.payload)
    except Mq9Error:
        check_search(request)  # A client without the right to search learns that first.
        raise
    if body.answerable:
        check_answerable(request, body)
    else:
        check_search(request)
    cursor = decode_cursor(body.after, _Cursor())
    check_warnings(body)
    search = MailboxFilter(
        is_of_all=True, task_states=parse_states(body.state), has_questions=bool(body.answerable)
    )
    page = Page(
        after=cursor.page,
        prefix=request.prefix.encode(),
        limit=TASK_FIND_MAILBOXES,
        full=True,
        owner=request.client.id,
        account=request.account.name,
        search=search,
    )
    request.broker.cluster.list_public(page, _Finder(request, body, cursor).on_mailboxes)


class _Finder:
    """Lists the tasks of one page of mailboxes, one mailbox after the other."""

    def __init__(self, request: Request, body: FindRequest, cursor: _Cursor) -> None:
        self._request, self._body, self._cursor = request, body, cursor
        self._limit = page_limit(body)
        self._tasks: list[dict[str, Any]] = []
        self._mailboxes: list[dict[str, Any]] = []
        self._next_page = b""
        self._size_bytes = 0

    def on_mailboxes(
        self, failure: Mq9Error | None, found: list[dict[str, Any]], following: bytes
    ) -> None:
        if failure is not None:
            self._request.fail(failure)
            return
        self._mailboxes = list(filter(self._is_wanted, found))
        self._next_page = following
        self._list_next()

    def _is_wanted(self, mailbox: dict[str, Any]) -> bool:
        text = (self._body.agent or "").casefold()
        has_text = any(
            text in self._request.names.short(mailbox[field]).casefold()
            for field in ("agent", "mail_address")
        )
        is_finished = self._cursor.begun.get(mailbox["id"]) == _FINISHED
        return has_text and not is_finished and self._may_search(mailbox)

    def _may_search(self, mailbox: dict[str, Any]) -> bool:
        if not self._body.answerable:
            return may_list(self._request, mailbox)
        needs = [Need("send", mailbox["mail_address"].encode())]
        return self._request.refusal(needs) is None

    def _list_next(self) -> None:
        if not self._mailboxes:
            self._reply(_Cursor(self._next_page) if self._next_page else None)
            return
        mailbox = self._mailboxes.pop(0)
        after, limit = self._cursor.begun.get(mailbox["id"]), self._limit - len(self._tasks)
        body = msgspec.json.encode(msgspec.structs.replace(self._body, after=after, limit=limit))
        _ListRequest(
            self._request, mailbox["mail_address"], body, partial(self._on_listed, mailbox)
        ).run(is_authorized=bool(self._body.answerable))

    def _on_listed(self, mailbox: dict[str, Any], payload: bytes) -> None:
        reply = _replies.decode(payload)
        # A mailbox that the client may not read, or that is gone by now, counts as empty.
        if reply["error"] and reply["code"] not in ("FORBIDDEN", "MAILBOX_NOT_FOUND"):
            self._request.respond(payload)
            return
        place = {"mail_address": mailbox["mail_address"], "agent": mailbox["agent"]}
        self._tasks += [task | place for task in reply.get("tasks", ())]
        self._cursor.begun[mailbox["id"]] = reply.get("next", _FINISHED)
        self._size_bytes += len(payload)
        has_large_questions = self._body.answerable and self._size_bytes >= TREE_PAGE_BYTES
        if "next" in reply or has_large_questions or len(self._tasks) >= self._limit:
            self._reply(self._cursor)
        else:
            self._list_next()

    def _reply(self, cursor: _Cursor | None) -> None:
        following = {} if cursor is None else {"next": encode_cursor(cursor)}
        self._request.respond(success(tasks=self._tasks, **following))


class _ListRequest(Request):
    """A TASK.LIST with the rights of the same client, whose reply goes to `done`."""

    __slots__ = ("_done",)

    def __init__(
        self, original: Request, address: str, body: bytes, done: Callable[[bytes], None]
    ) -> None:
        route = original.broker.route(b"$mq9.AI.TASK.LIST." + address.encode())
        super().__init__(original.broker, original.client, route, original.reply_to, b"", body)
        self._done = done

    def run(self, *, is_authorized: bool) -> None:
        """`is_authorized` says that another grant than `receive` permits the request."""
        if is_authorized:
            self.is_authorized, self.owner_hash = True, None  # The grant replaces the owner token.
            self.broker.process(self)
            return
        try:
            authorize(self)
        except Mq9Error as failure:
            self._done(self.error_reply(failure))
            return
        self.broker.process(self)

    def send_reply(self, payload: bytes, header: bytes) -> None:
        self.end()
        self._done(payload)
