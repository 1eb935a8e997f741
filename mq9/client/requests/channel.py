"""The low-level interface of a client, for requests that have no method in commands.py.

It provides deadlines, addresses, the connection, and the decoding of messages. It never searches
for an agent by its name.
"""

import logging
from collections.abc import Coroutine, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from mq9.client.data.capabilities import capability_headers
from mq9.client.data.message import AgentAddress, Capability, MailboxInfo, Message
from mq9.client.data.wire import (
    STATUS,
    STREAM_END,
    SendOptions,
    TagsField,
    check_mailbox,
    is_streamed,
    json_body,
    read_mailbox_info,
    replay_config,
    reply_fields,
    send_headers,
    streamed_message,
    subject,
    take_context,
    task_reply_fields,
    usual_message,
)
from mq9.client.transport.connection import Connection
from mq9.client.transport.retry import MODEL_PATIENCE, Attempts
from mq9.errors import (
    Mq9Error,
    error,
)
from mq9.nats.replies import Delivery, publish, read_headers
from mq9.protocol.address import public_address
from mq9.protocol.duration import milliseconds
from mq9.protocol.routing import ROUTE_ID, Routing

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient

# The messages of one lease, and the subject that acknowledges them. Only a message of a window has
# such a subject, and is alone in its batch. Otherwise the subject is empty.
Batch = tuple[list[Message], bytes]


class WindowEvents(Protocol):
    """The receiver of a window's events. consumers/window.py implements it."""

    worker: str | None  # the name of the program, if it runs a function
    version: str | None
    is_agent: bool  # the function is that of the mailbox's agent
    is_reader: bool  # the program never takes a task
    tags: TagsField

    def on_messages(self, batches: list[Batch]) -> None:
        """Messages have arrived."""

    def on_end(self) -> None:
        """The broker has confirmed the end of the window."""

    def on_lost(self) -> None:
        """The window has ended by itself: the link is lost, or the reply is an error."""


class Channel:
    """The low-level interface of one client."""

    def __init__(self, client: CommandClient, connection: Connection) -> None:
        self.connection = connection
        self.is_closing = False  # new calls are rejected
        self._client = client

    def check_open(self) -> None:
        """Raise an error if the client is closed, or not connected yet."""
        if self.is_closing:
            raise error("INVALID_REQUEST", reason="the client is closed")
        self.connection.check_open()

    def attempts(self, timeout_s: float | None) -> Attempts:
        """Begin the deadline and the retries of one call. Raises if the client is closed."""
        if self.is_closing or self.connection.is_closed:
            self.check_open()
        return Attempts(
            self._client.timeout_s if timeout_s is None else timeout_s, self.connection.congestion
        )

    def subject(self, command: str, mail_address: str, *arguments: str) -> str:
        """Return the subject of a command for the owner of a mailbox.

        For the agents of this program, the public address is enough.
        """
        return subject(command, self.complete_address(mail_address), *arguments)

    def complete_address(self, mail_address: str) -> str:
        """Return the address with its owner token, if this program has it, or else unchanged."""
        check_mailbox(mail_address)
        own = self._client.own_mailboxes.get(mail_address)
        if own:
            return own
        if isinstance(mail_address, AgentAddress):
            return mail_address.mailbox
        return mail_address

    def destination(self, mail_address: str) -> str:
        """Return the address to which messages are sent.

        It differs from `mail_address` if that is a name.
        """
        check_mailbox(mail_address)
        own = self._client.own_mailboxes.get(mail_address)
        return public_address(own) if own else mail_address

    def command(
        self,
        name: str,
        arguments: tuple[str, ...],
        fields: Mapping[str, object],
        headers: dict[str, str] | None,
        timeout_s: float,
    ) -> Coroutine[Any, Any, dict[str, Any]]:
        """Send a command with any headers, and return the fields of its reply."""
        target = self.subject(name, *arguments) if arguments else subject(name)
        attempts = self.attempts(timeout_s)
        if isinstance(fields.get("max_wait_ms"), int):
            attempts.wait_fields = fields
        decode = task_reply_fields if name.startswith("TASK.") else reply_fields
        return self.connection.call(attempts, target, json_body(fields), decode, headers)

    async def mailbox_info(self, mail_address: str, timeout_s: float | None = None) -> MailboxInfo:
        """Return the settings, sizes and groups of the mailbox with exactly this address."""
        return await self.connection.call(
            self.attempts(timeout_s),
            self.subject("MAILBOX.INFO", mail_address),
            b"",
            read_mailbox_info,
        )

    def model_timeout_s(self, timeout_s: float | None) -> float:
        """Return the timeout of a request for which the broker may have to load its model."""
        return MODEL_PATIENCE * self._client.timeout_s if timeout_s is None else timeout_s

    async def register(
        self,
        card: Mapping[str, Any],
        timeout_s: float | None = None,
        headers: dict[str, str] | None = None,
    ) -> dict[str, Any]:
        """Register an agent, and return the fields of the reply."""
        reply = await self.command(
            "AGENT.REGISTER", (), card, headers, self.model_timeout_s(timeout_s)
        )
        if reason := reply.get("not_verified"):
            logging.getLogger("mq9.client").warning(
                "the signed card of %r is not verified: %s", card.get("name"), reason
            )
        return reply

    async def route(
        self,
        capability: Capability,
        options: SendOptions,
        timeout_s: float | None,
        route_id: str = "",
    ) -> Routing:
        """Return the agent for a message with these options. Raises NO_AGENT.

        Requests with the same `route_id` get the same agent.
        """
        pin = {ROUTE_ID: route_id} if route_id else {}
        headers = capability_headers(capability, options) | pin
        headers = send_headers({"session": options.get("session"), "headers": headers})
        reply = await self.command("AGENT.ROUTE", (), {}, headers, self.model_timeout_s(timeout_s))
        return msgspec.convert(dict(reply), Routing)

    def report_outcomes(self, outcomes: list[bytes]) -> bool:
        """Acknowledge messages of a window, by publishing to their outcome subjects.

        The broker stores this within a moment, and does not reply. Returns False if the client is
        not connected.
        """
        exchange = self.connection.exchange
        exchange.send(b"".join([publish(outcome, b"", b"", b"") for outcome in outcomes]))
        return exchange.link is not None

    def received(self, mail_address: str, message: Message, *, has_group: bool) -> Message:
        """Prepare a fetched message for the program: open it, and complete the id of its task."""
        self.opened(mail_address, message, has_group=has_group)
        self.complete_task_id(mail_address, message)
        return message

    def complete_task_id(self, mail_address: str, message: Message) -> None:
        """Add the mailbox to the id of the message's task, if it has one."""
        if message.task:
            message.task = f"{public_address(self.complete_address(mail_address))}/{message.task}"

    def receive_all(self, mail_address: str, messages: list[Message], *, has_group: bool) -> None:
        """Apply `received` to the messages of one reply.

        A message without headers and task needs only its address, which is looked up once for all.
        """
        address = self._shown_address(mail_address)
        for message in messages:
            if message.headers or message.task:
                self.received(mail_address, message, has_group=has_group)
            else:
                message.set_mail_address(address)

    def _shown_address(self, mail_address: str) -> str:
        """Return the value of `Message.mail_address` for the messages of a mailbox."""
        return public_address(self._client.own_mailboxes.get(mail_address, mail_address))

    def opened(self, mail_address: str, message: Message, *, has_group: bool = False) -> Message:
        """Give a message its mailbox, context and files, and decrypt it if it is sealed."""
        message.set_mail_address(self._shown_address(mail_address))
        if message.headers:
            self._client.sealer.open_message(
                message, self.complete_address(mail_address), has_group=has_group
            )
            take_context(message)
            if message.is_reference or message.has_files:
                message.set_objects(self._client.objects)
        return message

    # --- Windows ----------------------------------------------------------------------------------

    def set_window(
        self,
        token: bytes,
        mail_address: str,
        group_name: str,
        size: int,
        lease_s: float,
        events: WindowEvents,
    ) -> bytes:
        """Open a window, change its size, or end it with the size 0. Returns its token.

        Pass an empty `token` for a new window. Call this on the event loop of the connection, after
        a `fetch` for the same group.
        """
        exchange = self.connection.exchange
        token = token or exchange.new_token()
        if exchange.link is None:
            events.on_lost()
            return token
        config = {
            "window": size,
            "num_msgs": size or 1,
            "max_wait_ms": 5000,
            "fence": True,
            "hold": True,
            "ack_wait_ms": milliseconds(lease_s),
            **({"worker": events.worker, "agent": events.is_agent} if events.worker else {}),
            **({"reader": True} if events.is_reader else {}),
        }
        config |= replay_config(events.version)
        body = {
            "group_name": group_name,
            "deliver": "earliest",
            "force_deliver": False,
            "encoding": "base64",
            "config": config,
        }
        if events.tags:
            body["tags"] = events.tags
        on_reply = partial(self._on_window_reply, token, mail_address, events)
        exchange.open_request(
            token, self.subject("MSG.FETCH", mail_address), json_body(body), on_reply
        )
        return token

    def _on_window_reply(
        self,
        token: bytes,
        mail_address: str,
        events: WindowEvents,
        replies: list[Delivery] | Mq9Error,
    ) -> None:
        """Turn the replies of a window into its events, in order."""
        if isinstance(replies, Mq9Error):
            events.on_lost()
            return
        batches: list[Batch] = []
        for reply in replies:
            # This shortcut decodes a message with only the usual headers in a third of the time.
            message = usual_message(reply.header, reply.payload)
            if message is None:
                headers = read_headers(reply.header)
                if not is_streamed(headers):
                    # This reply ends the window. Deliver the earlier messages first.
                    events.on_messages(batches)
                    batches = []
                    if headers.get(STATUS) != STREAM_END:
                        # The consumer continues with a FETCH, which gets the error too.
                        self.connection.exchange.end_request(token)
                        events.on_lost()
                        return
                    events.on_end()
                    continue
                message = streamed_message(headers, reply.payload)
            batches.append(([self.received(mail_address, message, has_group=True)], reply.reply))
        events.on_messages(batches)
