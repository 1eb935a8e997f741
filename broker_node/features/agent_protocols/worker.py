"""`Worker`: registers one connected agent of another protocol, and fetches its messages.

The first `announce` starts two coroutines. `_stay_registered` sends the heartbeats, and decides
whether the agent is online. Meanwhile `_fetch` takes one message at a time. Each message begins an
attempt (attempt.py), or is the answer for which an attempt waits.
"""

from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Final

from broker_node.core import Broker, Client
from broker_node.features.agent_protocols.attempt import GROUP, LEASE_MS, WAIT_MS, Attempt
from broker_node.features.agent_protocols.proxy import CoroutineQueue, Json, Proxy, log
from mq9.common.config.limits import (
    FOREIGN_AGENT_ATTEMPTS_MAX,
    FOREIGN_AGENT_KEEP_S,
    FOREIGN_AGENT_TASKS_MAX,
)
from mq9.errors import Mq9Error
from mq9.protocol.agent_names import address_of, dead_letter_address

REPORT_S: Final = 10  # between two heartbeats
_SKIP_S: Final = 5  # the delay of a message that a full worker releases to reach an answer


class Worker(Proxy, ABC):
    """Registers one agent of another protocol, and fetches its messages.

    A subclass adds how it calls the agent. After `close`, the agent is offline, and its messages
    wait.
    """

    def __init__(self, broker: Broker, client: Client) -> None:
        super().__init__(broker, client)
        self.name = self.address = ""
        self.attempts: dict[Attempt, None] = {}  # an ordered set, which each leaves when it closes
        # It wakes `_fetch` when `_may_fetch` can have changed, as when an attempt ends or asks.
        self.capacity: CoroutineQueue[None] = CoroutineQueue(broker)
        self._changes: CoroutineQueue[None] = CoroutineQueue(broker)  # An item asks for a report.
        self._body: Json = {}  # for AGENT.REGISTER
        self._registered: Json | None = None  # the body that the registry has; None: unknown
        self._is_online = False
        self._problem = ""  # the last error code in the log

    @abstractmethod
    async def perform(self, attempt: Attempt) -> object:
        """Call the agent, and return its result. Raises Failure."""

    @abstractmethod
    def is_listening(self) -> bool:
        """Whether a call would reach the agent now."""

    def has_other_instances(self) -> bool:
        """Whether the agent stays online without this connection."""
        return False

    def announce(self, name: str, fields: Json) -> None:
        """Register the agent with these fields of AGENT.REGISTER.

        A later call has the same name, and replaces the fields.
        """
        if not self.name:
            self.name = name
            self.address = address_of(name)
            self.spawn(self._stay_registered())
            self.spawn(self._fetch())
        self._body = {
            "ttl": FOREIGN_AGENT_KEEP_S,
            **fields,
            "name": self.name,
            "mailbox": self.address,
            "heartbeat": REPORT_S,
        }
        self.check()

    def check(self) -> None:
        """Make the worker look at `is_listening` again, whose result may have changed."""
        if not self._changes.items:
            self._changes.put(None)

    def on_closing(self) -> None:
        self._go_offline()

    def _go_offline(self) -> None:
        for attempt in list(self.attempts):
            attempt.close()
        if self._is_online and not self.has_other_instances():
            self.tell("AGENT.REPORT", {"name": self.name, "status": "offline"})
        self._is_online = False

    async def _stay_registered(self) -> None:
        while True:
            await self._changes.get(REPORT_S)
            try:
                await self._report()
            except Mq9Error as failure:
                self._on_problem(failure)
                if failure.code == "FORBIDDEN":
                    self._go_offline()

    def _check_rights(self) -> None:
        """Raise an Mq9Error unless the client may register the agent and receive its messages."""
        if (access := self.client.access) is not None:
            access.check("manage", f"$agents.{self.full(self.name)}".encode())
            access.check("receive", self.full(self.address).encode())

    async def _report(self) -> None:
        """Send a heartbeat, a changed registration, or the status `offline`."""
        self._check_rights()
        if not self.is_listening():
            self._go_offline()
            return
        body = self._body  # `announce` can replace it during the calls.
        if body == self._registered:
            await self.call("AGENT.REPORT", {"name": self.name})
        else:
            await self.call("AGENT.REGISTER", body)
            await self._create_mailbox()
        self._registered = body
        self._is_online = True
        self.capacity.wake()

    async def _create_mailbox(self) -> None:
        body = {
            "name": self.address,
            "agent": self.name,
            "exist_ok": True,
            "max_deliver": FOREIGN_AGENT_ATTEMPTS_MAX,
        }
        access = self.client.access
        dead = dead_letter_address(self.address)
        if access is None or access.decide("send", self.full(dead).encode()).is_permitted:
            body["dead_letter"] = dead
        with suppress(Mq9Error):  # An operator may have created it; otherwise the FETCH fails.
            await self.call("MAILBOX.CREATE", body)

    def _on_problem(self, failure: Mq9Error) -> None:
        """Log why the agent gets no tasks, because neither protocol can tell the agent.

        The log gets only the code of the error, because its text can contain addresses.
        """
        if failure.code != self._problem:
            text = "the agent on connection %d gets no tasks: %s, see docs/connect/other-agents.md"
            log.warning(text, self.client.id, failure.code)
        self._problem = failure.code
        self._registered = None

    async def _fetch(self) -> None:
        config = {
            "num_msgs": 1,
            "max_wait_ms": WAIT_MS,
            "ack_wait_ms": LEASE_MS,
            "fence": True,
            "hold": True,
            "worker": f"connection {self.client.id}",
        }
        body = {"group_name": GROUP, "encoding": "text", "config": config}
        while True:
            while not self._may_fetch():
                await self.capacity.get()
            try:
                reply = await self.call(f"MSG.FETCH.{self.address}", body)
                for message in reply["messages"]:
                    self._begin(message)
            except Mq9Error as failure:
                self._on_problem(failure)
                await self.sleep(REPORT_S)  # until the agent is registered again

    def _may_fetch(self) -> bool:
        """Whether the agent is online, and its mailbox can take a message or an answer."""
        if not self._is_online:
            return False
        return not self._is_full() or any(each.is_answered for each in self.attempts)

    def _is_full(self) -> bool:
        """Whether the agent has enough work. An attempt with an open question does not count."""
        return sum(bool(each.fence) for each in self.attempts) >= FOREIGN_AGENT_TASKS_MAX

    def _begin(self, message: Json) -> None:
        """Give a message to the attempt that waits for it or to a new one, or else release it."""
        if not (self._is_online and self.is_listening()):
            self._go_offline()
            self.release(message)
            return
        task = message.get("task")
        of_same_task = [each for each in self.attempts if each.task and each.task == task]
        for earlier in of_same_task:
            if earlier.take_answer(message):
                return
            earlier.close()
        # The agent may do nothing else until it has an answer that is behind this message.
        if self._is_full():
            self.release(message, _SKIP_S)
            return
        try:
            self._check_rights()
            self.attempts[Attempt(self, message)] = None
        except Mq9Error:
            self.release(message)
            raise

    def release(self, message: Json, delay_s: float = 0) -> None:
        """Return a message that the agent has not got. The attempt does not count."""
        body = {"group_name": GROUP, "msg_id": message["msg_id"], "fence": message["fence"]}
        self.tell(f"MSG.ACK.{self.address}", {**body, "outcome": "release", "delay": delay_s})
