"""What the leases of a partition need to know about the connections in a cluster.

A connection id is valid only on one broker. So the rows of a lease name its *holder*, with which
the next leader finds the connection again. cluster/routing/lease_holders.py implements this.
"""

from collections.abc import Callable
from typing import Protocol

from broker_node.mailbox.state.delivery import Holder

# Gets the id that the connection has on this broker, or NO_CONNECTION if it has ended.
OnFound = Callable[[int], None]


class Holders(Protocol):
    """Translates between the connection ids of this broker and the names of holders."""

    def name(self, owner: int) -> Holder | None:
        """Return the name of a connection, or None if the next leader could not find it."""

    def is_gone(self, holder: Holder) -> bool:
        """Return whether it is known without a request that the connection has ended."""

    def find(self, holder: Holder, slot: int, done: OnFound) -> None:
        """Find a connection, at once if this broker knows it.

        The partition of `slot` then learns of the connection's end. If that partition closes
        first, `done` is not called.
        """
