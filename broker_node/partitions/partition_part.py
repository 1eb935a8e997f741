"""The interface between a partition and the state that an extension (extension.py) keeps in it.

This module knows neither the partition nor the broker.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.waiting import Obstacle
from broker_node.partitions.tenant_state import OwningTenant, TenantItems


class Parts(dict[type, Any]):
    """The parts of the extensions in a broker or a partition, by class: `parts[Webhooks]`."""

    __slots__ = ()

    def add[T](self, part: T) -> T:
        """Store a part under its class, and return it."""
        self[type(part)] = part
        return part

    if TYPE_CHECKING:

        def __getitem__[T](self, kind: type[T]) -> T: ...


class PartitionPart:
    """The base class for an extension's state in one partition. Each method does nothing here.

    A part stages its rows in the commit of its partition, so they are replicated, and atomic with
    all other rows.
    """

    def start(self) -> None:
        """Start the part, once it is in `partition.parts`, and before any client is served."""

    def on_active(self, mailbox: Mailbox) -> None:
        """A mailbox was created or loaded."""

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox is removed with the open batch."""

    def on_moved(self, mailbox: Mailbox) -> None:
        """A move to the disk has ended, and the mailbox now has this backend and this id."""

    def on_alarm(self, mailbox: Mailbox) -> None:
        """An EXPIRY row of the kind ALARM is due, and is deleted with the open batch.

        Such a row is a timer that survives a restart.
        """

    def wakes_worker(self, mailbox: Mailbox) -> bool:
        """Return whether a message for this mailbox makes the part start a worker."""
        return False

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None:
        """Return why the part cannot wake a worker for this mailbox, if that is its job."""
        return None

    def fields_of(self, mailbox: Mailbox) -> dict[str, Any]:
        """Return more fields for the reply to MAILBOX.INFO."""
        return {}

    def search(self, address: bytes, has_text: Callable[[bytes], bool]) -> dict[str, Any]:
        """Return the fields for MAILBOX.LS of a hidden mailbox that a search should find.

        The result is empty unless the mailbox is of this part, and its owner's name has the text.
        """
        return {}

    def listed(self, having: str, mailbox: Mailbox) -> object:
        """Return a value without secrets for MAILBOX.LS, if `having` names what this part keeps."""
        return None

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        """Yield all that the part keeps for a tenant, except rows that end with its mailboxes."""
        return iter(())

    def has_moving_clients(self) -> bool:
        """Return whether a stopping broker should wait until clients have connected elsewhere."""
        return False

    def prepare_hand_over(self) -> None:
        """Stage what the next partition needs: on another broker, or after a split or a merge."""

    def close(self) -> None:
        """Give back all places and shares, because the partition closes."""
