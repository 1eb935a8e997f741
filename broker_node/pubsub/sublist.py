"""Finds the subscriptions to a subject: a tree of subject tokens with `*` and `>`, and a cache of results.

The tree is searched only if the cache does not contain the subject. There are two caches, because each
request of a client has a new reply subject (`_INBOX.x.17`) under the same subscription (`_INBOX.x.*`), so
that a cache by subject would never hit. If all subscriptions below a prefix have a wildcard as their last
token, every subject with this prefix has the same result, and one entry by prefix serves them all.

A change of a subscription invalidates as few entries as possible. If all tokens before the last one are
literal (plain subjects and inboxes, which change with every connection), these are the entries with the same
prefix that can match. Otherwise the caches are cleared, which is rare.

This module knows neither connections nor frames. `router.py` decides which of the matching subscriptions get
a message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, Protocol, runtime_checkable

from mq9.limits import ROUTE_CACHE_ENTRIES_MAX, ROUTE_CACHE_KEY_BYTES_MAX
from mq9.nats.frames import Publish
from mq9.nats.subjects import has_wildcard, is_valid_publication

_WILDCARDS: Final = frozenset((b"*", b">"))
_INVALID_LAST_BYTES: Final = frozenset(b".*>")


class Receiver(Protocol):
    """The owner of a subscription."""

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Receive one message. Must not raise. May be called after the subscription has been removed."""


@runtime_checkable
class BurstReceiver(Protocol):
    """A receiver that can receive many messages in one step."""

    def receive_burst(self, sub: Subscription, burst: list[Publish]) -> None:
        """`receive` for messages with one subject."""


@dataclass(slots=True, eq=False)
class Subscription:
    """One SUB."""

    client: Receiver
    subject: bytes
    queue: bytes
    sid: bytes
    delivered: int = 0
    limit: int = 0  # from UNSUB: the subscription ends after this many messages; 0: no limit
    # for a subject that matches; None: the client may receive them all
    may_receive: Callable[[bytes], bool] | None = None
    is_active: bool = field(default=False, init=False)  # it is in the router


@dataclass(slots=True, eq=False)
class Match:
    """The subscriptions to a subject. A message goes to all of `plain`, and to one of each tuple in `queues`."""

    plain: tuple[Subscription, ...]
    queues: tuple[tuple[Subscription, ...], ...]
    size: int = field(init=False)  # how many get a message

    def __post_init__(self) -> None:
        self.size = len(self.plain) + len(self.queues)

    def candidates(self) -> Iterator[Subscription]:
        """All that can get a message."""
        return chain(self.plain, chain.from_iterable(self.queues))


NO_MATCH: Final = Match((), ())


@dataclass(slots=True, eq=False)
class _Node:
    """One token of the tree. Dicts are created when needed, so that the inbox of an idle client costs little
    memory.

    The subscriptions are the keys of dicts, which serve as ordered sets: thousands can share a subject and
    end at once.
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
        """`is_private`: the subscriptions and the messages belong to one client, so the messages need no permission."""
        self._is_private = is_private
        self._root = _Node()
        # may not receive every message; empty without access control
        self._restricted: set[Subscription] = set()
        self._count = 0
        self._by_subject: dict[bytes, Match] = {}
        self._by_prefix: dict[bytes, Match] = {}
        # prefix -> the keys of _by_subject with this prefix
        self._under_prefix: dict[bytes, set[bytes]] = {}
        # gets the subject of each subscription that begins or ends
        self.on_change: Callable[[bytes], None] | None = None
        self.hits = 0
        self.misses = 0
        self.inserts = 0
        self.removes = 0

    def __len__(self) -> int:
        return self._count

    @property
    def cached(self) -> int:
        """Number of entries in the caches."""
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
        """Remove `sub`. False if it is not there."""
        path: list[tuple[_Node, bytes]] = []
        node = self._root
        for token in sub.subject.split(b"."):
            child = node.children.get(token) if node.children else None
            if child is None:
                return False
            path.append((node, token))
            node = child
        members = node.plain if not sub.queue else (node.queues or {}).get(sub.queue)
        if members is None or sub not in members:
            return False
        del members[sub]
        if sub.queue and not members and node.queues:
            del node.queues[sub.queue]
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
        """The subscriptions to a published subject; None if the subject is not valid."""
        match = self._by_subject.get(subject)
        if match is None:
            # The prefix cache must not be used for an invalid subject, whose last token is empty or a
            # wildcard.
            if subject[-1] not in _INVALID_LAST_BYTES and len(subject) <= ROUTE_CACHE_KEY_BYTES_MAX:
                match = self._by_prefix.get(subject[: subject.rfind(b".") + 1])
            if match is None:
                self.misses += 1
                return self._search(subject) if is_valid_publication(subject) else None
        self.hits += 1
        return match

    def cached_prefix(self, subject: bytes) -> bytes:
        """The subject without its last token, if all subjects with this prefix have the same result as `match(subject)` returned.
        Otherwise empty."""
        prefix = subject[: subject.rfind(b".") + 1]
        return prefix if prefix in self._by_prefix else b""

    def select(self, subject: bytes, is_wanted: Callable[[Subscription], bool]) -> Match:
        """`match` without the caches, where the caller decides which subscriptions may receive the subject."""
        if not is_valid_publication(subject):
            return NO_MATCH
        plain, queues, _ = self._walk(subject)
        groups = [tuple(filter(is_wanted, members)) for members in queues.values()]
        return Match(tuple(filter(is_wanted, plain)), tuple(filter(None, groups)))

    def _walk(
        self, subject: bytes
    ) -> tuple[list[Subscription], dict[bytes, list[Subscription]], bool]:
        """The plain subscriptions, the queue groups, and whether they do not depend on the last token."""
        *tokens, last = subject.split(b".")
        plain: list[Subscription] = []
        queues: dict[bytes, list[Subscription]] = {}
        level = [self._root]
        for token in tokens:
            next_level: list[_Node] = []
            for children in [node.children for node in level if node.children]:
                _collect(children.get(b">"), plain, queues)
                next_level += [
                    child
                    for child in (children.get(token), children.get(b"*"))
                    if child is not None
                ]
            level = next_level
        is_prefix_enough = True
        for children in [node.children for node in level if node.children]:
            is_prefix_enough = is_prefix_enough and children.keys() <= _WILDCARDS
            for child in (children.get(b">"), children.get(b"*"), children.get(last)):
                _collect(child, plain, queues)
        return plain, queues, is_prefix_enough

    def _search(self, subject: bytes) -> Match:
        """Search the tree, and cache the result."""
        plain, queues, is_prefix_enough = self._walk(subject)
        if self._restricted and (
            restricted := self._restricted.intersection(chain(plain, *queues.values()))
        ):
            is_prefix_enough = False
            hidden = {
                sub
                for sub in restricted
                if sub.may_receive is not None and not sub.may_receive(subject)
            }
            plain = [sub for sub in plain if sub not in hidden]
            queues = {
                queue: left
                for queue, subs in queues.items()
                if (left := [sub for sub in subs if sub not in hidden])
            }
        match = (
            Match(tuple(plain), tuple(map(tuple, queues.values()))) if plain or queues else NO_MATCH
        )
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


def without_wildcards(subject: bytes) -> bytes:
    """A subject with which `match` treats the tokens `*` and `>` as text, which only wildcards match."""
    return b".".join(b"\xff" if token in _WILDCARDS else token for token in subject.split(b"."))


def _collect(
    node: _Node | None, plain: list[Subscription], queues: dict[bytes, list[Subscription]]
) -> None:
    """Add the subscriptions of a node to the result."""
    if node is None:
        return
    if node.plain:
        plain += node.plain
    if node.queues:
        for queue, members in node.queues.items():
            queues.setdefault(queue, []).extend(members)
