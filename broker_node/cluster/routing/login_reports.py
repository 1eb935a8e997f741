"""Exchanges the latest logins of users (access/latest_logins.py) with the other brokers.

A new link carries all rows, page by page, and after that each new one. A broker also passes on the
new rows that it receives, in case their sender has not reached all brokers. Brokers of feature
level 12 ignore the notice, and get the rows over their next link.
"""

import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from broker_node.access.latest_logins import LOGIN_KEY, LatestLogins
from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.routing.envelopes import Reply
from broker_node.cluster.view import PeerLink
from mq9.common.config.bounds import internal_bound
from mq9.errors import StorageError

log = logging.getLogger("mq9.cluster")

LOGINS: Final = b"$mq9.IN.LOGINS"

_ROWS_PER_NOTICE: Final = internal_bound("cluster.login_reports.rows_per_notice", 100)
_BYTES_PER_NOTICE: Final = 256 * 1024  # A user can have 200 groups.
_PAUSE_S: Final = 0.01  # between two pages, so that they delay no request

_payloads: Final = msgspec.msgpack.Decoder(list[bytes])


class LoginReports:
    """Sends and receives LOGINS. `links` are those that this broker has opened, by broker."""

    def __init__(
        self, logins: LatestLogins, links: Mapping[str, PeerLink], hooks: LoopHooks
    ) -> None:
        self._logins = logins
        self._links = links
        self._hooks = hooks
        self._is_closed = False
        logins.on_new_row = self._on_new_row

    def on_link_up(self, link: PeerLink) -> None:
        self._send_from(link, LOGIN_KEY)

    def on_notice(self, _link: PeerLink, notice: bytes) -> None:
        if self._is_closed:
            return
        for payload in _payloads.decode(notice):
            self._logins.merge(payload)

    def close(self) -> None:
        """Stop using the store."""
        self._is_closed = True

    def _on_new_row(self, payload: bytes) -> None:
        for link in self._links.values():
            _send(link, [payload])

    def _send_from(self, link: PeerLink, start: bytes) -> None:
        if self._is_closed or self._links.get(link.node) is not link:
            return
        if not link.is_half_full:
            try:
                payloads, start = self._logins.page(start, _ROWS_PER_NOTICE, _BYTES_PER_NOTICE)
            except StorageError as failure:  # The other brokers have the same rows.
                log.warning("cannot read the latest logins: %s", failure.text)
                return
            if payloads:
                _send(link, payloads)
        if start:
            self._hooks.call_later(_PAUSE_S, partial(self._send_from, link, start))


def _send(link: PeerLink, payloads: list[bytes]) -> None:
    row = Reply(0, subject=LOGINS, payload=msgspec.msgpack.encode(payloads))
    link.send_row("replies", row, row.size)
