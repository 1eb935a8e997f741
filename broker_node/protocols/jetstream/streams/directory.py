"""The names and subjects of all streams, as one broker knows them.

The leader of a slot is the only source for its streams. Other brokers keep a copy (../cluster/directory_copies.py), so that
they find the stream of a publication without a request, also while its slot has no leader. Nothing here is on disk.
Decision 0052 explains why two streams never get the same subject.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from broker_node.base.loop_hooks import LoopHooks
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.pubsub.sublist import Sublist, Subscription, without_wildcards
from broker_node.storage.commit import Commit
from mq9.errors import Mq9Error, error
from mq9.limits import FORWARD_RETRY_S, FORWARD_WAIT_S, STREAM_DIRECTORY_BYTES_MAX
from mq9.shares import Shares

Done = Callable[[Mq9Error | None], None]
Described = Callable[[dict[str, Any], list[str]], None]  # descriptions by name, and the streams whose broker did not reply
Subjects = tuple[bytes, ...]
Claim = tuple[str, Subjects]  # a stream that is about to get these subjects

_TOKEN_BYTES: Final = 32  # count for each token of a subject, because it is a node of a tree
_ROUNDS_MAX: Final = round(FORWARD_WAIT_S / FORWARD_RETRY_S)  # of a reservation that waits for another one


class SlotStreams(msgspec.Struct, array_like=True):
    """The streams of one slot. Of two copies, that with the higher version is newer."""

    slot: int
    version: tuple[int, int]  # the epoch of the leader, and a counter
    streams: dict[str, Subjects] = {}
    claims: list[Claim] = []
    accounts: dict[str, str] = {}  # the account that created each stream


class _Reservation(NamedTuple):
    claim: Claim
    account: str
    done: Done


class OtherBrokers(Protocol):
    """The directories of the other brokers of a cluster."""

    @property
    def is_complete(self) -> bool:
        """Whether `refresh` has succeeded once."""

    def first_version(self, slot: int) -> tuple[int, int]: ...

    def describe(self, names: list[str], done: Described, *, is_brief: bool) -> None: ...

    def on_changed(self, slot: int) -> None:
        """The streams of a slot of this broker have changed."""

    def when_known(self, then: Callable[[], None]) -> None:
        """Call `then` when the other brokers have the changes."""

    def refresh(self, done: Done) -> None:
        """Read the streams and claims of every slot from its leader."""


class Directory:
    """The streams of all slots. `subjects` has a subscription for each subject; its `sid` is the name of the stream."""

    def __init__(self, hooks: LoopHooks) -> None:
        self.hooks = hooks
        self.others: OtherBrokers | None = None
        self.slots: dict[int, SlotStreams] = {}
        self.served: dict[int, SlotDirectory] = {}  # the slots of this broker
        self.has_subjects = False
        self.on_changed: Callable[[bool], None] = lambda _: None  # gets `has_subjects`
        self.requests = 0  # of clients of this broker, to the API
        self.errors = 0  # of requests to the API
        self._sizes = Shares(STREAM_DIRECTORY_BYTES_MAX)
        self._charges: dict[str, tuple[str, int]] = {}  # by stream: the account, and the bytes in `_sizes`
        self._subjects = Sublist()
        self._subscriptions: dict[str, list[Subscription]] = {}

    def stream_of(self, subject: bytes) -> bytes:
        """The name of the stream that stores publications to this subject; empty if there is none."""
        match = self._subjects.match(subject) or self._subjects.match(without_wildcards(subject))
        return match.plain[-1].sid if match is not None and match.plain else b""

    def names(self, patterns: Iterable[bytes] | None = None) -> set[str]:
        """All streams, or those that have a subject in common with one of the patterns."""
        if patterns is None:
            return {name for known in self.slots.values() for name in known.streams}
        return {sub.sid.decode() for sub in self._subjects.overlapping(patterns)}

    def when_complete(self, done: Done) -> None:
        """Call `done` when `names` is complete. After its start, a broker may have to ask the others."""
        if self.others is None or self.others.is_complete:
            done(None)
        else:
            self.others.refresh(done)

    def describe(self, names: list[str], done: Described, *, is_brief: bool) -> None:
        """Get the body of STREAM.INFO for each stream, or briefly: its bytes in memory and on disk, and its consumers."""
        if self.others is None:
            done(self.served[0].describe(names, is_brief=is_brief), [])
        else:
            self.others.describe(names, done, is_brief=is_brief)

    def replace(self, new: SlotStreams) -> None:
        """Use this copy of a slot from now on."""
        old = self.slots.get(new.slot) or SlotStreams(new.slot, new.version)
        self.slots[new.slot] = new
        for name in old.streams.keys() | new.streams.keys():
            if old.streams.get(name) != new.streams.get(name) or old.accounts.get(name) != new.accounts.get(name):
                self.route(name, new.streams.get(name, ()), new.accounts.get(name, ""))

    def route(self, name: str, subjects: Subjects, account: str = "") -> None:
        """Let `stream_of` find the stream by these subjects, and by no others. They count in the share of the account."""
        for sub in self._subscriptions.pop(name, ()):
            self._subjects.remove(sub)
        for subject in subjects:
            sub = Subscription(self, subject, b"", name.encode())
            self._subscriptions.setdefault(name, []).append(sub)
            self._subjects.add(sub)
        former, size = self._charges.pop(name, ("", 0))
        self._sizes.add(former, -size)
        if subjects:
            self._charges[name] = account, _size_of(name, subjects)
            self._sizes.add(*self._charges[name])
        self.has_subjects = bool(self._subscriptions)
        self.on_changed(self.has_subjects)

    def receive(self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes) -> None:
        """Never called: the subscriptions only serve `stream_of`."""

    def rivals(self, claim: Claim) -> list[str]:
        """The other streams that are about to get one of the subjects."""
        wanted = Sublist()
        for subject in claim[1]:
            wanted.add(Subscription(self, subject, b"", b""))
        others = (other for known in self.slots.values() for other in known.claims if other[0] != claim[0])
        return [name for name, subjects in others if wanted.overlapping(subjects)]

    def obstacle(self, claim: Claim, account: str) -> JetStreamError | None:
        """Why the stream cannot get the subjects."""
        name, subjects = claim
        if self.names(subjects) - {name}:
            return JetStreamError(400, 10065, "subjects overlap with an existing stream")
        more = _size_of(name, subjects) - self._charges.get(name, ("", 0))[1]
        if more > 0 and not self._sizes.has_room(account, more):
            return JetStreamError(400, 10027, "maximum number of streams reached: your streams have too many subjects")
        return None


def _size_of(name: str, subjects: Subjects) -> int:
    return sum(len(name) + len(subject) + _TOKEN_BYTES * (subject.count(b".") + 1) for subject in subjects)


class SlotDirectory:
    """The part of the directory that one partition writes."""

    def __init__(self, directory: Directory, slot: int | None, commit: Commit, info_of: Callable[[str], dict[str, Any]]) -> None:
        """`info_of` returns the body of STREAM.INFO."""
        self._info_of = info_of
        self._directory = directory
        self._commit = commit
        self._is_open = False
        self._is_closed = False
        self._own = SlotStreams(slot or 0, (0, 0))

    def open(self) -> None:
        """The partition has loaded its streams, and serves them."""
        directory, own = self._directory, self._own
        known = directory.slots.get(own.slot)
        if directory.others is not None:
            epoch, count = directory.others.first_version(own.slot)
            own.version = epoch, max(count, known.version[1] + 1 if known is not None else 0)
        self._is_open = True
        directory.served[own.slot] = self
        directory.replace(own)
        if own.streams or (known is not None and known.streams):
            self._on_changed()

    def close(self) -> None:
        """The partition has closed. Its streams stay in the directory, so that publications wait for the next leader."""
        self._is_closed = True
        if self._is_open:
            self._is_open = False
            del self._directory.served[self._own.slot]

    def set(self, name: str, subjects: Sequence[bytes], account: str = "") -> None:
        """A stream with these subjects is durable."""
        if not self._is_closed:
            self._own.streams[name] = tuple(subjects)
            self._own.accounts[name] = account
        if self._is_open:
            self._directory.route(name, tuple(subjects), account)
            self._on_changed()

    def remove(self, name: str) -> None:
        """The deletion of a stream is durable."""
        if not self._is_closed:
            self._own.streams.pop(name, None)
            self._own.accounts.pop(name, None)
        if self._is_open:
            self._directory.route(name, ())
            self._on_changed()

    def describe(self, names: list[str], *, is_brief: bool) -> dict[str, Any]:
        """See `Directory.describe`. Streams that do not exist any more are left out."""
        infos = {name: self._info_of(name) for name in names if name in self._own.streams}
        return {name: _usage(info) if is_brief else info for name, info in infos.items() if info}

    def when_known(self, then: Callable[[], None]) -> None:
        """Call `then` when the other brokers know all changes so far."""
        if self._directory.others is None:
            then()
        else:
            self._directory.others.when_known(then)

    def _on_changed(self) -> None:
        self._count_change()
        if self._directory.others is not None:
            self._directory.others.on_changed(self._own.slot)

    def _count_change(self) -> None:
        epoch, count = self._own.version
        self._own.version = epoch, count + 1

    # --- Reservations ---------------------------------------------------------------------------------------------

    def reserve(self, name: str, subjects: Sequence[bytes], done: Done, account: str = "") -> None:
        """Call `done` without an error if no other stream has one of the subjects, or can get one.

        `done` must stage its change at once, and call `set` from the commit. After that commit, the reservation ends.
        """
        self._claim(_Reservation((name, tuple(subjects)), account, done), _ROUNDS_MAX)

    def _claim(self, wanted: _Reservation, rounds: int) -> None:
        """Show the claim first, and look for others then: of two brokers that do this, at least one sees the other."""
        claim, _, done = wanted
        if self._is_closed:
            done(_moved())
            return
        self._own.claims.append(claim)
        self._count_change()
        if all(subject in self._own.streams.get(claim[0], ()) for subject in claim[1]):  # so no other stream can get them
            self._grant(claim, done)
        else:
            self._look(wanted, rounds)

    def _look(self, wanted: _Reservation, rounds: int) -> None:
        if self._directory.others is None:
            self._decide(wanted, rounds, None)
        else:
            self._directory.others.refresh(lambda failure: self._decide(wanted, rounds, failure))

    def _decide(self, wanted: _Reservation, rounds: int, failure: Mq9Error | None) -> None:
        claim, account, done = wanted
        directory = self._directory
        failure = _moved() if self._is_closed else failure or directory.obstacle(claim, account)
        rivals = directory.rivals(claim) if failure is None else []
        if rivals and not rounds:
            failure = error("UNAVAILABLE", reason="another stream with these subjects is being created, retry")
        if failure is not None:
            self._release(None, claim)
            done(failure)
        elif not rivals:
            self._grant(claim, done)
        elif claim[0] < min(rivals):  # the first name in the alphabet keeps its claim, so that one of them succeeds
            directory.hooks.call_later(FORWARD_RETRY_S, lambda: self._look(wanted, rounds - 1))
        else:
            self._release(None, claim)
            directory.hooks.call_later(2 * FORWARD_RETRY_S, lambda: self._claim(wanted, max(0, rounds - 2)))

    def _grant(self, claim: Claim, done: Done) -> None:
        try:
            done(None)
        finally:
            self._commit.then(self._release, claim)

    def _release(self, _: Mq9Error | None, claim: Claim) -> None:
        if not self._is_closed:
            self._own.claims.remove(claim)
            self._count_change()


def _usage(info: dict[str, Any]) -> tuple[int, int, int]:
    state, is_memory = info["state"], info["config"]["storage"] == "memory"
    return state["bytes"] * is_memory, state["bytes"] * (not is_memory), state["consumer_count"]


def _moved() -> Mq9Error:
    return error("UNAVAILABLE", reason="the stream is moving to another broker")
