"""Runs an agent: its mailbox, its registration, and its heartbeats.

async with client.agent("translator", "Translates French contracts into English") as me:
    await me.work(translate)
"""

import asyncio
import inspect
import logging
import secrets
import sys
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, Unpack

from mq9.client.agents.agent_mailbox import AgentMailbox
from mq9.client.agents.functions import ONE_AT_A_TIME, input_schema
from mq9.client.consumers.consumer import GROUP_DEFAULT, ConsumeOptions, Consumer
from mq9.client.data.message import AgentAddress, MailboxInfo, Message
from mq9.client.data.wire import MailboxSettings, check_options
from mq9.client.requests.declarations import Declarations
from mq9.client.requests.heartbeats import HEARTBEAT_S, Heartbeats, Instance
from mq9.errors import CapacityError, Mq9Error, NotFound, RequestError, error
from mq9.protocol.address import public_address
from mq9.protocol.agent_names import LEASE_HEADER, address_of
from mq9.protocol.schema_fields import INPUT_SCHEMA, SCHEMA_ONLY

if TYPE_CHECKING:
    from mq9.client.agents.host import AgentHost
    from mq9.client.requests.commands import CommandClient

log = logging.getLogger("mq9.client")

TTL_S: Final = 86_400  # An agent that stays away for a day is removed.
# A program that ends with an exception or a signal does not wait long for its broker.
FAILED_END_TIMEOUT_S: Final = 2.0


class AgentOptions(MailboxSettings, total=False):
    """The settings of an agent's mailbox, and what the agent declares for routing."""

    replaces: str | None
    temporary: bool


class Agent:
    """A registered agent. `name` is its name, and `address` is its mailbox.

    Several programs can run the same agent, and share its messages. The broker tracks these
    *instances*: the agent stays registered until the last one ends, and has the card of the newest
    one.
    """

    def __init__(
        self,
        client: "AgentHost",  # noqa: UP037  # for `inspect.signature`
        name: str,
        description: str,
        *,
        mailbox: str | None = None,
        card: Mapping[str, Any] | None = None,
        key: str | None = None,
        **options: Unpack[AgentOptions],
    ) -> None:
        check_options(options, AgentOptions)
        if not name.strip():
            raise error("INVALID_REQUEST", reason="an agent needs a name")
        self.name = name
        self.address = AgentAddress(mailbox or address_of(name))
        self._instance = Instance(name, self._report_or_register)
        self._client = client
        self._mailbox = AgentMailbox(client, name, mailbox, key)
        self._has_default_key = key is None and "~" not in (mailbox or "")
        replaces, is_temporary = options.pop("replaces", None), options.pop("temporary", False)
        self._declarations = Declarations(replaces, is_temporary, key)
        self._limits: MailboxSettings = options
        self._card = {**(card or {}), "name": name, "heartbeat": HEARTBEAT_S, "ttl": TTL_S}
        if description:
            self._card["description"] = description
        self._identity: dict[str, Any] = {
            "instance": secrets.token_hex(8),
            "program": Path(sys.argv[0] if sys.argv else "").name,
        }
        # The card of the program can override both fields.
        self._identity |= {
            name: self._card[name] for name in self._identity.keys() & self._card.keys()
        }
        self._report: dict[str, Any] = {}
        self._has_report = False  # The agent has had more to report than its schema.
        # The schema of a typed input. It is empty if the broker has refused the schema.
        self._input_fields: dict[str, Any] | None = None
        self._has_warned = False
        self._heartbeats: Heartbeats | None = None  # This is set while the agent runs.
        client.names.add_unstarted(name, self.address)

    async def __aenter__(self) -> Self:
        self._client.names.unstarted -= {self.name, self.address}
        heartbeats = self._client.reading().heartbeats
        records = self._client.agent_records
        try:
            await self._register(heartbeats)
        except BaseException:  # This includes a cancellation.
            records.count_instance(self.name, self.address.mailbox, 0)
            raise
        records.count_instance(self.name, self.address.mailbox, 1)
        self._heartbeats = heartbeats
        self._instance.loop = asyncio.get_running_loop()
        heartbeats.add(self._instance)
        return self

    async def __aexit__(self, kind: type[BaseException] | None = None, *_: object) -> None:
        timeout_s = None if kind is None else FAILED_END_TIMEOUT_S
        heartbeats, self._heartbeats = self._heartbeats, None
        if heartbeats is not None:
            heartbeats.remove(self._instance)
        is_unregistered = False
        try:
            await self._unregister(timeout_s)
            is_unregistered = True
        except Mq9Error as failure:
            log.warning("agent %s is not unregistered, and expires later: %s", self.name, failure)
        finally:
            if heartbeats is not None:
                self._client.agent_records.count_instance(self.name, self.address.mailbox, -1)
                if not is_unregistered:
                    heartbeats.replace_lease()

    async def _unregister(self, timeout_s: float | None) -> None:
        fields = {
            "name": self.name,
            "mailbox": self.address.mailbox,
            "instance": self._identity["instance"],
        }
        with suppress(NotFound):  # The request was repeated, or the agent has expired.
            await self._client.command("AGENT.UNREGISTER", fields=fields, timeout_s=timeout_s)

    async def _register(self, heartbeats: Heartbeats) -> None:
        """Create the mailbox, if it does not exist, and register the agent."""
        mailbox = await self._mailbox.open()
        if any(value is not None for value in self._limits.values()):
            await self._client.mailbox_update(mailbox, **self._limits)
        self.address = AgentAddress(mailbox)
        self._instance.address = public_address(mailbox)
        # With access control, a request without the token is forbidden, and no key is tried.
        has_access_control = self._client.channel.connection.needs_credentials
        is_derivable = self._has_default_key and not has_access_control
        self._client.agent_records.add(self.name, mailbox, is_derivable=is_derivable)
        headers = await self._declarations.headers(self._client)
        card, lease_id = {**self._identity, **self._card, "mailbox": mailbox}, heartbeats.lease_id
        headers[LEASE_HEADER] = lease_id
        try:
            reply = await self._client.channel.register(card, headers=headers)
        except BaseException as failure:  # This includes a cancellation.
            # Without a refusal, the broker may have registered the agent under this lease.
            if not isinstance(failure, (RequestError, CapacityError)):
                heartbeats.replace_lease()
            raise
        self._instance.lease_id = lease_id if reply.get("leased") else ""
        self._instance.is_report_due = bool(self._report or self._input_fields)
        self._instance.is_unavailable = False  # A REGISTER deletes the report.
        self._declarations.warn_unless_replaced(reply)
        # A later registration must not undo a rollback.
        self._declarations = self._declarations._replace(replaces=None)
        self._warn_of(reply.get("other_programs") or [])

    async def find_mailbox(self) -> MailboxInfo | None:
        """Return the state of the agent's mailbox, also without running the agent.

        Returns None if the mailbox does not exist, or belongs to another key.
        """
        self._client.names.unstarted -= {self.name, self.address}
        info = await self._mailbox.find()
        if info is not None:
            self.address = AgentAddress(info.mail_address)
        return info

    def _warn_of(self, programs: list[str]) -> None:
        """Warn once if other programs run this agent.

        Copies of one program share an agent on purpose. Two different programs probably have the
        same name by accident.
        """
        if programs and not self._has_warned:
            self._has_warned = True
            text = (
                "the program %s also runs the agent %r, and gets a part of its messages: "
                "different agents need different names"
            )
            log.warning(text, programs[0], self.name)

    async def report(self, **fields: Any) -> None:
        """Tell the registry the state of the agent, for example `status="busy"`.

        The fields stay until they are replaced.
        """
        self._report = self._report | fields
        self._has_report = True
        await self._report_or_register(self._client)

    async def _report_or_register(self, client: CommandClient) -> None:
        """Send all reported fields. Register again if the broker does not know this instance."""
        has_schema = bool(self._input_fields)
        try:
            await self._send_report(client)
        except NotFound:
            if (heartbeats := self._heartbeats) is None:
                raise
            await self._register(heartbeats)
            if self._heartbeats is None:  # The agent has stopped meanwhile.
                heartbeats.replace_lease()
                raise
            await self._send_report(client)
        except RequestError, CapacityError:
            if not has_schema:
                raise
            self._input_fields = {}  # A policy or a quota can refuse it.
            await self._report_or_register(client)

    async def _send_report(self, client: CommandClient) -> None:
        self._instance.is_report_due = False
        report, heartbeats, reply = self._report, self._heartbeats, None
        headers = {LEASE_HEADER: heartbeats.lease_id} if heartbeats is not None else {}
        own = {
            "name": self.name,
            "instance": self._identity["instance"],
            "mailbox": self.address.mailbox,
        }
        self._instance.is_unavailable = heartbeats is not None and heartbeats.cannot_work(
            self._instance
        )
        if self._instance.is_unavailable:
            own["status"] = "unavailable"
            self._has_report = True
        try:
            reply = await client.channel.command(
                "AGENT.REPORT",
                (),
                self._identity | self._schema_fields() | report | own,
                headers,
                client.timeout_s,
            )
        finally:
            # The report has failed, or a newer one may have overtaken it.
            if reply is None or report is not self._report:
                self._instance.is_report_due = True
        self._instance.lease_id = headers.get(LEASE_HEADER, "") if reply.get("leased") else ""

    def _schema_fields(self) -> dict[str, Any]:
        """Return what a typed input adds to a report.

        The schema alone must not replace what the program has sent with `agent_report`.
        """
        if self._input_fields is None or self._has_report:
            return self._input_fields or {}
        return self._input_fields | {SCHEMA_ONLY: True}

    @inspect.markcoroutinefunction
    def receive(
        self,
        *,
        group_name: str = GROUP_DEFAULT,
        timeout_s: float | None = None,
        sealed_only: bool = False,
    ) -> Coroutine[Any, Any, Message]:
        """Return the next message of the agent; see `Client.receive`."""
        return self._client.receive(
            self.address, group_name=group_name, timeout_s=timeout_s, sealed_only=sealed_only
        )

    def consume(self, **options: Unpack[ConsumeOptions]) -> Consumer:
        """Read the messages of the agent in a loop; see `Client.consume`."""
        return self._client.consume(self.address, **options)

    def work(
        self,
        function: Callable[..., Any],
        *,
        concurrency: int = ONE_AT_A_TIME,
        **options: Unpack[ConsumeOptions],
    ) -> Consumer:
        """Run `function` for each message of the agent; see `Client.work`."""
        self._describe_input(function, options)
        worker = self._client.work(self.address, function, concurrency=concurrency, **options)
        worker.is_agent = True
        return worker

    def _describe_input(self, function: Callable[..., Any], options: ConsumeOptions) -> None:
        """Publish the schema of the input in the report, because the card is registered already."""
        schema = None if options.get("sealed_only") else input_schema(function)
        if schema is None or self._input_fields == {INPUT_SCHEMA: schema}:
            return
        self._input_fields = {INPUT_SCHEMA: schema}
        self._report = dict(self._report)  # This outdates a report in progress.
        if self._heartbeats is not None:
            self._heartbeats.report_soon(self._instance)
