"""What a partition asks the rest of the broker when it routes a task again."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import msgspec

from broker_node.access.rules.principal import Author
from broker_node.mailbox.model import DeliveryPause, RouteRequest
from broker_node.registry.fit.query import Fit
from mq9.errors import Mq9Error


class Load(msgspec.Struct, array_like=True, frozen=True):
    """How busy a mailbox is: see load.py. Brokers send it: append fields with defaults."""

    exists: bool = False
    backlog: int = 0  # The durable messages that wait or are being processed.
    has_workers: bool = False
    newest: tuple[int, int] = (0, 0)  # The time and the id of the latest message.
    has_id: bool = False  # The mailbox has stored a message with the idempotency id.
    # The code and the text of the error that a new message would get.
    refusal: tuple[str, str] | None = None
    held_ms: int = 0  # A task keeps the idempotency id for at least this much longer.
    has_groups: bool = False  # A worker has read the mailbox, and may be offline now.
    awaits_webhook: bool = False  # No worker reads the mailbox now, but its webhook starts one.
    is_watched: bool = False  # A client reads the mailbox without a group.
    is_paused: bool = False  # The mailbox accepts work, but delivers none.
    pause: DeliveryPause | None = None  # Only for `LoadQuery.is_for_pause`.


class RerouteQuery(NamedTuple):
    """What a partition asks about routed tasks. Tasks with equal questions share an answer."""

    mailbox: str  # The mailbox that has the tasks.
    agent: str
    request: RouteRequest
    author: Author | None  # The grants of this sender apply.
    conversation: bytes  # The name of the conversation's pin; empty without a conversation.
    among: frozenset[str] = frozenset()  # For a task of release 0.7, only these agents count.


class AgentPresence(NamedTuple):
    """What the registry knows about the agent of a mailbox."""

    is_registered: bool = True  # A stopped agent is registered too.
    absent_ms: int | None = None  # See `Agent.absent_ms`.
    successor: str = ""  # The operator has named this agent as its successor.


class Survey(NamedTuple):
    """The agents that fit a request now, and their loads."""

    fit: Fit
    # The load of the question's mailbox, and of some fit agents to which the author may send.
    loads: dict[str, Load]
    is_named: bool = False  # The agent that fits is the successor that the operator has named.
    # The agents that the judge has chosen, if the task's agent has no card; None without a verdict.
    approved: frozenset[str] | None = None


class Scout(Protocol):
    """Answers the questions of a partition; see commands/routing/scout.py.

    All methods can raise an Mq9Error.
    """

    async def presence(self, question: RerouteQuery) -> AgentPresence: ...

    def find_successor(self, agent: str, done: Callable[[str | Mq9Error], None]) -> None:
        """Pass the name of the agent that has replaced this one to `done`, or "" if none has."""

    async def survey(self, question: RerouteQuery, presence: AgentPresence) -> Survey: ...

    async def agent_of_conversation(self, question: RerouteQuery, mailboxes: list[str]) -> str:
        """Return the mailbox among these that the conversation has, or now takes."""
