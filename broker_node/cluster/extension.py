"""What an extension (broker_node/dispatch/extension.py) can do in a cluster."""

from typing import TYPE_CHECKING

from broker_node.dispatch.extension import Extension

if TYPE_CHECKING:  # A single broker does not load the code of clusters.
    from broker_node.cluster.routing.mailbox_router import MailboxRouter
    from broker_node.cluster.view import ClusterView, PeerLink


class ClusterExtension(Extension):
    """An extension that gets the events of a cluster. A single broker calls none of these."""

    def join(self, router: MailboxRouter, view: ClusterView) -> None:
        """Add the extension's handlers to `router.internal_handlers` or `router.notices`.

        This is called before any link or partition opens.
        """

    def on_leader(self, slot: int) -> None:
        """The slot has a new leader, or a new epoch."""

    def on_link_up(self, link: PeerLink) -> None:
        """This broker has opened a link."""

    def on_link_down(self, link: PeerLink) -> None:
        """A link has closed, whichever broker had opened it."""
