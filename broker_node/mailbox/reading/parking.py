"""Parks the waiting requests that cannot get a message, so that events do not visit them.

    a parked request                   returns to the line when
    a full window                      one of its leases loses a message
    one whose tags have found nothing  a new message has these tags, or a delivery of its group
                                       becomes READY or reserved

Both also return when their group ends. A request keeps its turn while it is parked, so parking
never changes the order of the requests. Nothing here serves a request: `Fetcher.wake` does.
"""

from __future__ import annotations

from itertools import count
from typing import Final, NamedTuple

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import Lease
from broker_node.mailbox.reading.fetch_batch import LongPoll
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.storage.layout import TIERS
from mq9.bounds import internal_bound
from mq9.errors import NotLoaded, StorageError
from mq9.limits import SCAN_ROWS

# With fewer waiting requests in a mailbox, visiting all of them is cheaper than parking.
_WAITERS_MIN: Final = internal_bound("mailbox.parking.waiters", 4)


class _Place(NamedTuple):
    """Where a request is parked."""

    group: Group | None
    tags: tuple[bytes, ...] = ()  # Empty for a full window.
    listed_tag: bytes = b""  # The one of `tags` under which the request is listed.


class ParkedMembers:
    """The parked requests of one group, to which the group reports its changes."""

    def __init__(self, parking: Parking) -> None:
        self._parking = parking
        self.full: dict[tuple[int, bytes], LongPoll] = {}  # By connection and window name.
        self.tagged: set[LongPoll] = set()

    def on_lease_shrunk(self, lease: Lease | None) -> None:
        if lease is not None and (poll := self.full.get((lease.owner, lease.window))):
            self._parking.unpark(poll)

    def on_available(self) -> None:
        """A message that the group has reached may be available to another member."""
        for poll in list(self.tagged):
            self._parking.unpark(poll)

    def on_group_ended(self) -> None:
        for poll in [*self.full.values(), *self.tagged]:
            self._parking.unpark(poll)


class Parking:
    """Divides the waiting requests of one mailbox into the parked ones and the *line*."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.has_unparked = False  # Since the last call of `line`, so the line may be out of order.
        self._mailbox = mailbox
        self._numbers = count()
        self._turns = {poll: next(self._numbers) for poll in mailbox.waiters.long_polls}
        self._line = dict.fromkeys(self._turns)
        self._places: dict[LongPoll, _Place] = {}
        self._by_tag: dict[bytes, set[LongPoll]] = {}
        self._read_id = 0  # No message up to this id is new to a request in `_by_tag` and matches.

    def line(self) -> list[LongPoll]:
        """Return the requests that are not parked, in the order of their turns."""
        if self.has_unparked:
            self.has_unparked = False
            self._line = dict.fromkeys(sorted(self._line, key=self._turns.__getitem__))
        return list(self._line)

    def append(self, poll: LongPoll) -> None:
        """Give the last turn to a new request, or to a window that has received messages."""
        self.remove(poll)
        self._turns[poll] = next(self._numbers)
        self._line[poll] = None

    def remove(self, poll: LongPoll) -> None:
        self._leave_place(poll)
        self._turns.pop(poll, None)
        self._line.pop(poll, None)

    def park_full(self, poll: LongPoll, group: Group) -> None:
        """Park a window whose leases have as many messages as its size."""
        members, key = self._members_of(group), _window_key(poll)
        if key not in members.full:  # Two requests that have waited for one commit can share it.
            members.full[key] = poll
            self._places[poll] = _Place(group)
            del self._line[poll]

    def park_tagged(self, poll: LongPoll, group: Group | None, tags: tuple[bytes, ...]) -> None:
        """Park a request that has just searched all visible messages in vain."""
        if not self._by_tag:
            self._read_id = self._mailbox.visible_id
        rarest = min(tags, key=lambda tag: len(self._by_tag.get(tag, ())))
        self._by_tag.setdefault(rarest, set()).add(poll)
        if group is not None:
            self._members_of(group).tagged.add(poll)
        self._places[poll] = _Place(group, tags, rarest)
        del self._line[poll]

    def unpark(self, poll: LongPoll) -> None:
        self._leave_place(poll)
        self._line[poll] = None
        self.has_unparked = True

    def is_parked(self, poll: LongPoll) -> bool:
        return poll in self._places

    def waits_for_tags(self, poll: LongPoll) -> bool:
        """Whether a request is parked because its tags have found nothing."""
        return poll in self._places and bool(self._places[poll].tags)

    def _members_of(self, group: Group) -> ParkedMembers:
        group.parked = group.parked or ParkedMembers(self)
        return group.parked

    def _leave_place(self, poll: LongPoll) -> None:
        place = self._places.pop(poll, None)
        if place is None:
            return
        group, tags, listed_tag = place
        if tags:
            self._by_tag[listed_tag].remove(poll)
            if not self._by_tag[listed_tag]:
                del self._by_tag[listed_tag]
            # The request need not read the messages that have arrived for others.
            poll.after_id = max(poll.after_id, self._read_id)
            for cursor in poll.position.tiers if poll.position is not None else ():
                cursor.read_id = max(cursor.read_id, self._read_id)
        if group is None:
            return
        members = self._members_of(group)
        if tags:
            members.tagged.remove(poll)
        else:
            del members.full[_window_key(poll)]
        if not (members.full or members.tagged):
            group.parked = None

    # --- New messages -----------------------------------------------------------------------------

    @property
    def has_unread(self) -> bool:
        """Whether `read_new` has messages to read."""
        return bool(self._by_tag) and self._read_id < self._mailbox.visible_id

    def read_new(self, reader: MessageReader) -> None:
        """Read the next new messages once, and unpark the requests for their tags."""
        until_id = min(self._mailbox.visible_id, self._read_id + SCAN_ROWS)
        try:
            matching = self._find_matching(reader, until_id)
        except (NotLoaded, StorageError):
            # Each request waits for the download itself, or gets the error.
            matching = {poll for polls in self._by_tag.values() for poll in polls}
        for poll in matching:
            self.unpark(poll)
        self._read_id = until_id

    def _find_matching(self, reader: MessageReader, until_id: int) -> set[LongPoll]:
        tag_lists: set[bytes] = set()
        for tier in range(TIERS):
            for _, _, message, _ in reader.tier(self._mailbox, tier, self._read_id, until_id):
                if isinstance(message, NotLoaded):
                    raise message
                if message is not None:
                    tag_lists.add(message.tags)
        matching: set[LongPoll] = set()
        for tag_list in tag_lists:
            tags = set(tag_list.split(b","))
            for tag in tags & self._by_tag.keys():
                listed = self._by_tag[tag] - matching
                matching.update(poll for poll in listed if tags.issuperset(self._places[poll].tags))
        return matching


def parking_for(poll: LongPoll) -> Parking | None:
    """Return where a request can be parked, or None if that is not possible or not worthwhile."""
    waiters = poll.mailbox.waiters
    if not poll.is_waiting or len(waiters.long_polls) < _WAITERS_MIN:
        return None
    parking = waiters.parking = waiters.parking or Parking(poll.mailbox)
    return None if parking.is_parked(poll) else parking


def _window_key(poll: LongPoll) -> tuple[int, bytes]:
    assert poll.window is not None
    return poll.params.owner, poll.window.name
