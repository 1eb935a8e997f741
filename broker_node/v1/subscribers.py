"""The subscriptions of one mailbox, arranged so that an event visits only those it can serve."""

from collections import Counter
from collections.abc import Iterator
from operator import attrgetter
from typing import TYPE_CHECKING

from broker_node.base.line import Line
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from broker_node.storage.layout import TIERS

if TYPE_CHECKING:
    from broker_node.v1.push_dispatcher import PushSubscription


class Subscribers:
    """Members of queue groups alternate. A plain subscription rests while it has every message."""

    def __init__(self) -> None:
        self.members: Line[PushSubscription] = Line(attrgetter("group", "tiers"))
        self.group_sizes: Counter[str] = Counter()
        self._numbers: dict[PushSubscription, int] = {}  # All subscriptions, in their order.
        self._last_number = 0
        self._behind: set[PushSubscription] = set()  # The plain ones that do not rest.
        self._resting: dict[int, set[PushSubscription]] = {}  # By their selection of tiers.
        # The resting subscriptions have their messages of this mailbox, up to this id.
        self._mailbox_id = self._read_id = 0

    def __iter__(self) -> Iterator[PushSubscription]:
        return iter(self._numbers)

    def __len__(self) -> int:
        return len(self._numbers)

    def add(self, push: PushSubscription) -> None:
        self._numbers[push] = self._last_number = self._last_number + 1
        if push.group:
            self.members.admit_early(push)  # It comes before those that have had a message.
            self.group_sizes[push.group] += 1
        else:
            self._behind.add(push)

    def discard(self, push: PushSubscription) -> None:
        if self._numbers.pop(push, None) is None:
            return
        if push.group:
            self.members.remove(push)
            self.group_sizes[push.group] -= 1
            if not self.group_sizes[push.group]:
                del self.group_sizes[push.group]
        elif push in self._behind:
            self._behind.remove(push)
        else:
            self._resting[push.tiers].remove(push)

    def rest(self, push: PushSubscription) -> None:
        """Skip a plain subscription that has every message, until its tiers get another one."""
        if push in self._behind:  # A delivery may have closed it.
            self._behind.remove(push)
            self._resting.setdefault(push.tiers, set()).add(push)

    def find_behind(self, mailbox: Mailbox, reader: MessageReader) -> list[PushSubscription]:
        """Return the plain subscriptions that may lack a message, oldest first."""
        for tiers in list(self._resting):
            if mailbox.id != self._mailbox_id or self._may_have_new(mailbox, reader, tiers):
                self._behind |= self._resting.pop(tiers)
        self._mailbox_id, self._read_id = mailbox.id, mailbox.visible_id
        return sorted(self._behind, key=self._numbers.__getitem__)

    def _may_have_new(self, mailbox: Mailbox, reader: MessageReader, tiers: int) -> bool:
        if mailbox.visible_id == self._read_id:
            return False
        if tiers == ALL_TIERS:
            return True
        selected = (tier for tier in range(TIERS) if tiers >> tier & 1)
        return any(next(reader.tier(mailbox, tier, self._read_id), None) for tier in selected)
