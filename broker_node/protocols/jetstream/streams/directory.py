"""The names and subjects of all streams, as one broker knows them.

The leader of a slot is the only source for its streams, and changes them through a `SlotDirectory`.
Other brokers keep a copy (../cluster/directory_copies.py), so that they find the stream of a
publication without a request, also while its slot has no leader. Nothing here is on disk.

Two streams never get the same subject. Before a stream gets new subjects, its leader adds a *claim*
to its own slot, and then reads the claims and streams of all slots. So of two competing leaders, at
least one sees the other. See docs/design/jetstream.md#subjects.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from broker_node.core import (
    Done,
    Fail,
    LoopHooks,
    Scan,
    ScanQueue,
    StepQueue,
    holds,
    ignore_result,
    without_wildcards,
)
from broker_node.core.streams import Commit
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.overlaps import SubjectOwners
from broker_node.protocols.jetstream.streams.subjects import PatternSet
from mq9.common.base.shares import Shares
from mq9.common.config.limits import FORWARD_RETRY_S, FORWARD_WAIT_S, STREAM_DIRECTORY_BYTES_MAX
from mq9.errors import Mq9Error, NotLoaded, error

# Gets the descriptions by name, and the streams whose broker did not reply.
Described = Callable[[dict[str, Any], list[str]], None]
Subjects = tuple[bytes, ...]
Claim = tuple[str, Subjects]  # a stream that is about to get these subjects

_TOKEN_BYTES: Final = 32  # count for each token of a subject, because it is a node of a tree
_INFO_ROWS: Final = 10  # describing a stream takes as long as reading this many rows
# How often a reservation looks again while it waits for a competing one.
_ROUNDS_MAX: Final = round(FORWARD_WAIT_S / FORWARD_RETRY_S)


class SlotStreams(msgspec.Struct, array_like=True):
    """The streams of one slot. Of two copies, that with the higher version is newer."""

    slot: int
    version: tuple[int, int]  # the epoch of the leader, and a counter
    streams: dict[str, Subjects] = {}
    claims: list[Claim] = []
    accounts: dict[str, str] = {}  # the account that created each stream
    claimed_bytes: dict[str, int] = {}  # by account: what its claims would add to the directory


class _Reservation(NamedTuple):
    """A request for subjects, from `reserve` until it fails or its change is committed."""

    claim: Claim
    account: str
    size_bytes: int  # that it adds to the share of the account
    done: Done


class OtherBrokers(Protocol):
    """The directories of the other brokers of a cluster."""

    @property
    def is_complete(self) -> bool:
        """Whether `refresh` has succeeded once."""

    def first_version(self, slot: int) -> tuple[int, int]:
        """The version with which this broker begins to serve a slot."""

    def describe(self, names: list[str], done: Described, *, is_brief: bool) -> None:
        """Ask the leaders of these streams for `Directory.describe`."""

    def replicas(self, slot: int) -> list[dict[str, object]]:
        """The other replicas of a slot of this broker, for STREAM.INFO; the best first."""

    def on_changed(self, slot: int) -> None:
        """Note that the streams of a slot of this broker have changed."""

    def when_known(self, then: Callable[[], None]) -> None:
        """Call `then` when the other brokers have the changes."""

    def refresh(self, done: Done) -> None:
        """Read the streams and claims of every slot from its leader."""


@holds(for_partitions="_watchers")
class Directory:
    """The streams of all slots.

    `slots` has the newest known copy of each slot. `route` derives the rest from it: the tree in
    which `stream_of` finds a subject, and the memory that counts for each account.
    """

    def __init__(self, hooks: LoopHooks, scans: ScanQueue, steps: StepQueue) -> None:
        self.hooks = hooks
        self.scans = scans
        self.steps = steps
        self.others: OtherBrokers | None = None  # None on a single server
        self.slots: dict[int, SlotStreams] = {}
        self.served: dict[int, SlotDirectory] = {}  # the slots of this broker
        self.has_subjects = False
        self.on_changed: Callable[[bool], None] = ignore_result  # gets `has_subjects`
        self.on_subject: Callable[[bytes], None] = ignore_result  # a stream has got this subject
        self.requests = 0  # of clients of this broker, to the API
        self.errors = 0  # of requests to the API
        # The memory for the subjects of all streams, and for the claims of this broker.
        self.sizes = Shares(STREAM_DIRECTORY_BYTES_MAX)
        # For each stream, its account and its bytes in `sizes`.
        self._charges: dict[str, tuple[str, int]] = {}
        self._subjects = SubjectOwners()
        self.claims = SubjectOwners()  # an owner is a slot and a claim
        # The callbacks of `watch`, by the name of the missing stream.
        self._watchers: dict[str, dict[Callable[[], None], None]] = {}

    def stream_of(self, subject: bytes) -> bytes:
        """Return the name of the stream that stores this subject, or empty bytes."""
        match = self._subjects.match(subject) or self._subjects.match(without_wildcards(subject))
        return match.plain[-1].sid if match is not None and match.plain else b""

    def has_literal(self, subject: bytes) -> bool:
        """Whether a stream names this subject without a wildcard."""
        match = self._subjects.match(subject)
        return match is not None and any(each.subject == subject for each in match.plain)

    def account_of(self, name: str) -> str:
        """The account that has created a stream."""
        account, _ = self._charges.get(name, ("", 0))
        return account

    def names(self, patterns: Sequence[bytes] = ()) -> Generator[int, None, set[str]]:
        """A scan whose result is the streams that overlap with a pattern; without patterns, all."""
        if not patterns:
            return set(self._charges)
        return (yield from self._subjects.search(PatternSet(patterns)))

    def watch(self, name: str, then: Callable[[], None]) -> bool:
        """Call `then` when a missing stream is created. Returns False if the stream exists.

        The callback must call `unwatch`.
        """
        if name in self._charges:
            return False
        self._watchers.setdefault(name, {})[then] = None
        return True

    def unwatch(self, name: str, then: Callable[[], None]) -> None:
        """End a `watch`, if it exists."""
        watchers = self._watchers.get(name, {})
        watchers.pop(then, None)
        if not watchers:
            self._watchers.pop(name, None)

    def _call_watchers(self, name: str) -> Iterator[int]:
        for then in list(self._watchers[name]):
            yield 0
            if then in self._watchers.get(name, ()):
                then()

    def when_known(self, then: Callable[[], None]) -> None:
        """Call `then` when the other brokers know all changes so far."""
        if self.others is None:
            then()
        else:
            self.others.when_known(then)

    def when_complete(self, done: Done) -> None:
        """Call `done` when `names` is complete.

        After its start, a broker may have to ask the others.
        """
        if self.others is None or self.others.is_complete:
            done(None)
        else:
            self.others.refresh(done)

    def describe(self, names: list[str], account: str, done: Described, *, is_brief: bool) -> None:
        """Pass a description of each stream to `done`.

        A description is the body of STREAM.INFO as JSON. A brief one has the numbers of
        `Stream.usage`, and the reserved bytes in memory and on disk.
        """
        if self.others is None:
            self.served[0].describe(
                names,
                account,
                lambda found: done(found, []),
                lambda _: done({}, names),
                is_brief=is_brief,
            )
        else:
            self.others.describe(names, done, is_brief=is_brief)

    def replace(self, new: SlotStreams) -> None:
        """Use this copy of a slot from now on."""
        old = self.slots.get(new.slot) or SlotStreams(new.slot, new.version)
        self.slots[new.slot] = new
        changes = (
            *old.streams.items() ^ new.streams.items(),
            *old.accounts.items() ^ new.accounts.items(),
        )
        for name in {name for name, _ in changes}:
            self.route(name, new.streams.get(name), new.accounts.get(name, ""))
        claims = set(new.claims)
        for claim in claims ^ set(old.claims):
            name, subjects = claim
            self.claims.assign((new.slot, claim), name, subjects if claim in claims else ())

    def route(self, name: str, subjects: Subjects | None, account: str = "") -> None:
        """Let `stream_of` find a stream by these subjects. None means that it is deleted.

        The subjects count in the share of the account.
        """
        self._subjects.assign(name, name, subjects or ())
        former_account, former_size = self._charges.pop(name, ("", 0))
        self.sizes.add(former_account, -former_size)
        if subjects is not None:
            size = _size_of(name, subjects)
            self._charges[name] = account, size
            self.sizes.add(account, size)
            if name in self._watchers:
                self.steps.run_all(account, self._call_watchers(name))
        self.has_subjects = bool(self._subjects)
        self.on_changed(self.has_subjects)
        for subject in subjects or ():
            self.on_subject(subject)

    def competitors(self, claim: Claim) -> Generator[int, None, tuple[set[str], set[str]]]:
        """A scan whose result is the rivals of a claim, and the owners of its subjects.

        A rival is another stream that is about to get one of the subjects. Rivals are searched
        first, so that the scan also finds a claim that becomes a stream meanwhile.
        """
        name, subjects = claim
        wanted = PatternSet(subjects)
        rivals = yield from self.claims.search(wanted)
        owners = yield from self._subjects.search(wanted)
        return rivals - {name}, owners - {name}

    def is_over_share(self, account: str) -> bool:
        """Whether the account has too much, together with its claims on other brokers."""
        elsewhere = [
            each.claimed_bytes
            for slot, each in self.slots.items()
            if each.claimed_bytes and slot not in self.served
        ]
        return not self.sizes.has_capacity(account, sum(each.get(account, 0) for each in elsewhere))


def _size_of(name: str, subjects: Subjects) -> int:
    """Estimate the memory that the subjects of a stream need in the directory."""
    return sum(
        len(name) + len(subject) + _TOKEN_BYTES * (subject.count(b".") + 1) for subject in subjects
    )


class SlotDirectory:
    """The part of the directory for one slot that this broker leads.

    Each change of its published streams or claims raises the version of `_own`. A reservation
    passes `_claim`, `_look` and `_decide`, several times if it has a rival. Each claim ends with
    `_release`, or when the slot closes.

    Of two rivals, the alphabetically first name wins, and the other retries. A claim ends with its
    commit or its partition, so failures leave nothing behind. Subjects and claims count towards
    their creator's share.
    """

    def __init__(
        self,
        directory: Directory,
        slot: int,
        commit: Commit,
        info_of: Callable[[str, bool], object],
    ) -> None:
        """`info_of` gets a name and `is_brief`: see `Directory.describe`."""
        self._info_of = info_of
        self._directory = directory
        self._commit = commit
        self._is_open = False
        self._is_closed = False
        self._own = SlotStreams(slot, (0, 0))

    def open(self) -> None:
        """Publish the streams of the slot, which the partition has listed and now serves."""
        directory = self._directory
        own = self._own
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
        """Stop serving the slot, because its partition has closed.

        Its streams stay in the directory, so that publications wait for the next leader.
        """
        self._is_closed = True
        while self._own.claimed_bytes:
            account, size_bytes = self._own.claimed_bytes.popitem()
            self._directory.sizes.add(account, -size_bytes)
        if self._is_open:
            self._is_open = False
            del self._directory.served[self._own.slot]

    def set(self, name: str, subjects: Sequence[bytes], account: str = "") -> None:
        """Record the subjects of a stream whose creation or change is durable."""
        self._own.streams[name] = tuple(subjects)
        self._own.accounts[name] = account
        if self._is_current():
            self._directory.route(name, tuple(subjects), account)
            self._on_changed()

    def remove(self, name: str) -> None:
        """Remove a stream whose deletion is durable."""
        self._own.streams.pop(name, None)
        self._own.accounts.pop(name, None)
        if self._is_current():
            self._directory.route(name, None)
            self._on_changed()

    def _is_current(self) -> bool:
        """Whether the directory uses this copy: from `open` until it has that of a successor.

        A hand-over or a split closes the slot before its last commit. Clients get the confirmations
        of that commit, so its changes must still reach the directory.
        """
        return self._directory.slots.get(self._own.slot) is self._own

    def describe(
        self,
        names: list[str],
        account: str,
        done: Callable[[dict[str, Any]], None],
        fail: Fail,
        *,
        is_brief: bool,
    ) -> None:
        """See `Directory.describe`. Streams that do not exist any more are left out."""

        def scan() -> Scan:
            found = {}
            for count, name in enumerate(names):
                # A step has one full description, or several brief ones.
                is_step_over = not is_brief or count % _INFO_ROWS == 0
                if count and is_step_over:
                    yield _INFO_ROWS
                if self._is_closed:
                    raise _moved()
                if name not in self._own.streams:
                    continue
                try:
                    info = self._info_of(name, is_brief)
                except NotLoaded as moving:
                    yield moving
                    info = self._info_of(name, is_brief)
                if info is not None:
                    found[name] = info
            done(found)

        # The owner of a scan is usually a connection, and none has a negative id.
        self._directory.scans.run(-id(self), scan(), fail, account)

    def _on_changed(self) -> None:
        self._count_change()
        if self._directory.others is not None:
            self._directory.others.on_changed(self._own.slot)

    def _count_change(self) -> None:
        epoch, count = self._own.version
        self._own.version = epoch, count + 1

    # --- Reservations -----------------------------------------------------------------------------

    def reserve(self, name: str, subjects: Sequence[bytes], done: Done, account: str = "") -> None:
        """Call `done` without an error if no other stream has one of the subjects, or can get one.

        `done` must stage its change at once, and call `set` from the commit. After that commit, the
        reservation ends.
        """
        own = self._own
        wanted = tuple(subjects)
        size_bytes = _size_of(name, wanted) if self._has_new((name, wanted)) else 0
        # Only one claim can take the place of the present subjects.
        if name in own.streams and name not in dict(own.claims):
            size_bytes = max(size_bytes - _size_of(name, own.streams[name]), 0)
        self._claim(_Reservation((name, wanted), account, size_bytes, done), _ROUNDS_MAX)

    def _has_new(self, claim: Claim) -> bool:
        """Whether the claim has a subject that its stream does not have yet."""
        name, subjects = claim
        return not {*subjects}.issubset(self._own.streams.get(name, ()))

    def _claim(self, wanted: _Reservation, rounds: int) -> None:
        """Claim the subjects of a reservation, and then look for competing claims.

        Because of this order, at least one of two competing brokers sees the other.
        """
        claim, account, size_bytes, done = wanted
        if self._is_closed:
            done(_moved())
            return
        if size_bytes and not self._directory.sizes.has_capacity(account, size_bytes):
            done(_full())
            return
        self._own.claims.append(claim)
        self._directory.claims.assign((self._own.slot, claim), *claim)
        self._charge(account, size_bytes)
        if self._has_new(claim):
            self._look(wanted, rounds)
        else:  # no other stream can get its subjects
            self._grant(wanted)

    def _charge(self, account: str, size_bytes: int) -> None:
        """Count the memory of a claim. A negative size returns it."""
        self._directory.sizes.add(account, size_bytes)
        total = self._own.claimed_bytes.pop(account, 0) + size_bytes
        if total:
            self._own.claimed_bytes[account] = total
        self._count_change()

    def _look(self, wanted: _Reservation, rounds: int) -> None:
        """Read the claims and streams of the other brokers, and then decide."""
        steps = self._directory.steps

        def decide(failure: Mq9Error | None) -> None:
            steps.run_all(wanted.account, self._decide(wanted, rounds, failure))

        if self._directory.others is None:
            decide(None)
        else:
            self._directory.others.refresh(
                lambda failure: steps.run(wanted.account, partial(decide, failure))
            )

    def _decide(self, wanted: _Reservation, rounds: int, failure: Mq9Error | None) -> Iterator[int]:
        """Grant a reservation, refuse it, or try again later. `failure` is that of `_look`."""
        claim, account, size_bytes, done = wanted
        name, _ = claim
        directory = self._directory
        rivals, owners = (yield from directory.competitors(claim)) if failure is None else ((), ())
        if self._is_closed:
            failure = _moved()
        elif owners:
            failure = JetStreamError(400, 10065, "subjects overlap with an existing stream")
        elif rivals and not rounds:
            failure = error(
                "UNAVAILABLE", reason="another stream with these subjects is being created, retry"
            )
        elif size_bytes and directory.is_over_share(account):
            failure = failure or _full()
        if failure is not None:
            self._release(None, wanted)
            done(failure)
        elif not rivals:
            self._grant(wanted)
        elif name < min(rivals):
            # The first name in the alphabet keeps its claim, so that one of them succeeds.
            self._after(FORWARD_RETRY_S, account, partial(self._look, wanted, rounds - 1))
        else:
            self._release(None, wanted)
            self._after(
                2 * FORWARD_RETRY_S, account, partial(self._claim, wanted, max(0, rounds - 2))
            )

    def _after(self, pause_s: float, account: str, call: Callable[[], None]) -> None:
        self._directory.hooks.call_later(pause_s, partial(self._directory.steps.run, account, call))

    def _grant(self, wanted: _Reservation) -> None:
        """Let the caller stage its change, and keep the claim until that is committed."""
        try:
            wanted.done(None)
        finally:
            self._commit.then(self._release, wanted)

    def _release(self, _: Mq9Error | None, wanted: _Reservation) -> None:
        if not self._is_closed:
            self._own.claims.remove(wanted.claim)
            if wanted.claim not in self._own.claims:
                self._directory.claims.assign((self._own.slot, wanted.claim), "", ())
            self._charge(wanted.account, -wanted.size_bytes)


def _full() -> JetStreamError:
    return JetStreamError(
        400, 10027, "maximum number of streams reached: your streams have too many subjects"
    )


def _moved() -> Mq9Error:
    return error("UNAVAILABLE", reason="the stream is moving to another broker")
