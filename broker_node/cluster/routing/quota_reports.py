"""Exchanges with the other brokers how much of each quota is in use.

The first notice on a link carries all reports of its sender, and later ones only the changes.
Received reports go to mailbox/quota_use.py.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.routing.envelopes import Reply
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.mailbox.quota_use import QuotaReport, QuotaUse
from mq9.common.config.bounds import internal_bound

QUOTA_USE: Final = b"$mq9.IN.QUOTA.USE"

# names and groups can be long
_REPORTS_PER_NOTICE: Final = internal_bound("cluster.quota_reports.reports_per_notice", 500)


class _Notice(msgspec.Struct, array_like=True):
    """The payload of QUOTA_USE. Brokers send it: append fields with defaults."""

    reports: list[QuotaReport]
    is_first: bool = False  # of its link: it replaces all earlier reports


_notices: Final = msgspec.msgpack.Decoder(_Notice)


class QuotaReports:
    """Sends and receives QUOTA_USE. `links` are those that this broker has opened, by broker."""

    def __init__(
        self, use: QuotaUse, view: ClusterView, links: Mapping[str, PeerLink], hooks: LoopHooks
    ) -> None:
        self._use = use
        self._view = view
        self._links = links
        self._hooks = hooks
        self._informed: set[PeerLink] = set()  # the links that have carried all reports
        # By broker: the open link on which its latest full report has arrived.
        self._senders: dict[str, PeerLink] = {}
        self._is_due = False
        use.on_urgent = self._send_soon

    def _send_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._hooks.call_soon(self.send)

    def send(self) -> None:
        """Send the changed reports over all links. A new link gets all reports."""
        self._is_due = False
        changes = self._use.take_reports()
        for link in self._links.values():
            if link not in self._informed:
                self._informed.add(link)
                _send(link, _notices_of(self._use.all_reports(), is_first=True))
            elif changes:
                _send(link, _notices_of(changes, is_first=False))

    def tick(self) -> None:
        """Send the changes, and drop the reports of brokers with neither a link nor slots."""
        self.send()
        for node in self._use.reporters:
            if node not in self._senders and node not in self._view.leaders().values():
                self._use.drop(node)

    def on_notice(self, link: PeerLink, payload: bytes) -> None:
        """Take the reports of another broker, unless a newer link has replaced this one."""
        notice = _notices.decode(payload)
        if notice.is_first:
            self._senders[link.node] = link
            self._use.drop(link.node)
        if self._senders.get(link.node) is link:
            self._use.on_reports(link.node, notice.reports)

    def on_link_down(self, link: PeerLink) -> None:
        self._informed.discard(link)
        if self._senders.get(link.node) is link:
            del self._senders[link.node]
            self._use.drop(link.node, keeps_mailboxes=True)


def _notices_of(reports: list[QuotaReport], *, is_first: bool) -> list[_Notice]:
    """Divide reports into notices. There is always one, so that `is_first` arrives."""
    starts = range(0, len(reports) or 1, _REPORTS_PER_NOTICE)
    return [
        _Notice(reports[start : start + _REPORTS_PER_NOTICE], is_first=is_first and start == 0)
        for start in starts
    ]


def _send(link: PeerLink, notices: Iterable[_Notice]) -> None:
    for notice in notices:
        row = Reply(0, subject=QUOTA_USE, payload=msgspec.msgpack.encode(notice))
        link.send_row("replies", row, row.size)
