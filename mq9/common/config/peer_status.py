"""The state of a peer, as brokers report it and as the command line shows it."""

from collections.abc import Iterable
from typing import Final

import msgspec

NOT_DIALED: Final = "it has not dialed this cluster"  # the `problem` of a peer without an address
_SUMS: Final = (
    "links",
    "waiting_messages",
    "waiting_bytes",
    "sent",
    "refused",
    "expired",
    "received",
)


class PeerStatus(msgspec.Struct):
    """The state of a peer, on one broker or summed over all brokers.

    Brokers of two releases exchange it, so add fields with defaults, and to meta.proto too.
    """

    name: str
    connected: bool = False
    links: int = 0
    release: str = ""  # of the peer
    waiting_messages: int = 0
    waiting_bytes: int = 0
    oldest_s: float = 0.0
    sent: int = 0  # this and the next three: messages since the start of the broker
    refused: int = 0
    expired: int = 0
    received: int = 0
    # why there is no link, or why a mailbox waits. It contains no address of a mailbox
    problem: str = ""


class BlockedMailbox(msgspec.Struct):
    """A mailbox of a peer that takes no messages. Brokers exchange it: add fields with defaults."""

    mail_address: str  # with the name of the peer
    problem: str
    waiting_messages: int = 0
    waiting_bytes: int = 0
    oldest_s: float = 0.0


def totals(statuses: Iterable[PeerStatus]) -> list[PeerStatus]:
    """The state of each peer on all brokers together."""
    sums: dict[str, PeerStatus] = {}
    for each in sorted(statuses, key=lambda each: (each.name, not each.connected)):
        total = sums.setdefault(each.name, PeerStatus(each.name, each.connected))
        for field in _SUMS:
            setattr(total, field, getattr(total, field) + getattr(each, field))
        total.oldest_s = max(total.oldest_s, each.oldest_s)
        total.release, total.problem = total.release or each.release, total.problem or each.problem
    return list(sums.values())
