"""MAILBOX.WATCH: list all public mailboxes, and then those that are created or removed."""

from broker_node.base.change_log import Change
from broker_node.commands.request import Request
from broker_node.commands.watches import OnPage, OnStates, Watches
from broker_node.mailbox.listing import Page
from mq9.common.config.limits import WATCH_PAGE_ITEMS


def handle(request: Request) -> None:
    """Reply: `{error, mailboxes, removed, cursor, snapshot?, more?}`."""
    request.broker.parts[Watches].begin(request, _WatchedMailboxes)


class _WatchedMailboxes:
    """The `Watched` for mailboxes. Its log has their fields, so a change needs no further read."""

    field = "mailboxes"

    def __init__(self, request: Request, prefix: str) -> None:
        self.log = request.broker.directory.changes
        self._request = request
        self._prefix = prefix

    @property
    def scope(self) -> object:
        return self._prefix

    def includes(self, name: str) -> bool:
        return name.startswith(self._prefix)

    def read_page(self, after: bytes, done: OnPage) -> None:
        request = self._request
        page = Page(
            after,
            self._prefix.encode(),
            WATCH_PAGE_ITEMS,
            full=False,
            owner=request.client.id,
            account=request.account.name,
        )
        request.broker.cluster.list_public(page, done)

    def read_states(self, changes: list[Change], done: OnStates) -> None:
        done(None, {change.name: change.fields for change in changes})
