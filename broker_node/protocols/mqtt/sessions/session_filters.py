"""The filters of all persistent sessions that need copies, as one broker knows them.

These are the filters with QoS 1 or 2 for ordinary topics. They are subscriptions in a `Sublist` of
their own, which delivers nothing, and only finds the sessions for a subject.

The leader of a slot is the only source for its filters. directory.py keeps the caches of the other
brokers up to date.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

from broker_node.core import Match, Sublist, Subscription, ignore_result
from broker_node.protocols.mqtt.mailbox_topics import is_mailbox_topic
from broker_node.protocols.mqtt.sessions.session_rows import NO_VERSION, Version
from broker_node.protocols.mqtt.wire.packets import Filter
from broker_node.protocols.mqtt.wire.topics import (
    is_hidden,
    queue_of,
    split_share,
    starts_with_wildcard,
    to_subjects,
)
from mq9.common.config.bounds import internal_bound

# The number of cached results of `match`. It is small, because each can name all sessions.
_CACHED_MAX: Final = internal_bound("mqtt.session_filters.cached", 16)

Way = tuple[int, list[tuple[bytes, int]], str]  # a slot, and `queues` and `pattern` of its `Copy`


class Entry(NamedTuple):
    """A filter of a session. As a change, QoS 0 removes it."""

    address: bytes
    pattern: str
    qos: int
    no_local: bool

    @classmethod
    def removal(cls, address: bytes, pattern: str) -> Entry:
        """Return the change that removes a filter."""
        return cls(address, pattern, qos=0, no_local=False)


def entries_of(address: bytes, filters: Iterable[tuple[str, Filter | None]]) -> list[Entry]:
    """Return the changes of the directory for new filters, and for removed ones (None)."""
    entries = []
    for pattern, wanted in filters:
        if is_mailbox_topic(pattern):
            continue  # A mailbox stores its messages itself.
        if wanted is None:
            entries.append(Entry.removal(address, pattern))
        else:
            entries.append(Entry(address, pattern, wanted.qos, wanted.no_local))
    return entries


class _Route:
    """The owner of the subscriptions of one filter."""

    __slots__ = ("entry", "slot", "subscriptions")

    def __init__(self, slot: int, entry: Entry) -> None:
        self.slot = slot
        self.entry = entry
        group, pattern = split_share(entry.pattern)
        self.subscriptions = tuple(
            Subscription(self, each, queue_of(group, pattern), b"") for each in to_subjects(pattern)
        )

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Never called: the subscriptions only serve `match`."""


@dataclass(slots=True)
class SlotFilters:
    """The filters of one slot. Of two copies, that with the higher version is newer."""

    version: Version = NO_VERSION
    # by the address of the session, and the pattern
    routes: dict[tuple[bytes, str], _Route] = field(default_factory=dict)

    def entries(self) -> list[Entry]:
        return [route.entry for route in self.routes.values()]


class Targets:
    """The sessions that need a copy of a message. Many publications share one such object."""

    __slots__ = ("_by_qos", "groups", "no_local", "routes", "shared_slots")

    def __init__(self, match: Match, sender: bytes, *, needs_name: bool) -> None:
        """Select the filters of a match that apply to a message from the session `sender`.

        With `needs_name`, the subject is hidden from filters that begin with a wildcard.
        """
        # by session: its matching filter with the highest QoS
        self.routes: dict[bytes, _Route] = {}
        # The sessions with a matching No Local filter. Their own messages have other targets.
        self.no_local: set[bytes] = set()
        self._by_qos: dict[int, list[Way]] = {}
        # the members of each shared subscription, by its queue group
        self.groups: dict[bytes, list[_Route]] = {
            members[0].queue: cast("list[_Route]", [sub.client for sub in members])
            for members in match.queues
            if not (needs_name and members[0].subject.partition(b".")[0] in (b"*", b">"))
        }
        self.shared_slots = {route.slot for members in self.groups.values() for route in members}
        routes = self.routes
        for route in cast("list[_Route]", [sub.client for sub in match.plain]):
            address, pattern, qos, no_local = route.entry
            if no_local:
                self.no_local.add(address)
                if address == sender:
                    continue
            if needs_name and starts_with_wildcard(pattern):
                continue
            if address not in routes or routes[address].entry.qos < qos:
                routes[address] = route

    def ways(self, qos: int) -> list[Way]:
        """Return the queues of `routes`, grouped by slot, for a publication with this QoS."""
        if qos not in self._by_qos:
            slots = defaultdict(list)
            for address, route in self.routes.items():
                slots[route.slot].append((address, 1 if qos == 1 else route.entry.qos))
            self._by_qos[qos] = [(slot, queues, "") for slot, queues in slots.items()]
        return self._by_qos[qos]


class FilterDirectory:
    """The filters of all slots.

    `count` is the number of routes in `slots`, and `_subjects` has exactly their subscriptions.
    Each change clears the cache `_targets`.
    """

    def __init__(self) -> None:
        self.count = 0
        self.on_changed: Callable[[bool], None] = ignore_result  # gets whether there are filters
        self.slots: dict[int, SlotFilters] = {}
        self._subjects = Sublist()
        self._targets: dict[tuple[Match, bool], Targets] = {}

    def slot(self, slot: int) -> SlotFilters:
        """Return the filters of a slot, which may be empty."""
        if slot not in self.slots:
            self.slots[slot] = SlotFilters()
        return self.slots[slot]

    def match(self, subject: bytes, sender: bytes = b"") -> Targets | None:
        """Return the sessions that need a copy of a message, or None if there are none."""
        match = self._subjects.match(subject)
        if match is None or not match.size:
            return None
        needs_name = is_hidden(subject)
        targets = self._targets.get((match, needs_name))
        if targets is None:
            if len(self._targets) >= _CACHED_MAX:
                self._targets.clear()
            targets = self._targets[match, needs_name] = Targets(match, b"", needs_name=needs_name)
        if sender in targets.no_local:
            targets = Targets(match, sender, needs_name=needs_name)
        return targets if targets.routes or targets.groups else None

    def apply(self, slot: int, changes: Iterable[Entry]) -> None:
        """Add, replace and remove filters. A repetition changes nothing."""
        routes = self.slot(slot).routes
        self._targets.clear()
        for entry in changes:
            key = entry.address, entry.pattern
            route = routes.get(key)
            if route is not None and entry.qos:
                route.entry = entry
            elif route is not None:
                self.count -= 1
                for sub in routes.pop(key).subscriptions:
                    self._subjects.remove(sub)
                route.subscriptions = ()  # They refer to their route.
            elif entry.qos:
                self.count += 1
                routes[key] = route = _Route(slot, entry)
                for sub in route.subscriptions:
                    self._subjects.add(sub)
        self.on_changed(self.count > 0)

    def replace(self, slot: int, version: Version, entries: list[Entry]) -> None:
        """Replace all filters of a slot with these entries."""
        known = self.slot(slot)
        removals = []
        if known.routes:
            kept = {(entry.address, entry.pattern) for entry in entries}
            removals = [Entry.removal(*key) for key in known.routes.keys() - kept]
        self.apply(slot, removals + entries)
        known.version = version
