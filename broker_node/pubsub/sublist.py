"""Finds the subscriptions to a subject, with a tree of subject tokens and a cache of results.

The tree is searched only if no cache contains the subject. There are two caches, because each
request of a client has a new reply subject (`_INBOX.x.17`) under the same subscription
(`_INBOX.x.*`), so a cache by subject would never hit. The *prefix* of a subject is all but its last
token. If all subscriptions below a prefix have a wildcard as their last token, every subject with
this prefix has the same result, and one entry by prefix serves them all.

A change of a subscription invalidates as few entries as possible. If its prefix is literal and its
last token is not `>`, only entries with the same prefix can be affected. That covers plain subjects
and inboxes, which change with every connection. Any other change clears the caches, which is rare.

This module knows neither connections nor frames. router.py decides which of the matching
subscriptions get a message.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, Protocol, runtime_checkable

from mq9.common.config.limits import ROUTE_CACHE_ENTRIES_MAX, ROUTE_CACHE_KEY_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.nats.subjects import has_wildcard, is_valid_publication

_WILDCARDS: Final = frozenset((b"*", b">"))
_INVALID_LAST_BYTES: Final = frozenset(b".*>")


class Receiver(Protocol):
    """The owner of a subscription."""

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Receive one message. Must not raise, and may be called after the subscription ended."""


@runtime_checkable
class BurstReceiver(Protocol):
    """A receiver that can receive many messages in one step."""

    def receive_burst(self, sub: Subscription, burst: list[Publish]) -> None:
        """Receive messages that all have one subject."""


@dataclass(slots=True, eq=False)
class Subscription:
    """One subscription of a client, as a SUB frame creates it."""

    client: Receiver
    subject: bytes
    queue: bytes
    sid: bytes
    delivered: int = 0
    limit: int = 0  # from UNSUB: the subscription ends after this many messages; 0: no limit
    # The filter of the grants: whether the client may receive a subject that matches. None permits
    # all of them.
    may_receive: Callable[[bytes], bool] | None = None
    is_active: bool = field(default=False, init=False)  # it is in the router


@dataclass(slots=True, eq=False)
class Match:
    """The subscriptions to a subject.

    A message goes to all of `plain`, and to one member of each group in `queues`.
    """

    plain: tuple[Subscription, ...]
    queues: tuple[tuple[Subscription, ...], ...]
    size: int = field(init=False)  # how many get a message

    def __post_init__(self) -> None:
        self.size = len(self.plain) + len(self.queues)

    def candidates(self) -> Iterator[Subscription]:
        """Return all subscriptions that can get a message, with every member of each group."""
        return chain(self.plain, chain.from_iterable(self.queues))


NO_MATCH: Final = Match((), ())


@dataclass(slots=True, eq=False)
class _Node:
    """One token of the tree. Its dicts are created on demand, so an idle inbox costs little.

    The subscriptions are the keys of dicts, which serve as ordered sets: thousands can share a
    subject, and end at once.
    """

    children: dict[bytes, _Node] | None = None
    plain: dict[Subscription, None] | None = None
    queues: dict[bytes, dict[Subscription, None]] | None = None

    @property
    def is_empty(self) -> bool:
        return not (self.children or self.plain or self.queues)


class Sublist:
    """All subscriptions of a broker. `add` and `remove` expect valid subscription subjects."""

    __slots__ = (
        "_by_prefix",
        "_by_subject",
        "_count",
        "_is_private",
        "_restricted",
        "_root",
        "_under_prefix",
        "hits",
        "inserts",
        "misses",
        "on_change",
        "removes",
    )

    def __init__(self, *, is_private: bool = False) -> None:
        """Create an empty list.

        A private list serves the replies of one client, and ignores `may_receive`.
        """
        self._is_private = is_private
        self._root = _Node()
        # The subscriptions with a `may_receive` filter. There are none without access control.
        self._restricted: set[Subscription] = set()
        self._count = 0
        self._by_subject: dict[bytes, Match] = {}
        self._by_prefix: dict[bytes, Match] = {}
        # The keys of `_by_subject` by their prefix, so that `_invalidate` need not search.
        self._under_prefix: dict[bytes, set[bytes]] = {}
        # This is called with the subject of each subscription that begins or ends.
        self.on_change: Callable[[bytes], None] | None = None
        self.hits = 0
        self.misses = 0
        self.inserts = 0
        self.removes = 0

    def __len__(self) -> int:
        return self._count

    @property
    def cached(self) -> int:
        """The number of entries in both caches."""
        return len(self._by_subject) + len(self._by_prefix)

    def add(self, sub: Subscription) -> None:
        node = self._root
        for token in sub.subject.split(b"."):
            if node.children is None:
                node.children = {}
            child = node.children.get(token)
            if child is None:
                child = node.children[token] = _Node()
            node = child
        if not sub.queue:
            if node.plain is None:
                node.plain = {}
            node.plain[sub] = None
        else:
            if node.queues is None:
                node.queues = {}
            node.queues.setdefault(sub.queue, {})[sub] = None
        if sub.may_receive is not None and not self._is_private:
            self._restricted.add(sub)
        self._count += 1
        self.inserts += 1
        self._invalidate(sub.subject)

    def remove(self, sub: Subscription) -> bool:
        """Remove a subscription. Returns False if it is not there."""
        path: list[tuple[_Node, bytes]] = []
        node = self._root
        for token in sub.subject.split(b"."):
            child = node.children.get(token) if node.children else None
            if child is None:
                return False
            path.append((node, token))
            node = child
        members = (node.queues or {}).get(sub.queue) if sub.queue else node.plain
        if members is None or sub not in members:
            return False
        del members[sub]
        if sub.queue and not members and node.queues:
            del node.queues[sub.queue]
        # Prune the nodes that have become empty, from the leaf upwards.
        while path and node.is_empty:
            node, token = path.pop()
            assert node.children is not None
            del node.children[token]
        self._restricted.discard(sub)
        self._count -= 1
        self.removes += 1
        self._invalidate(sub.subject)
        return True

    def match(self, subject: bytes) -> Match | None:
        """Return the subscriptions to a published subject, or None if the subject is invalid."""
        match = self._by_subject.get(subject)
        if match is None:
            # A hit skips the validation. So the prefix cache must not serve a subject whose last
            # token may be empty or a wildcard.
            if subject[-1] not in _INVALID_LAST_BYTES and len(subject) <= ROUTE_CACHE_KEY_BYTES_MAX:
                match = self._by_prefix.get(subject[: subject.rfind(b".") + 1])
            if match is None:
                self.misses += 1
                return self._search(subject) if is_valid_publication(subject) else None
        self.hits += 1
        return match

    def cached_prefix(self, subject: bytes) -> bytes:
        """Return the prefix of a subject if one cached match serves all subjects with it.

        Otherwise the result is empty. Call `match(subject)` first, which fills the cache.
        """
        prefix = subject[: subject.rfind(b".") + 1]
        return prefix if prefix in self._by_prefix else b""

    def select(self, subject: bytes, is_wanted: Callable[[Subscription], bool]) -> Match:
        """Return the matching subscriptions that `is_wanted` accepts, without caches or filters."""
        if not is_valid_publication(subject):
            return NO_MATCH
        plain, queues, _ = self._walk(subject)
        groups = [tuple(filter(is_wanted, members)) for members in queues.values()]
        return Match(tuple(filter(is_wanted, plain)), tuple(filter(None, groups)))

    def _walk(
        self, subject: bytes
    ) -> tuple[list[Subscription], dict[bytes, list[Subscription]], bool]:
        """Search the tree for a subject.

        Returns the plain subscriptions, the queue groups, and whether the result would be the same
        with any other last token.
        """
        *tokens, last = subject.split(b".")
        plain: list[Subscription] = []
        queues: dict[bytes, list[Subscription]] = {}
        level = [self._root]  # the nodes that match the tokens so far
        for token in tokens:
            next_level: list[_Node] = []
            for node in level:
                children = node.children
                if not children:
                    continue
                _collect(children.get(b">"), plain, queues)  # `>` matches whatever follows.
                next_level += filter(None, (children.get(token), children.get(b"*")))
            level = next_level

        is_prefix_enough = True
        for node in level:
            children = node.children
            if not children:
                continue
            is_prefix_enough = is_prefix_enough and children.keys() <= _WILDCARDS
            for child in (children.get(b">"), children.get(b"*"), children.get(last)):
                _collect(child, plain, queues)
        return plain, queues, is_prefix_enough

    def _search(self, subject: bytes) -> Match:
        """Search the tree, and cache the result."""
        plain, queues, is_prefix_enough = self._walk(subject)
        if self._restricted:
            restricted = self._restricted.intersection(chain(plain, *queues.values()))
            if restricted:
                is_prefix_enough = False  # A filter sees the whole subject.
                plain, queues = _without_forbidden(subject, restricted, plain, queues)

        match = NO_MATCH
        if plain or queues:
            match = Match(tuple(plain), tuple(map(tuple, queues.values())))
        if len(subject) <= ROUTE_CACHE_KEY_BYTES_MAX:
            self._cache(subject, match, by_prefix=is_prefix_enough)
        return match

    def _cache(self, subject: bytes, match: Match, *, by_prefix: bool) -> None:
        prefix = subject[: subject.rfind(b".") + 1]
        if (
            len(self._by_subject) >= ROUTE_CACHE_ENTRIES_MAX
            or len(self._by_prefix) >= ROUTE_CACHE_ENTRIES_MAX
        ):
            self._clear_caches()
        if by_prefix:
            self._by_prefix[prefix] = match
        else:
            self._by_subject[subject] = match
            self._under_prefix.setdefault(prefix, set()).add(subject)

    def _invalidate(self, pattern: bytes) -> None:
        """Drop the cached results that a subscription to `pattern` changes."""
        if self.on_change is not None:
            self.on_change(pattern)
        head, dot, last = pattern.rpartition(b".")
        if last == b">" or has_wildcard(head):
            self._clear_caches()
            return
        prefix = head + dot
        self._by_prefix.pop(prefix, None)
        subjects = self._under_prefix.get(prefix)
        if subjects is None:
            return
        if last == b"*":
            for subject in subjects:
                del self._by_subject[subject]
            subjects.clear()
        elif pattern in subjects:
            del self._by_subject[pattern]
            subjects.remove(pattern)
        if not subjects:
            del self._under_prefix[prefix]

    def _clear_caches(self) -> None:
        self._by_subject.clear()
        self._by_prefix.clear()
        self._under_prefix.clear()


def _without_forbidden(
    subject: bytes,
    restricted: set[Subscription],
    plain: list[Subscription],
    queues: dict[bytes, list[Subscription]],
) -> tuple[list[Subscription], dict[bytes, list[Subscription]]]:
    """Return `plain` and `queues` without the subscriptions whose filter rejects the subject."""
    forbidden = {
        sub for sub in restricted if sub.may_receive is not None and not sub.may_receive(subject)
    }
    permitted_queues = {}
    for queue, members in queues.items():
        permitted = [sub for sub in members if sub not in forbidden]
        if permitted:
            permitted_queues[queue] = permitted
    return [sub for sub in plain if sub not in forbidden], permitted_queues


def without_wildcards(subject: bytes) -> bytes:
    """Return a valid subject in which a placeholder replaces each `*` and `>` token.

    Only the wildcards of subscriptions match the placeholder.
    """
    return b".".join(b"\xff" if token in _WILDCARDS else token for token in subject.split(b"."))


def _collect(
    node: _Node | None, plain: list[Subscription], queues: dict[bytes, list[Subscription]]
) -> None:
    """Add the subscriptions of a node to the result."""
    if node is None:
        return
    if node.plain:
        plain += node.plain
    if not node.queues:
        return
    if not queues:  # Shortcut: there is nothing to merge, so the loop can run in C.
        queues.update(zip(node.queues, map(list, node.queues.values()), strict=True))
        return
    for queue, members in node.queues.items():
        queues.setdefault(queue, []).extend(members)
