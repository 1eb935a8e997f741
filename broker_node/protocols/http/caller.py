"""Runs the commands of one HTTP request, with the rights that its client has at each moment.

Each operation becomes commands of the wire protocol, which pass the same checks as those of a NATS
client. A request can wait for a long time, so its identity is checked before each command, and its
waits end when it loses their rights.

The address in a path can also be the name of an agent. A text that looks like an address is first
tried as one. Any other text, and one whose mailbox is missing or forbidden, is resolved as a name,
at most once for each request.
"""

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import ClassVar, Final, cast

import msgspec
from aiohttp import web

from broker_node.core import ClientPort, Identity, Port, ServerHost, Tenant, failure_in
from broker_node.protocols.http.connections import HttpConnection
from broker_node.protocols.http.login import unauthorized
from mq9.common.base.shares import Shares
from mq9.common.config.limits import HTTP_HEAD_BYTES_MAX, MSG_ID_HEADER_BYTES_MAX
from mq9.errors import Mq9Error, RequestError, error
from mq9.nats.subjects import is_valid_publication
from mq9.protocol.task_names import quote_msg_id

HEADERS: Final = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_looks_like_address: Final = re.compile(r"[a-z0-9.]++(?:[~@].*)?").fullmatch
_WAITING_COMMANDS: Final = ("MSG.FETCH", "TASK.GET", "TASK.STREAM", "TASK.SIGNALS")
_QUOTED_TASK_BYTES_MAX: Final = 3 * MSG_ID_HEADER_BYTES_MAX  # quoting can triple each byte


class HttpCaller:
    """The client of one HTTP request. The core treats each request as a separate connection."""

    # Added to the requests that read a task.
    reading_fields: ClassVar[dict[str, bool]] = {}

    def __init__(
        self, server: ServerHost, request: web.Request, identity: Identity, memory: Shares
    ) -> None:
        self.request = request
        self.identity = identity
        self.connection = cast(HttpConnection, request.protocol)
        # Until `_is_address` is true, this can be the name of an agent.
        self.address = request.match_info.get("address", "")
        self.task = request.match_info.get("task", "")
        self.body = b""
        self.broker = server.broker
        self._memory = memory
        self._rights = Port(self.broker, "http")
        self._log_in()
        self.port = ClientPort(self.broker, "http", self._rights, server.clients.new_id())
        access = self.port.access
        names = self.broker.access.names_of(access.tenant if access is not None else "")
        self._tenant = Tenant(names, server.settings.naming) if names.prefix else None
        self._is_address = False
        # The subjects of the commands that wait, by the queue for their reply.
        self._waits: dict[asyncio.Queue[bytes | Mq9Error], bytes] = {}
        self._refusal: Mq9Error | None = None

    def _log_in(self) -> None:
        self._rights.log_in(self.identity, self.request.remote or "")

    def shown(self, json: bytes) -> bytes:
        """Return what the client may see of a task, of an event, or of an item of the output."""
        return json

    def shown_error(self, failure: Mq9Error) -> Mq9Error:
        """Return the form of an error that the client may see."""
        return failure

    async def on_mailbox(self, command: str, payload: bytes, header: bytes = b"") -> bytes:
        """Run a command for the mailbox and the task in the path, and return its reply.

        Names of agents work as in docs/design/routing.md#names.
        """
        if not (self._is_address or _looks_like_address(self.address)):
            await self._resolve()
        task = quote_msg_id(self.task).encode() if command.startswith("TASK.") else b""
        argument = self.address.encode(errors="replace")
        if task:
            argument += b"." + task
        if len(task) > _QUOTED_TASK_BYTES_MAX:
            raise error("TASK_NOT_FOUND", task=task.decode())
        if not is_valid_publication(argument):
            raise error("MAILBOX_NOT_FOUND", name=self.address.encode(errors="replace").decode())
        try:
            reply = await self.run(command, payload, header, b"." + argument)
        except Mq9Error as failure:
            is_unreachable = failure.code in ("MAILBOX_NOT_FOUND", "FORBIDDEN")
            may_be_name = is_unreachable and not self._is_address
            if may_be_name and await self._resolve():
                return await self.on_mailbox(command, payload, header)
            raise
        self._is_address = True
        return reply

    async def _resolve(self) -> bool:
        """Replace the name of an agent with its address, and return whether it was such a name."""
        name = self.address
        self._is_address = True
        self.address = await self.address_of(name)
        return self.address != name

    async def address_of(self, name: str) -> str:
        """Return the address of the agent with this name, and any other text as it is."""
        has_owner_token = "~" in name
        if not has_owner_token:
            with suppress(RequestError, UnicodeError):  # the command has the better error
                reply = await self.run("AGENT.RESOLVE", msgspec.json.encode({"name": name}))
                return str(msgspec.json.decode(reply)["mail_address"])
        return name

    async def run(
        self, command: str, payload: bytes, header: bytes = b"", argument: bytes = b""
    ) -> bytes:
        """Return the reply to a command, or raise its error."""
        self._check_identity()
        size = len(header) + len(payload)
        if size > self.broker.settings.max_payload:
            raise error("PAYLOAD_TOO_LARGE", size=size, limit=self.broker.settings.max_payload)
        replies: asyncio.Queue[bytes | Mq9Error] = asyncio.Queue()
        subject = command.encode() + argument
        if command in _WAITING_COMMANDS:
            self._waits[replies] = subject
        try:
            async with self.broker.intake.admission(self.connection.usage, size):
                self._check_identity()  # again, because the intake can take long
                self.port.relay(
                    subject,
                    header,
                    payload,
                    lambda _, reply: replies.put_nowait(reply),
                    self._tenant,
                )
            reply = await replies.get()
        finally:
            self._waits.pop(replies, None)
        failure = reply if isinstance(reply, Mq9Error) else failure_in(reply)
        if failure is None:
            return cast(bytes, reply)
        # A CREATE with `public` has the errors of the v1 dialect, whose code is a status number.
        if not isinstance(cast(object, failure.code), str):
            failure.status = int(failure.code)
            failure.code = failure.fields.pop("error_code", "INVALID_REQUEST")
        try:
            raise failure
        finally:
            del failure, reply  # The traceback refers to this frame.

    def _check_identity(self) -> None:
        if self._refusal is not None:
            raise self._refusal
        if not self.is_current():
            raise unauthorized("the credentials are not valid any more")

    def is_current(self) -> bool:
        """Whether the client could still log in."""
        has_expired = 0 < self.identity.expires_ms <= self.broker.clock.real_ms()
        return not has_expired and self.broker.access.is_current(self.identity)

    def update_access(self) -> None:
        """Check the rights of the client again.

        End the waits for which it has lost its right, so that they lease no messages.
        """
        self._log_in()
        try:
            self._check_identity()
            for subject in self._waits.values():
                self.port.check(subject, self._tenant)
        except Mq9Error as failure:
            self.refuse(failure.with_traceback(None))

    def refuse(self, failure: Mq9Error) -> None:
        """End the waits, and begin no command. A change that has begun gets its reply."""
        self._refusal = failure
        for replies in self._waits:
            replies.put_nowait(failure)

    @contextmanager
    def holding(self, size_bytes: int) -> Iterator[None]:
        """Count a body or a reply while it is in memory, and renew the connection's deadline.

        Raises LIMIT_EXCEEDED if the account has no capacity, but never for a small size.
        """
        account = self.port.account.name
        if size_bytes > HTTP_HEAD_BYTES_MAX and not self._memory.has_capacity(account, size_bytes):
            raise error("LIMIT_EXCEEDED", reason="memory for HTTP requests and replies")
        self._memory.add(account, size_bytes)
        self.connection.renew()
        try:
            yield
        finally:
            self._memory.add(account, -size_bytes)
