"""Requests of web pages, which have the token of one task in their path.

The token (task_token.py) replaces the login, and names the mailbox and the task. A page must never
get the id of a task. So `PageCaller` shows only the listed fields of a reply, and removes the id
from errors.
"""

import asyncio
from copy import copy
from typing import ClassVar, Final

import msgspec
from aiohttp import web
from msgspec import Raw

from broker_node.core import (
    ANONYMOUS,
    BY_TASK_TOKEN,
    Identity,
    Port,
    Principal,
    ServerHost,
    failure_in,
    marked,
)
from broker_node.protocols.http.caller import HEADERS, HttpCaller
from broker_node.protocols.http.headers import command_header
from broker_node.protocols.http.login import unauthorized
from broker_node.protocols.http.shapes import Follow
from broker_node.protocols.http.task_token import Opened, Permit, opening_request
from broker_node.protocols.http.tasks import find_task, follow
from mq9.common.base.shares import Shares
from mq9.common.config.settings import Settings, is_listed_origin
from mq9.errors import Mq9Error, error, from_reply
from mq9.protocol.address import HIDDEN

PATH: Final = "/v1/pages/{token}"
_LOGIN_METHOD: Final = "task token"  # in the audit log
_PREFLIGHT: Final = {
    "Access-Control-Allow-Headers": "Content-Type, Idempotency-Key, Last-Event-ID",
    "Access-Control-Max-Age": "600",
}
# The fields that a page sees of a task, an event, an item of the output, or a question. The others
# can name tasks and sessions, or contain the input.
_SHOWN_FIELDS: Final = frozenset((
    "error", "state", "generation", "attempt", "reason", "created_ms", "updated_ms", "deadline_ms",
    "usage", "result", "result_object", "result_files", "events", "questions", "trimmed", "time_ms",
    "event", "ask", "kind", "value", "cursor", "omitted", "source", "id", "agent", "question",
    "choices", "type", "default", "schema", "refusal",
))  # fmt: skip
_objects: Final = msgspec.json.Decoder(dict[str, Raw])
_lists: Final = msgspec.json.Decoder(list[Raw])


def is_of_page(request: web.Request) -> bool:
    """Whether a token in the path replaces the login."""
    return request.path.startswith(PATH.partition("{")[0])


def origin_headers(request: web.Request, settings: Settings) -> dict[str, str]:
    """Return the CORS headers that let a page read the reply. Raises FORBIDDEN."""
    origin = request.headers.get("Origin")
    if origin is not None and not is_listed_origin(origin, settings.http_allowed_origins):
        raise error("FORBIDDEN", reason="the origin of this page is not in --http-allowed-origins")
    headers = {"Vary": "Origin"}
    if origin:
        headers["Access-Control-Allow-Origin"] = origin
    return headers


async def preflight(_: web.Request) -> web.Response:
    """Reply to the CORS preflight that a browser sends before a request with JSON."""
    return web.Response(status=204, headers=_PREFLIGHT)


def try_again() -> web.Response:
    """Return a reply that makes an EventSource reconnect, which needs the status 200."""
    return web.Response(
        body=b"retry: 1000\n\n", headers=HEADERS | {"Content-Type": "text/event-stream"}
    )


async def log_in(server: ServerHost, request: web.Request, memory: Shares) -> PageCaller:
    """Return the caller for the task token in the path.

    Raises FORBIDDEN, or an error of the broker that has the mailbox.
    """
    replies: asyncio.Queue[bytes] = asyncio.Queue()
    try:
        address, message = opening_request(request.match_info["token"])
        Port(server.broker, "http").submit(message, lambda _, reply: replies.put_nowait(reply))
        reply = await replies.get()
        if (failure := failure_in(reply)) is not None:
            raise failure
    except Mq9Error as refusal:
        if refusal.code == "FORBIDDEN":
            server.clients.traffic.auth_failures += 1
            raise unauthorized("the token of the task is not valid") from None
        raise
    permit = msgspec.json.decode(reply, type=Opened).permit
    if permit.expires_ms <= server.broker.clock.real_ms():
        raise unauthorized("the token of the task has expired")
    return PageCaller(server, request, memory, address, permit)


class PageCaller(HttpCaller):
    """The client of a request with a task token.

    It has the present rights of the user that has made the token, but its operations reach only one
    task. It never gets the text of an exception, even if that user would.
    """

    reading_fields: ClassVar[dict[str, bool]] = {"redact": True}

    def __init__(
        self, server: ServerHost, request: web.Request, memory: Shares, address: str, permit: Permit
    ) -> None:
        self.permit = permit
        author = permit.author
        principal = ANONYMOUS.principal if author is None else Principal(author.name, author.groups)
        identity = Identity(principal, _LOGIN_METHOD, "", permit.expires_ms)
        super().__init__(server, request, identity, memory)
        self.address = address if self._tenant is None else self._tenant.names.short(address)
        self.task = permit.task
        self._is_address = True

    def _log_in(self) -> None:
        author = self.permit.author
        identity = ANONYMOUS if author is None else self.identity
        self._rights.log_in(identity, self.request.remote or "")
        if author is None:
            return
        access = self._rights.access = copy(self.broker.access.access_of_author(author))
        if access is not None:  # Whoever has the token must not answer in the name of its maker.
            access.author = marked(access.author, BY_TASK_TOKEN)

    def is_current(self) -> bool:
        access = self.broker.access
        has_login = self.permit.author is not None or access.is_current(ANONYMOUS)
        return has_login and self.broker.clock.real_ms() < self.permit.expires_ms

    def shown(self, json: bytes) -> bytes:
        return bytes(_shown(Raw(json)))

    def shown_error(self, failure: Mq9Error) -> Mq9Error:
        is_refused = (
            failure.code == "FORBIDDEN" and failure.status != web.HTTPUnauthorized.status_code
        )
        if is_refused:  # its text names the user
            return error("FORBIDDEN", reason="the token does not permit this")
        shown = from_reply(failure.code, failure.text.replace(self.task, HIDDEN))
        shown.status = failure.status
        return shown


def _shown(value: Raw) -> Raw:
    """Return a JSON object with only the fields for pages, also in its events and questions."""
    fields = {name: each for name, each in _objects.decode(value).items() if name in _SHOWN_FIELDS}
    for name in fields.keys() & {"events", "questions"}:
        items = [_shown(each) for each in _lists.decode(fields[name])]
        fields[name] = Raw(msgspec.json.encode(items))
    if "ask" in fields:
        form = _objects.decode(fields["ask"])
        form.pop("approvers", None)
        fields["ask"] = Raw(msgspec.json.encode(form))
    if bytes(fields.get("kind", b"")) == b'"question"':
        fields["value"] = _shown(fields["value"])
    return Raw(msgspec.json.encode(fields))


async def events(caller: HttpCaller, _: object) -> web.StreamResponse:
    """Stream the events of the task to a page.

    The token decides which types of parts the page gets, because the results of tools can be
    confidential.
    """
    is_typed = isinstance(caller, PageCaller) and caller.permit.is_typed
    return await follow(caller, Follow(typed=is_typed))


async def answer(caller: HttpCaller, _: object) -> bytes:
    """Answer a question of the task, if the token permits that.

    The URL of a page cannot change, so the answer follows the task to its next agent.
    """
    if not (isinstance(caller, PageCaller) and caller.permit.may_answer):
        raise error("FORBIDDEN", reason="the token only reads")
    await find_task(caller)
    return await caller.on_mailbox("TASK.ANSWER", caller.body, command_header(caller))
