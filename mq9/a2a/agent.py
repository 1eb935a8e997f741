"""An A2A agent with the methods, defaults and units of the published SDK.

Each request is an mq9 task. So the broker answers questions about tasks while their agent is
offline, and the gateway and `create_client` reach this agent like one of `serve`.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final, overload

from a2a.types import AgentCard, SendMessageRequest, Task

from mq9.a2a.dispatcher import Dispatcher, Handler, cancel_task, find_task
from mq9.a2a.wire import REPLY_TO, send_request
from mq9.client.agents.agent import Agent
from mq9.client.agents.agent_mailbox import MAX_DELIVER, RETRY_DELAY_S
from mq9.client.client import Client
from mq9.client.consumers.consumer import ConsumeOptions
from mq9.client.data.wire import MailboxOptions
from mq9.client.requests.agent_addresses import open_with_key
from mq9.client.requests.creating import open_mailbox
from mq9.integrations.a2a.executor import registry_fields
from mq9.integrations.a2a.task_log import all_task_ids
from mq9.protocol.address import public_address
from mq9.protocol.agent_names import dead_letter_address

REQUEST_TIMEOUT_S: Final = 60.0

Recipient = str | Mapping[str, Any]  # an address, or a result of `discover`


class Mq9A2AAgent:
    """Sends A2A requests, and passes requests and replies to one handler, one at a time.

    Without `server`, the agent uses MQ9_URL, or the broker on this machine. `request_timeout` is
    the deadline of each request to the broker, in seconds.
    """

    def __init__(
        self, *, server: str | None = None, request_timeout: float = REQUEST_TIMEOUT_S
    ) -> None:
        self._server = server
        self._timeout_s = request_timeout
        self._client: Client | None = None
        self._handler: Handler | None = None
        self._options: ConsumeOptions = {}
        # The complete addresses, each with the id of its first message after `create_mailbox`.
        self._mailboxes: dict[str, int] = {}
        self._registration: Agent | None = None

    async def connect(self) -> None:
        """Open the connection, which all other coroutines need."""
        if self._client is None:
            self._client = await Client(self._server, timeout_s=self._timeout_s)

    async def close(self) -> None:
        """Let a running handler finish, and disconnect. Waiting messages stay in the mailbox."""
        if self._client is not None:
            await self._client.drain()
        self._client = self._registration = None
        self._mailboxes.clear()

    def _connected(self) -> Client:
        if self._client is None:
            raise RuntimeError("the agent has no connection: `await agent.connect()` is missing")
        return self._client

    # --- Receiving --------------------------------------------------------------------------------

    @overload
    def on_message(self, fn: Handler) -> Handler: ...

    @overload
    def on_message(
        self,
        *,
        group_name: str | None = None,
        deliver: str = "earliest",
        num_msgs: int = 10,
        max_wait_ms: int = 500,
    ) -> Callable[[Handler], Handler]: ...

    def on_message(
        self,
        fn: Handler | None = None,
        *,
        group_name: str | None = None,
        deliver: str = "earliest",
        num_msgs: int = 10,
        max_wait_ms: int = 500,
    ) -> Handler | Callable[[Handler], Handler]:
        """Set the handler, as a decorator with or without options.

        The group is `MAILBOX.workers` by default, and `deliver` says where a new one starts.
        """

        def set_handler(handler: Handler) -> Handler:
            unread = list(self._mailboxes) if self._handler is None else []
            self._handler = handler
            self._options = {"deliver": deliver, "num_msgs": num_msgs}
            if max_wait_ms > 0:
                self._options["max_wait_s"] = max_wait_ms / 1000
            if group_name:
                self._options["group_name"] = group_name
            for address in unread:
                self._start_worker(address, handler)
            return handler

        return set_handler if fn is None else set_handler(fn)

    async def create_mailbox(self, name: str, *, ttl: int = 0) -> str:
        """Create or reopen a mailbox, read it in the background, and return its address.

        A new mailbox expires after `ttl` seconds; with 0, never.
        """
        client = self._connected()
        await open_with_key(client, name)  # `serve` may have created it as a private mailbox.
        address = client.own_mailboxes.get(name, name)
        defaults = MailboxOptions(
            ttl_s=ttl,
            max_deliver=MAX_DELIVER,
            retry_delay_s=[*RETRY_DELAY_S],
            dead_letter=dead_letter_address(address),
        )
        mailbox = await open_mailbox(client, address, defaults)
        if mailbox not in self._mailboxes:
            self._mailboxes[mailbox] = (await client.mailbox_info(mailbox)).last_msg_id + 1
            if self._handler is not None:
                self._start_worker(mailbox, self._handler)
        return str(public_address(mailbox))

    def _start_worker(self, address: str, handler: Handler) -> None:
        client, options = self._connected(), self._options.copy()
        options.setdefault("group_name", f"{public_address(address)}.workers")
        if options["deliver"] == "latest":  # A message can arrive before the first FETCH.
            options["deliver"], options["from_id"] = "from_id", self._mailboxes[address]
        worker = client.work(address, Dispatcher(client, address, handler).on_message, **options)
        worker.is_agent = True
        worker.start()

    # --- The registry -----------------------------------------------------------------------------

    async def register(self, agent_card: AgentCard) -> None:
        """Register the card under the name of the latest mailbox, and keep sending heartbeats."""
        client = self._connected()
        if not self._mailboxes:
            raise RuntimeError("the agent has no mailbox: `agent.create_mailbox(name)` is missing")
        address = next(reversed(self._mailboxes))
        # The published SDK has the description in `payload`.
        card = {**registry_fields(agent_card, address), "payload": agent_card.description}
        registration = client.agent(
            public_address(address), agent_card.description, mailbox=address, card=card, key=""
        )
        await registration.__aenter__()
        await self.unregister()  # This ends the registration of an earlier card.
        self._registration = registration

    async def unregister(self) -> None:
        """Leave the registry. The handler still gets messages, until `close`."""
        registration, self._registration = self._registration, None
        if registration is not None:
            await registration.__aexit__()

    async def discover(
        self, query: str | None = None, *, semantic: bool = True, limit: int = 10
    ) -> list[dict[str, Any]]:
        """Return the agents that fit the meaning of `query`, or without `semantic` its words."""
        return await self._connected().agent_discover(query, keywords=not semantic, limit=limit)

    # --- Requests to other agents -----------------------------------------------------------------

    async def send_message(
        self, mail_address: Recipient, request: SendMessageRequest, *, reply_to: str | None = None
    ) -> int:
        """Store a request in the recipient's mailbox, and return the id of this message.

        The mailbox `reply_to` gets the events. Raises TaskEnded if the request names an ended task.
        """
        headers = {REPLY_TO: public_address(reply_to)} if reply_to else {}
        address = _address(mail_address)
        return await send_request(self._connected(), address, request, {"headers": headers})

    async def get_task(self, mail_address: Recipient, task_id: str) -> Task | None:
        """Return a task of the recipient, or None if it has no such task."""
        return await find_task(self._connected(), _address(mail_address), task_id)

    async def list_tasks(self, mail_address: Recipient, page_size: int = 100) -> list[Task]:
        """Return all tasks of the recipient, and read `page_size` of them at a time."""
        if page_size < 1:
            raise ValueError(f"page_size must be at least 1, but is {page_size}")
        task_ids = await all_task_ids(self._connected(), _address(mail_address))
        tasks: list[Task | None] = []
        for start in range(0, len(task_ids), page_size):
            page = task_ids[start : start + page_size]
            tasks += await asyncio.gather(*(self.get_task(mail_address, each) for each in page))
        return [task for task in tasks if task is not None]

    async def cancel_task(self, mail_address: Recipient, task_id: str) -> Task | None:
        """Cancel a task and its handler. Returns what `get_task` returns afterwards."""
        return await cancel_task(self._connected(), _address(mail_address), task_id)


def _address(recipient: Recipient) -> str:
    address: str = recipient if isinstance(recipient, str) else recipient.get("mailbox", "")
    if not address:
        raise ValueError("the recipient needs an address: pass one, or a result of `discover`")
    return address
