"""What an extension (extension.py) keeps in one partition. It knows neither the partition nor the broker."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.waiting import Obstacle
from broker_node.partitions.tenant_state import Owner, State

T = TypeVar("T")


class Parts(dict[type, Any]):
    """The state of the extensions in a broker or a partition. Handlers find it by its class: `partition.parts[Webhooks]`."""

    __slots__ = ()

    def add(self, part: T) -> T:
        self[type(part)] = part
        return part

    if TYPE_CHECKING:

        def __getitem__(self, kind: type[T]) -> T: ...


class PartitionPart:
    """It stages its rows in the commit of its partition, so they are atomic with all others, and replicated."""

    def start(self) -> None:
        """The part is in `partition.parts`, and gets events from now on. The partition serves no client yet."""

    def on_active(self, mailbox: Mailbox) -> None:
        """A mailbox was created or loaded."""

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox is removed with the open batch."""

    def on_alarm(self, mailbox: Mailbox) -> None:
        """An EXPIRY row of the kind ALARM is due, and is deleted with the open batch. It is a timer that survives a restart."""

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None:
        """Why the part cannot wake a worker for this mailbox, if that is its job."""
        return None

    def fields_of(self, mailbox: Mailbox) -> dict[str, Any]:
        """More fields for the reply to MAILBOX.INFO."""
        return {}

    def search(self, address: bytes, has_text: Callable[[bytes], bool]) -> dict[str, Any]:
        """Fields for MAILBOX.LS, if this is a hidden mailbox of the part, and the name of its owner has the text."""
        return {}

    def listed(self, having: str, mailbox: Mailbox) -> object:
        """The value for MAILBOX.LS, if `having` names what this part keeps. It contains no secret."""
        return None

    def state_of(self, tenant: Owner) -> State:
        """All that the part keeps for a tenant, except for rows that end with a mailbox of the tenant."""
        return iter(())

    def has_moving_clients(self) -> bool:
        """Whether a broker that stops should wait a moment, until clients have connected to another one."""
        return False

    def prepare_hand_over(self) -> None:
        """Stage what the next partition needs: that of another broker, or one after a split or a merge."""

    def close(self) -> None:
        """The partition closes. Return all places and shares."""
