"""A request that waits for an event of a task. tasks/task_watches.py decides when it ends."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from broker_node.access.rules.principal import Principal
from broker_node.base.callbacks import Done
from broker_node.base.timers import Timer
from broker_node.mailbox.model import ConnectionId, Mailbox


class Client(Protocol):
    """The connection of a request, as far as a watch needs it."""

    id: ConnectionId


class Request(Protocol):
    """What a watch needs of its request."""

    reply_to: bytes

    @property
    def client(self) -> Client: ...

    @property
    def account(self) -> Principal: ...

    def is_ready(self) -> bool:
        """Whether the socket of the client can take a reply."""


@dataclass(slots=True, eq=False)
class TaskWatch:
    """One request that waits."""

    mailbox: Mailbox
    task: bytes
    after: int  # The request waits for an event with a higher generation.
    request: Request
    done: Done
    # The condition of a request that waits for something other than an event of one task.
    has_news: Callable[[], bool] | None = None
    is_for_parts: bool = False  # New parts of live output can end the wait too.
    timer: Timer | None = None  # None if the request is due.
    owner: ConnectionId = 0
    account: str = ""  # The user or network of this connection.

    def __post_init__(self) -> None:
        self.owner, self.account = self.request.client.id, self.request.account.name
