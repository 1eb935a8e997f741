"""Remembers where a mailbox has no message with certain tags, for readers without a group.

Such a reader continues after the last message that it has got. Without this cache, each of its
requests would read all later messages again. The tags of a message never change, and new messages
get higher ids, so a *gap* stays true.
"""

from collections import OrderedDict
from typing import Final

from broker_node.mailbox.state.filters import filter_key
from mq9.common.config.bounds import internal_bound

# A partition keeps this many lists of gaps, of which each takes up to 1 kB.
_LISTS_KEPT: Final = internal_bound("mailbox.tag_gaps.lists", 4096)
_GAPS_KEPT: Final = internal_bound("mailbox.tag_gaps.gaps", 6)  # The longest, besides the latest.


class Gaps:
    """Ranges (low, high] of one tier in which no message matches one filter."""

    __slots__ = ("_ranges",)

    def __init__(self) -> None:
        self._ranges: list[tuple[int, int]] = []  # They neither touch nor overlap.

    def next_after(self, msg_id: int) -> tuple[int, int] | None:
        """Return the first gap that ends after this id."""
        return min((gap for gap in self._ranges if gap[1] > msg_id), default=None)

    def add(self, low: int, high: int) -> None:
        if low >= high:
            return
        others = []
        for start, end in self._ranges:
            if end < low or start > high:
                others.append((start, end))
            else:
                low, high = min(low, start), max(high, end)
        others.sort(key=lambda gap: gap[1] - gap[0], reverse=True)
        self._ranges = [*others[:_GAPS_KEPT], (low, high)]


class TagGaps:
    """The gaps of the filters that were used last in one partition."""

    def __init__(self) -> None:
        self._gaps: OrderedDict[tuple[int, int, bytes], Gaps] = OrderedDict()

    def of(self, mailbox_id: int, tier: int, tags: tuple[bytes, ...]) -> Gaps:
        key = mailbox_id, tier, filter_key(tags)
        gaps = self._gaps[key] = self._gaps.pop(key, Gaps())
        if len(self._gaps) > _LISTS_KEPT:
            self._gaps.popitem(last=False)
        return gaps
