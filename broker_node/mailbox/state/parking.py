"""Parks the waiting requests that cannot get a message, so that events do not visit them.

    a parked request                   returns to the line when
    a full window                      one of its leases loses a message
    one whose tags have found nothing  a new message has these tags, or a delivery of its group
                                       with these tags becomes READY or reserved
    one of a silent worker             the worker shows a sign of life

The first two also return when their group ends. A selection of priorities counts as one more tag.
A request keeps its position (base/line.py) while it is parked, so parking never changes the order
of the requests. Nothing here serves a request: `Fetcher.wake` does.

A mailbox parks requests once four or more wait. The tags of new messages are read once for all.
Requests with a filter stay in line under `key_limit` and `rate_limit`, and while their group is
more than half full, because many other events can then make a message available.

Requests with the same group, filter and worker version get the same messages. So once the first of
them finds nothing, an event skips the others in one step. A task that prefers one worker finds it
by name. Thus busy workers, idle workers and readers of other tags cost a message nothing, also if
they use MQTT, AMQP or v1 subscriptions. An outcome or the end of a lease wakes only its own group.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse
from typing import Final, NamedTuple, Protocol

from broker_node.base.line import Kind, Line
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.delivery import Delivery, Lease
from broker_node.mailbox.state.fetch_request import ALL_TIERS, LongPoll
from broker_node.mailbox.state.group import Group
from broker_node.storage.layout import TIERS
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SCAN_ROWS
from mq9.errors import NotLoaded, StorageError

# With fewer waiting requests in a mailbox, visiting all of them is cheaper than parking.
_WAITERS_MIN: Final = internal_bound("mailbox.parking.waiters", 4)
# If more deliveries become available together, the requests search for themselves.
_AVAILABLE_MAX: Final = internal_bound("mailbox.parking.available", 128)
# The tag for each selection of some tiers. No tag of a message contains a comma.
_SELECTION_TAGS: Final = {tiers: b",%d" % tiers for tiers in range(1, ALL_TIERS)}
# For each tier, the selections that include it.
_TIER_TAGS: Final = [
    {tag for tiers, tag in _SELECTION_TAGS.items() if tiers >> tier & 1} for tier in range(TIERS)
]


def kind_of(poll: LongPoll) -> Kind:
    """Return what decides which messages a request gets, except the name of its worker."""
    params = poll.params
    return params.group, params.tags, params.tiers, params.release, params.shares


class TagReader(Protocol):
    """Reads the tags of messages, joined with commas. Can raise NotLoaded or StorageError."""

    def tags_of(self, mailbox: Mailbox, tier: int, msg_id: int) -> bytes | None:
        """Return the tags of one message, or None if it no longer exists."""

    def tags_between(
        self, mailbox: Mailbox, after_id: int, until_id: int
    ) -> set[tuple[int, bytes]]:
        """Return the tier and the tags of the live messages after one id and up to another."""


class _Place(NamedTuple):
    """Where a request is parked."""

    group: Group | None
    tags: tuple[bytes, ...] = ()  # Empty for a full window, and for a silent worker.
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

    def on_available(self, delivery: Delivery) -> None:
        """A message that the group has reached may be available to another member."""
        if len(self.tagged) >= _WAITERS_MIN and len(self._parking.available) < _AVAILABLE_MAX:
            self._parking.available.append((self, delivery))
        else:
            self.unpark_tagged()

    def unpark_tagged(self) -> None:
        for poll in list(self.tagged):
            self._parking.unpark(poll)

    def on_group_ended(self) -> None:
        for poll in [*self.full.values(), *self.tagged]:
            self._parking.unpark(poll)


class Parking:
    """Divides the waiting requests of one mailbox into the parked ones and the *line*."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.has_unparked = False  # Since the latest walk began, which may have missed the request.
        self.line = Line(kind_of)
        self.available: list[tuple[ParkedMembers, Delivery]] = []  # `read_new` reads their tags.
        self.by_worker: dict[str, dict[LongPoll, None]] = {}  # All requests, also parked ones.
        self._mailbox = mailbox
        self._places: dict[LongPoll, _Place] = {}
        self._by_tag: dict[bytes, set[LongPoll]] = {}
        self._read_id = 0  # No message up to this id is new to a request in `_by_tag` and matches.
        for poll in mailbox.waiters.long_polls:
            self.append(poll)

    def append(self, poll: LongPoll) -> None:
        """Give the last position to a new request."""
        self.line.append(poll)
        self.by_worker.setdefault(poll.worker, {})[poll] = None

    def remove(self, poll: LongPoll) -> None:
        self._leave_place(poll)
        self.line.remove(poll)
        worker = poll.worker
        del self.by_worker[worker][poll]
        if not self.by_worker[worker]:
            del self.by_worker[worker]

    def move_to_back(self, poll: LongPoll) -> None:
        """Give the last position to a window that has received messages."""
        self._leave_place(poll)
        self.line.move_to_back(poll)

    def park_silent(self, poll: LongPoll) -> None:
        """Park a request of a silent worker. The caller arranges for `unpark`."""
        self._places[poll] = _Place(None)
        self.line.step_out(poll)

    def park_full(self, poll: LongPoll, group: Group) -> None:
        """Park a window whose leases have as many messages as its size."""
        members, key = self._members_of(group), _window_key(poll)
        if key not in members.full:  # Two requests that have waited for one commit can share it.
            members.full[key] = poll
            self._places[poll] = _Place(group)
            self.line.step_out(poll)

    def park_tagged(self, poll: LongPoll, group: Group | None, tags: tuple[bytes, ...]) -> None:
        """Park a request that has just searched all visible messages in vain."""
        if not self._by_tag:
            self._read_id = self._mailbox.visible_id
        rarest = min(tags, key=lambda tag: len(self._by_tag.get(tag, ())))
        self._by_tag.setdefault(rarest, set()).add(poll)
        if group is not None:
            self._members_of(group).tagged.add(poll)
        self._places[poll] = _Place(group, tags, rarest)
        self.line.step_out(poll)

    def unpark(self, poll: LongPoll) -> None:
        self._leave_place(poll)
        self.line.step_in(poll)
        self.has_unparked = True

    def is_parked(self, poll: LongPoll) -> bool:
        return poll in self._places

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
        has_new = bool(self._by_tag) and self._read_id < self._mailbox.visible_id
        return has_new or bool(self.available)

    def read_new(self, reader: TagReader) -> None:
        """Read the next new or available messages once, and unpark the requests for their tags."""
        while self.available:
            self._read_available(reader, *self.available.pop())
        if not self.has_unread:
            return
        until_id = min(self._mailbox.visible_id, self._read_id + SCAN_ROWS)
        try:
            matching = self._waiting_for(
                reader.tags_between(self._mailbox, self._read_id, until_id)
            )
        except NotLoaded, StorageError:
            # Each request waits for the download itself, or gets the error.
            matching = {poll for polls in self._by_tag.values() for poll in polls}
        for poll in matching:
            self.unpark(poll)
        self._read_id = until_id

    def _read_available(
        self, reader: TagReader, members: ParkedMembers, delivery: Delivery
    ) -> None:
        try:
            tags = reader.tags_of(self._mailbox, delivery.tier, delivery.msg_id)
        except NotLoaded, StorageError:
            tags = None
        if tags is None:
            members.unpark_tagged()  # A search forgets the message, loads it, or gets the error.
            return
        for poll in self._waiting_for({(delivery.tier, tags)}) & members.tagged:
            self.unpark(poll)

    def _waiting_for(self, tag_lists: set[tuple[int, bytes]]) -> set[LongPoll]:
        """Return the parked requests that match a message with one of these tiers and tags."""
        matching: set[LongPoll] = set()
        for tier, tag_list in tag_lists:
            tags = _TIER_TAGS[tier].union(tag_list.split(b","))
            for tag in tags & self._by_tag.keys():
                listed = self._by_tag[tag] - matching
                matching.update(poll for poll in listed if tags.issuperset(self._places[poll].tags))
        return matching


def parking_for(poll: LongPoll) -> Parking | None:
    """Return where a request can be parked, or None if that is not possible or not worthwhile."""
    parking = poll.mailbox.waiters.parking
    return parking if parking and poll.is_waiting and not parking.is_parked(poll) else None


def add_waiter(poll: LongPoll) -> None:
    """Put a request behind the other waiting requests of its mailbox."""
    waiters = poll.mailbox.waiters
    waiters.long_polls[poll] = None
    if waiters.parking is not None:
        waiters.parking.append(poll)
    elif len(waiters.long_polls) >= _WAITERS_MIN:
        waiters.parking = Parking(poll.mailbox)


def awaited_tags(poll: LongPoll, group: Group | None) -> tuple[bytes, ...]:
    """Return the tags for `park_tagged`. They are empty for a request without a filter."""
    tags = group.tags if group is not None and group.tags else poll.params.tags
    selection_tag = _SELECTION_TAGS.get(poll.params.tiers)
    return (*tags, selection_tag) if selection_tag else tags


def polls_in_order(
    mailbox: Mailbox, is_skipped: Callable[[LongPoll], bool], groups: Iterable[str] | None = None
) -> Iterator[LongPoll]:
    """Yield the waiting requests that are not parked, in the order of their positions.

    With `groups`, the requests of other groups may be left out.
    """
    parking = mailbox.waiters.parking
    if parking is None:
        return filterfalse(is_skipped, list(mailbox.waiters.long_polls))
    parking.has_unparked = False
    return parking.line.walk(is_skipped, groups)


def polls_of_worker(mailbox: Mailbox, worker: str) -> list[LongPoll]:
    """Return the waiting requests of the worker with this name."""
    parking = mailbox.waiters.parking
    if parking is None:
        return [poll for poll in mailbox.waiters.long_polls if poll.worker == worker]
    return list(parking.by_worker.get(worker, ()))


def count_sharing(poll: LongPoll) -> int:
    """Count the other waiting requests with which this one shares the group's messages."""
    waiters = poll.mailbox.waiters
    if waiters.parking is not None:
        return waiters.parking.line.count_alike(poll)
    return sum(
        kind_of(each) == kind_of(poll) and not each.params.presence.is_silent
        for each in waiters.long_polls
        if each is not poll
    )


def _window_key(poll: LongPoll) -> tuple[int, bytes]:
    assert poll.window is not None
    return poll.params.owner, poll.window.name
