"""The requests of the client: one method per mq9 command.

Every call has a deadline (`timeout_s`, by default that of the client). Until the deadline, the
client retries a request that the broker cannot serve at the moment; see retry.py. If the broker
rejects a request, the call raises the exception of the error code (mq9.errors). Replies become the
records of message.py.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Unpack

import msgspec

from mq9.client.data.capabilities import capability_headers
from mq9.client.data.message import (
    Agents,
    Capability,
    Mailbox,
    MailboxInfo,
    MailboxPage,
    Message,
    Receipt,
)
from mq9.client.data.plain_sends import check_plain_call
from mq9.client.data.sealing import Head, Sealer, new_head, new_id
from mq9.client.data.spans import inherit_context
from mq9.client.data.times import moment_s
from mq9.client.data.values import is_file
from mq9.client.data.wire import (
    AckOptions,
    DiscoverFilters,
    FetchOptions,
    IdSource,
    MailboxOptions,
    MailboxSettings,
    Payload,
    ReplyForm,
    SendOptions,
    ack_selections,
    as_receipt,
    check_options,
    encode_message,
    fetched_messages,
    is_complete,
    json_body,
    lease_length_s,
    listed_tags,
    read_mailbox_page,
    read_receipt,
    replay_config,
    reply_fields,
    send_headers,
    send_subject,
    subject,
    tags_field,
    update_fields,
)
from mq9.client.requests.ack_ids import AckIds
from mq9.client.requests.agent_addresses import (
    Names,
    address_with_key,
    find_agent,
    finds_agent,
    looks_like_address,
    resolve,
)
from mq9.client.requests.channel import Channel
from mq9.client.requests.creating import create_mailbox
from mq9.client.requests.declarations import Declarations
from mq9.client.requests.objects import ObjectStore
from mq9.client.requests.own_agents import OwnAgents
from mq9.client.requests.queries import Query, QueryOptions, all_messages, first_messages
from mq9.client.requests.repeats import RepeatedMessages
from mq9.client.transport.connection import Connection, ConnectOptions, server_list
from mq9.client.transport.retry import Attempts
from mq9.common.config.limits import FETCH_MESSAGES_DEFAULT
from mq9.common.files import exact_json
from mq9.errors import (
    DeliveryLost,
    Forbidden,
    Mq9Error,
    NotFound,
    RequestError,
    UnavailableError,
    from_reply,
)
from mq9.protocol.address import public_address
from mq9.protocol.duration import milliseconds
from mq9.protocol.reason import short_reason
from mq9.protocol.routing import Routing

if TYPE_CHECKING:
    from mq9.client.transport.pubsub import Msg

TIMEOUT_S: Final = 5.0
FETCH_WAIT_S: Final = 0.5

EncodedMessage = tuple[bytes, dict[str, str]]  # as `encode_message` returns it


class Leased(list[Message]):
    """The result of `fetch`: messages, with the length of their lease."""

    def __init__(self, messages: list[Message], lease_s: float, *, is_complete: bool) -> None:
        super().__init__(messages)
        self.lease_s = lease_s
        self.is_complete = is_complete  # See `wire.is_complete`.


# Gets the attempts of each `fetch` of the current asyncio task, to explain why it has no reply yet.
fetch_observer: ContextVar[Callable[[Attempts], None] | None] = ContextVar("observer", default=None)


class CommandClient:
    """The commands over one connection. `Client` adds connecting, closing and consumers."""

    linger_s = 1.0  # a worker waits so long for a task, because that is cheaper than a new run
    cached_runs = 100  # suspended runs with long journals that each consumer keeps in memory

    def __init__(
        self,
        servers: str | Iterable[str],
        timeout_s: float,
        options: ConnectOptions,
        sealer: Sealer | None = None,
        first: Connection | None = None,
    ) -> None:
        check_options(options, ConnectOptions)
        self.timeout_s = timeout_s
        self.sealer = sealer or Sealer(
            options.get("key"), options.get("agents"), options.get("tenant")
        )
        self._connection = Connection(server_list(servers), options, first)
        self._options = options
        self.channel = Channel(self, self._connection)
        self.objects = ObjectStore(self)
        self._ids = IdSource()
        self._ack_ids = AckIds(self._ids.next)
        self._reply_form = ReplyForm()
        self._repeated = RepeatedMessages()
        # The complete addresses of the agents that this client can read, by public address or by
        # name: see agent_addresses.py.
        self.own_mailboxes: dict[str, str] = {}
        self.own_agents: dict[str, str] = {}  # the complete addresses of its agents, by name
        self.agent_records = OwnAgents(self.own_agents, self.own_mailboxes)
        self.names = Names()

    @property
    def generation(self) -> int:
        """The number of links so far: 1 after connecting, and one more after each reconnect."""
        return self._connection.generation

    def on_loop(self, loop: asyncio.AbstractEventLoop) -> CommandClient:
        """Return a client for the same broker whose connection belongs to `loop`.

        That is this client, or a new one that connects on demand.
        """
        if self._connection.loop is loop:
            return self
        other = CommandClient(
            self._connection.urls, self.timeout_s, self._options, self.sealer, self._connection
        )
        other._connection.open_on_demand(self._connection)
        other.own_mailboxes, other.names = self.own_mailboxes, self.names
        return other

    async def close(self) -> None:
        """Reject new calls, and close the connection now."""
        self.channel.is_closing = True
        await self._connection.close()

    async def _with_owner(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Add the complete address to a command about an agent, if this program runs the agent."""
        mailbox = fields.get("mailbox") or self.own_agents.get(str(fields.get("name")))
        if self.agent_records.has_forgotten:
            mailbox = await address_with_key(self, mailbox or fields.get("name")) or mailbox
        if isinstance(mailbox, str):
            mailbox = self.channel.complete_address(mailbox)
        return {**fields, "mailbox": mailbox}

    async def _command(
        self, subject_: str, fields: Mapping[str, object], timeout_s: float | None
    ) -> dict[str, Any]:
        return await self._connection.call(
            self.channel.attempts(timeout_s), subject_, json_body(fields), reply_fields
        )

    async def _model_command(
        self, name: str, fields: Mapping[str, object], timeout_s: float | None
    ) -> dict[str, Any]:
        return await self._command(subject(name), fields, self.channel.model_timeout_s(timeout_s))

    def next_id(self) -> str:
        """Return a new idempotency id, for one request and its retries."""
        return self._ids.next()

    async def command(
        self,
        name: str,
        *arguments: str,
        fields: Mapping[str, object],
        msg_id: str | None = None,
        wait_s: float = 0,
        timeout_s: float | None = None,
    ) -> dict[str, Any]:
        """Send a command that has no method of its own, and return the fields of the reply.

        An example is `command("TASK.DELETE", address, id, fields={})`. `wait_s` is added to the
        deadline.
        """
        limit_s = (self.timeout_s if timeout_s is None else timeout_s) + wait_s
        headers = {"mq9-msg-id": msg_id} if msg_id else None
        address = arguments[0] if arguments else ""
        # This is the work of `finds_agent`, written out to save a call for each request.
        if address and not looks_like_address(address):
            await resolve(self, address, timeout_s)
        while True:
            used = self.own_mailboxes.get(address)
            try:
                reply = await self.channel.command(name, arguments, fields, headers, limit_s)
            except (NotFound, Forbidden) as failure:
                if not (
                    address and await find_agent(self, address, failure, used, timeout_s=timeout_s)
                ):
                    raise
            else:
                if name.startswith("TASK.") and not exact_json.keeps_all_digits():
                    reply.update(exact_json.for_program(dict(reply)))
                return reply

    async def _remove(
        self, subject_: str, fields: Mapping[str, object], timeout_s: float | None
    ) -> None:
        """Send a command that removes an agent, or something in a mailbox.

        If an earlier attempt lost its response, "not found" means success. A missing mailbox does
        not: the address can be wrong.
        """
        attempts = self.channel.attempts(timeout_s)
        try:
            await self._connection.call(attempts, subject_, json_body(fields), reply_fields)
        except NotFound as failure:
            if not attempts.responses_lost or failure.code == "MAILBOX_NOT_FOUND":
                raise

    # --- Mailboxes --------------------------------------------------------------------------------

    async def mailbox_create(
        self,
        name: str | None = None,
        *,
        timeout_s: float | None = None,
        **options: Unpack[MailboxOptions],
    ) -> Mailbox:
        """Create a mailbox and return its address, which is a `str`.

        Without a name, the mailbox is private: only clients that know the complete address can read
        it. Give `mailbox.send_address` to clients that may only send. With a name, every client
        that knows it can do everything, except with `private=True`. Without `ttl_s`, the mailbox
        never expires. Raises AlreadyExists if the mailbox exists, except with `exist_ok` or
        `public`; then `is_new` is False, and a given option that differs raises RequestError.
        `ttl_s` and `desc` are not compared.
        """
        check_options(options, MailboxOptions)
        return await create_mailbox(self, name, options, timeout_s, must_match=True)

    async def mailbox_list(
        self,
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        timeout_s: float | None = None,
    ) -> MailboxPage:
        """Return a sorted page of the mailboxes whose addresses begin with `prefix`.

        The list has the public mailboxes, or all if the server allows it.
        """
        body = json_body({"prefix": prefix, "limit": limit, "after": after})
        return await self._connection.call(
            self.channel.attempts(timeout_s), subject("MAILBOX.LS"), body, read_mailbox_page
        )

    @finds_agent
    async def mailbox_info(
        self, mail_address: str, *, timeout_s: float | None = None
    ) -> MailboxInfo:
        """Return the settings, sizes and consumer groups of one mailbox. Raises NotFound."""
        return await self.channel.mailbox_info(mail_address, timeout_s)

    async def mailbox_update(
        self,
        mail_address: str,
        *,
        timeout_s: float | None = None,
        **settings: Unpack[MailboxSettings],
    ) -> MailboxInfo:
        """Change these settings of a mailbox, and keep the others.

        Returns what `mailbox_info` returns. Raises NotFound.
        """
        check_options(settings, MailboxSettings)
        reply = await self.command(
            "MAILBOX.UPDATE", mail_address, fields=update_fields(settings), timeout_s=timeout_s
        )
        return msgspec.convert(reply, MailboxInfo)

    async def mailbox_remove(self, mail_address: str, *, timeout_s: float | None = None) -> None:
        """Remove a mailbox and all its messages. Raises NotFound."""
        if not looks_like_address(mail_address):
            await resolve(self, mail_address, timeout_s)
        attempts = self.channel.attempts(timeout_s)
        used = self.own_mailboxes.get(mail_address)
        try:
            await self._connection.call(
                attempts, self.channel.subject("MAILBOX.REMOVE", mail_address), b"{}", reply_fields
            )
        except (NotFound, Forbidden) as failure:
            # If a lost attempt has removed the mailbox, "not found" means success. The address
            # can then be the name of an agent, whose mailbox must not be removed as well.
            may_be_removed = attempts.responses_lost > 0
            if await find_agent(self, mail_address, failure, used, by_name=not may_be_removed):
                await self.mailbox_remove(mail_address, timeout_s=timeout_s)
            elif isinstance(failure, Forbidden) or not may_be_removed:
                raise
        self.agent_records.on_mailbox_removed(used or mail_address)

    @finds_agent
    async def group_remove(
        self, mail_address: str, group_name: str, *, timeout_s: float | None = None
    ) -> None:
        """Remove an unused consumer group, so that the mailbox keeps no messages for it.

        Raises NotFound.
        """
        await self._remove(
            self.channel.subject("GROUP.REMOVE", mail_address),
            {"group_name": group_name},
            timeout_s,
        )

    # --- Messages ---------------------------------------------------------------------------------

    async def send(
        self,
        mail_address: str,
        payload: Payload,
        *,
        timeout_s: float | None = None,
        **options: Unpack[SendOptions],
    ) -> Receipt:
        """Store a message, and return its id once it is durable. With `delay_s`, the id is -1.

        The payload is bytes, text (sent as UTF-8), any value that JSON can represent, or a file of
        up to 4 GiB: a `Path` or a binary file object. For a file, `timeout_s` is the deadline of
        each part.

        Retries within the call are safe, because every attempt has the same `mq9-msg-id`. To make
        retries safe across calls and processes, pass your own `msg_id`.
        """
        if is_file(payload):
            payload, options = await self.objects.file_message(
                mail_address, payload, options, timeout_s
            )
        return as_receipt(await self.post(mail_address, payload, options, {}, timeout_s))

    async def post(
        self,
        mail_address: str,
        payload: Payload,
        options: SendOptions,
        extra: Mapping[str, str],
        timeout_s: float | None = None,
        head: Head | None = None,
    ) -> dict[str, Any]:
        """Send a message with `extra` headers of the protocol, and return the reply's fields.

        With `seal_for`, `head` replaces the head of an ordinary sealed message, and the result has
        the head's id as `sealed_id`.
        """
        msg_id = self._ids.next()
        given_head = head  # A retry at another address must not reuse a head that is made below.
        headers = send_headers(options, msg_id) if options else {"mq9-msg-id": msg_id}
        headers.update(extra)
        raw, headers = encode_message(payload, headers)
        if mail_address and not looks_like_address(mail_address):
            await resolve(self, mail_address, timeout_s)
        used = self.own_mailboxes.get(mail_address)
        if isinstance(mail_address, Capability):
            headers |= capability_headers(mail_address, options)
            target = subject("AGENT.SEND")
            timeout_s = self.channel.model_timeout_s(timeout_s)
        else:
            target = send_subject(public_address(used) if used else mail_address)
        recipient = options.get("seal_for")
        if recipient is not None:  # The message is sealed once, for all attempts.
            head = head or new_head(
                "message", self.channel.destination(mail_address), new_id(options.get("msg_id"))
            )
            raw, headers = self.sealer.seal_message(recipient, head, raw, headers)
        else:
            check_plain_call(options)
        inherit_context(headers)
        try:
            fields = await self._connection.call(
                self.channel.attempts(timeout_s), target, raw, reply_fields, headers
            )
        except (NotFound, Forbidden) as failure:
            if not await find_agent(self, mail_address, failure, used, timeout_s=timeout_s):
                raise
            return await self.post(mail_address, payload, options, extra, timeout_s, given_head)
        except RequestError as failure:
            is_answer = "mq9-if-generation" in extra  # An answer cannot be sent as a file.
            if failure.code != "PAYLOAD_TOO_LARGE" or is_answer:
                raise
            raise from_reply(
                failure.code, f"{failure.text}; send it as a file: a `Path`, or `io.BytesIO(data)`"
            ) from None
        if head is not None:
            fields["sealed_id"] = head.id
        return fields

    @finds_agent
    async def send_run(
        self, mail_address: str, messages: Sequence[EncodedMessage]
    ) -> list[Receipt | Mq9Error]:
        """Send many messages at once, and return the receipt or the error of each.

        This takes a fifth of the processor time of `send`. Every message needs the header
        `mq9-msg-id`, so that this method can repeat what the broker did not answer.
        """
        used = self.own_mailboxes.get(mail_address)
        target = subject("MSG.SEND", self.channel.destination(mail_address))
        results = await self._connection.request_all(target, messages, read_receipt, self.timeout_s)
        first = results[0] if results else None
        if isinstance(first, Mq9Error) and await find_agent(self, mail_address, first, used):
            return await self.send_run(mail_address, messages)

        # `request_all` does not retry, so repeat the unanswered messages as ordinary calls.
        failed = [
            index for index, result in enumerate(results) if isinstance(result, UnavailableError)
        ]
        retries = [
            self._connection.call(self.channel.attempts(None), target, raw, read_receipt, headers)
            for raw, headers in (messages[index] for index in failed)
        ]
        retried = await asyncio.gather(*retries, return_exceptions=True)
        for index, result in zip(failed, retried, strict=True):
            if isinstance(result, BaseException) and not isinstance(result, Mq9Error):
                raise result
            if isinstance(result, Receipt):
                result.duplicate = False  # the first attempt may have stored it
            results[index] = result
        return results

    @finds_agent
    async def fetch(
        self,
        mail_address: str,
        *,
        group_name: str | None = None,
        num_msgs: int = FETCH_MESSAGES_DEFAULT,
        max_wait_s: float = FETCH_WAIT_S,
        timeout_s: float | None = None,
        **options: Unpack[FetchOptions],
    ) -> list[Message]:
        """Return up to `num_msgs` messages, the most urgent first. Waits `max_wait_s` for one.

        With a group, the broker leases the messages to this connection until the client
        acknowledges them (`ack`), returns them (`nack`), or `ack_wait_s` passes. Without a group,
        the broker records nothing. `max_wait_s` is added to the deadline of the call.
        """
        check_options(options, FetchOptions)
        stream = options.pop("stream", None)
        hold = options.pop("hold", None)
        tags = tags_field(options.pop("tags", None), are_fixed=options.pop("fixed_tags", False))
        if stream is None:
            # Ask for a streamed reply if the latest messages of this mailbox were large.
            stream = self._reply_form.is_stream(mail_address)
        config = {
            "num_msgs": num_msgs,
            "max_wait_ms": round(max_wait_s * 1000),
            "ack_wait_ms": _milliseconds(options.pop("ack_wait_s", None)),
            "fence": options.pop("fence", None),
            "worker": options.pop("worker", None),
            "reader": options.pop("reader", None),
            "agent": options.pop("agent", None),
            **replay_config(options.pop("version", None)),
            "stream": stream or None,
        }
        # On the wire, an empty group name means "no group". Every published SDK always sends
        # `force_deliver`.
        body = {
            "group_name": group_name or None,
            "deliver": "earliest",
            "force_deliver": False,
            "encoding": "base64",
            "tags": tags,
            **options,
        }
        attempts = self._fetch_attempts(timeout_s, max_wait_s)
        target = self.channel.subject("MSG.FETCH", mail_address)

        async def attempt() -> Leased:
            parts: list[Msg] = []
            # A lost response may have leased messages to this connection.
            # Without `hold`, the reply contains them again. With `fence`, the reply subject finds
            # them, and `hold` must stay: it protects the leases that the client has just renewed.
            config["hold"] = hold and (bool(config["fence"]) or not attempts.responses_lost)
            config["max_wait_ms"] = attempts.wait_left_ms(round(max_wait_s * 1000))
            set_config = {name: value for name, value in config.items() if value is not None}
            request = json_body({**body, "config": set_config})
            last = await self._connection.request(attempts, target, request, parts=parts)
            fetched = fetched_messages(last, parts)
            lease_s = lease_length_s(last, config["ack_wait_ms"])
            return Leased(fetched, lease_s, is_complete=bool(tags) and is_complete(last))

        messages = await attempts.run(attempt)
        self._reply_form.update(mail_address, messages)
        if group_name and not hold:
            # Without `hold`, another task of the program can get the same messages: see repeats.py.
            self._repeated.on_fetched(mail_address, group_name, messages)
        self.channel.receive_all(mail_address, messages, has_group=bool(group_name))
        return messages

    def _fetch_attempts(self, timeout_s: float | None, max_wait_s: float) -> Attempts:
        """Begin the deadline of a `fetch`, which includes its wait."""
        deadline_s = (self.timeout_s if timeout_s is None else timeout_s) + max_wait_s
        attempts = self.channel.attempts(deadline_s)
        if (observe := fetch_observer.get()) is not None:
            observe(attempts)
        return attempts

    @finds_agent
    async def ack(
        self,
        mail_address: str,
        group_name: str,
        msg_id: int | Iterable[int],
        *,
        timeout_s: float | None = None,
        **options: Unpack[AckOptions],
    ) -> None:
        """Acknowledge messages of a group, or report another outcome, and wait until it is durable.

        One id acknowledges that message and all messages before it in the same FETCH. Several ids,
        or an id with another option, mean exactly these messages. An id that was never delivered,
        or is already acknowledged, has no effect and is no error.

        Raises DeliveryLost if the broker delivers some of the messages again. Without `fence`, it
        has acknowledged the others. With `fence`, it has changed nothing and dropped `sends`, and
        the same call is safe after a timeout.
        """
        check_options(options, AckOptions)
        outcome = options.get("outcome", "done")
        fields = {
            "group_name": group_name,
            "mail_address": self.channel.destination(mail_address),
            "outcome": None if outcome == "done" else outcome,
            "raised": options.get("raised"),
            "traceback": options.get("traceback"),
            # for brokers that do not know `outcome`
            "nack": outcome in ("retry", "release", "dead") or None,
            "reason": short_reason(options.get("reason") or "") or None,
            "delay": options.get("delay_s"),
            "at": None if options.get("at") is None else moment_s("at", options["at"]),
            "fence": options.get("fence"),
            "ack_wait_ms": _milliseconds(options.get("ack_wait_s")),
            "sends": options.get("sends"),
        }
        # An ACK that ends a fenced lease needs an idempotency id: see ack_ids.py.
        needs_id = bool(options.get("fence")) and outcome != "working"
        if outcome != "done":
            msg_id = [msg_id] if isinstance(msg_id, int) else list(msg_id)
            self._repeated.on_returned(mail_address, group_name, msg_id)
        lost: DeliveryLost | None = None
        # A single id also covers earlier messages. With an option, it must mean only itself.
        selected = [msg_id] if options and isinstance(msg_id, int) else msg_id
        for selection in ack_selections(selected, has_sends=bool(options.get("sends"))):
            attempts = self.channel.attempts(timeout_s)
            body = json_body({**fields, **selection})
            try:
                with self._ack_ids.headers_for(body) if needs_id else nullcontext() as headers:
                    await self._connection.call(
                        attempts,
                        self.channel.subject("MSG.ACK", mail_address),
                        body,
                        reply_fields,
                        headers,
                    )
            except DeliveryLost as failure:
                # the remaining requests may contain ids that the broker can acknowledge
                lost = failure
        if lost is not None:
            raise lost

    async def nack(
        self,
        mail_address: str,
        group_name: str,
        msg_id: int | Iterable[int],
        *,
        delay_s: float = 0.0,
        timeout_s: float | None = None,
    ) -> None:
        """Return messages to a group, which gets them again at once or after `delay_s` seconds."""
        await self.ack(
            mail_address, group_name, msg_id, timeout_s=timeout_s, outcome="retry", delay_s=delay_s
        )

    async def query(
        self, mail_address: str, *, timeout_s: float | None = None, **options: Unpack[QueryOptions]
    ) -> list[Message]:
        """Return the first `limit` stored messages that match all filters, in order of their ids.

        `limit` is 100 by default. A shorter result is complete; `query_all` needs no limit. `since`
        is in seconds or milliseconds since 1970. A query leases nothing and changes no group.
        `timeout_s` is the deadline of each page.
        """
        return await first_messages(self, mail_address, Query.of(options), timeout_s)

    def query_all(
        self, mail_address: str, *, timeout_s: float | None = None, **options: Unpack[QueryOptions]
    ) -> AsyncIterator[Message]:
        """Yield the stored messages that match all filters, in order of their ids; see `query`.

        There is no limit by default, and only one page is in memory. The loop ends with the
        message that was the newest at its start.
        """
        return all_messages(self, mail_address, Query.of(options), timeout_s)

    @finds_agent
    async def delete(
        self, mail_address: str, msg_id: int, *, timeout_s: float | None = None
    ) -> None:
        """Delete one message. Raises NotFound."""
        await self._remove(
            self.channel.subject("MSG.DELETE", mail_address, str(int(msg_id))), {}, timeout_s
        )

    # --- Agents -----------------------------------------------------------------------------------

    async def agent_register(
        self,
        agent_card: Mapping[str, Any],
        *,
        replaces: str | None = None,
        temporary: bool = False,
        timeout_s: float | None = None,
    ) -> str:
        """Register or replace an agent, and return the address to which others send.

        `agent_card` contains `name` or `mailbox`, and any fields that describe the agent. Without
        `mailbox`, the broker makes the address from the name. `Client.agent` explains the options.
        """
        declarations = Declarations(replaces, temporary)
        headers = await declarations.headers(self) or None
        reply = await self.channel.register(await self._with_owner(agent_card), timeout_s, headers)
        declarations.warn_unless_replaced(reply)
        return str(reply["mailbox"])

    async def agent_report(
        self, report: Mapping[str, Any], *, timeout_s: float | None = None
    ) -> None:
        """Update the status of an agent, selected by its `name` or `mailbox`.

        This also renews its TTL. Raises NotFound.
        """
        await self._command(subject("AGENT.REPORT"), await self._with_owner(report), timeout_s)

    async def agent_unregister(
        self, mailbox: str | None = None, *, name: str | None = None, timeout_s: float | None = None
    ) -> None:
        """Remove an agent from the registry. Raises NotFound."""
        await self._remove(
            subject("AGENT.UNREGISTER"),
            await self._with_owner({"mailbox": mailbox, "name": name}),
            timeout_s,
        )

    async def agent_discover(
        self,
        query: str | None = None,
        *,
        keywords: bool = False,
        limit: int = 20,
        page: int = 1,
        timeout_s: float | None = None,
        **filters: Unpack[DiscoverFilters],
    ) -> Agents:
        """Return the agents that can do what `query` describes, the best match first.

        Without `query`, return all agents, the newest first. The broker compares meaning and words;
        with `keywords`, only words.
        """
        check_options(filters, DiscoverFilters)
        tags = filters.pop("tags", None)
        fields = {
            "text" if keywords else "semantic": query,
            "limit": limit,
            "page": page,
            **filters,
        }
        reply = await self._model_command(
            "AGENT.DISCOVER", {**fields, "tags": listed_tags(tags) or None}, timeout_s
        )
        agents = reply.get("agents") or []
        return Agents(agents, reply.get("total") or len(agents), partial=bool(reply.get("partial")))

    async def agent_route(
        self, capability: str, *, session: str | None = None, timeout_s: float | None = None
    ) -> Routing:
        """Return the agent that would get a request for this capability now, and why.

        This is a dry run. `capability` is a `Capability` or a description. Raises NO_AGENT.
        """
        wanted = capability if isinstance(capability, Capability) else Capability(capability)
        return await self.channel.route(wanted, {"session": session}, timeout_s)

    # --- Access control ---------------------------------------------------------------------------

    async def access_get(self, *, timeout_s: float | None = None) -> str:
        """Return the access document: the users and the grants, one in each line."""
        return str((await self._command(subject("ACCESS.GET"), {}, timeout_s))["document"])

    async def access_set(
        self, document: str, previous: str, *, timeout_s: float | None = None
    ) -> None:
        """Replace the access document.

        `previous` is the document that `access_get` returned before the change. Raises
        UnavailableError if somebody else has changed the document meanwhile. Then read it and
        repeat the change.
        """
        attempts = self.channel.attempts(timeout_s)
        attempts.final = UnavailableError  # the same request would fail again
        body = json_body({"document": document, "previous": previous})
        await self._connection.call(attempts, subject("ACCESS.SET"), body, reply_fields)


def _milliseconds(duration_s: float | None) -> int | None:
    return None if duration_s is None else milliseconds(duration_s)
