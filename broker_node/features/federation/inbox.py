"""The inbox of a partition: stores the batches of peers, each message once.

A message needs what the SEND of a client needs: a grant of the peer's user, a mailbox with
capacity, and the content policy. The commit that stores or refuses it also contains the mark of its
stream. If an error can end by itself, the message and those after it wait at the sender.

A *mark* has the highest number that a mailbox has stored or refused of one stream of a peer. The
sender repeats a batch until it has the receipt, and the inbox skips the numbers up to the mark.

The mark includes the refusals of the last batch. Otherwise a lost receipt would turn them into
successes.
"""

import logging
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping
from functools import partial
from typing import Final

import msgspec

from broker_node.core import (
    Actor,
    AuditEvent,
    Author,
    CommandHost,
    Done,
    GuardTicket,
    Need,
    NewMessage,
    Offer,
    Partition,
    SearchTicket,
    Table,
    admit,
    admit_then,
    holds,
    ignore_result,
    prepare,
    resolve_name,
    verified_payload,
)
from broker_node.features.federation.addresses import arriving_header
from broker_node.features.federation.origins import BATCH, COPY_IN_BATCH
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.rows import (
    Kind,
    Mark,
    digest,
    mark_key,
    peer_in,
    ranges,
    stage_row,
    stand_in,
)
from broker_node.features.federation.wire import (
    Answered,
    Letter,
    MessageBatch,
    Receipt,
    describe,
    read,
)
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import PEER_MARK_KEEP_S, PEER_MARKS_BYTES_MAX
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, NotLoaded, RequestError, StorageError, error
from mq9.protocol.headers import is_sealed

log = logging.getLogger("mq9.peers")

# After so many messages, other clients run.
_LETTERS_PER_SLICE: Final = internal_bound("federation.inbox.letters_per_slice", 128)
_SWEEP_S: Final = 3600.0
_SWEEP_ROWS: Final = internal_bound("federation.inbox.sweep_rows", 1000)
_SWEEP_PAUSE_S: Final = 0.05
_COMMAND: Final = "PEER.STORE"  # in the audit log
_batches: Final = msgspec.msgpack.Decoder(MessageBatch)
_marks: Final = msgspec.msgpack.Decoder(Mark)

# A generator that yields a function for each wait. It continues when that function calls its
# `done`. An error that `done` gets is raised at the `yield`.
_Steps = Generator[Callable[[Done], object]]


class Shipment(msgspec.Struct, array_like=True, frozen=True):
    """A batch on its way to the leader of its mailbox.

    Brokers send it as a msgpack array: append fields with defaults.
    """

    author: Author  # the user of the peer
    actor: Actor
    address: bytes
    batch: bytes


@holds(for_requests="active")
class Inbox:
    """Receives the batches for one partition, and deletes the marks that are too old."""

    def __init__(
        self,
        broker: CommandHost,
        partition: Partition,
        names: ClusterNames,
        peers: Mapping[str, Peer],
    ) -> None:
        self.broker = broker
        self.partition = partition
        self.names = names
        # The keys of the marks that are being changed. The store has the valid value of all others.
        self.active: set[bytes] = set()
        self._peers = {digest(name.encode()): peer for name, peer in peers.items()}
        self._sizes: Counter[bytes] = Counter()  # of the marks, by the digest of their peer
        self._sweep(self._delete_old())

    def receive(self, shipment: Shipment, done: Answered) -> None:
        """Store what is new, and answer when it is durable.

        Raises an Mq9Error before any change.
        """
        batch = read(_batches, shipment.batch)
        backend = self.partition.durable
        key = mark_key(backend, shipment.author.name, batch.stream, shipment.address)
        value = self.row_to_change(key)
        self.active.add(key)
        peer = self._peers[peer_in(key)]
        _Arrival(self, peer, shipment, key, value, done).begin(batch)

    def row_to_change(self, key: bytes) -> bytes | None:
        """Return the row of a mark, if it has one. Raises an Mq9Error if it cannot change now."""
        peer = self._peers.get(peer_in(key))
        backend = self.partition.durable
        if peer is None:
            raise error("UNAVAILABLE", reason="the brokers of the peer differ in --peers")
        if key in self.active:
            raise error("UNAVAILABLE", reason="the peer is storing an earlier batch")
        if not backend.is_writable:
            raise backend.refuse()
        value = backend.store.get(Table.PEER, key)
        if value is None and peer.marks_bytes > PEER_MARKS_BYTES_MAX:
            raise error(
                "LIMIT_EXCEEDED",
                reason="the peer remembers too many streams and mailboxes of this cluster",
            )
        return value

    def read_mark(self, key: bytes, value: bytes | None) -> Mark:
        """Decode a mark.

        A missing or corrupt row gives an empty mark. Raises DATA_DAMAGED instead if another broker
        has an intact copy of the corrupt row.
        """
        try:
            return _marks.decode(verified_payload(key, value)) if value is not None else Mark()
        except StorageError as failure:
            self.partition.on_corruption(failure)
            if self.partition.has_intact_replica():
                raise
            log.warning(
                "the mark of a peer is damaged, so one batch may be stored twice; run `mq9 verify`"
            )
            return Mark()

    def count(self, peer: bytes, size: int) -> None:
        """Add to the size of the marks of the peer with this digest."""
        self._sizes[peer] += size
        if peer in self._peers:
            self._peers[peer].marks_bytes += size

    def close(self) -> None:
        """Subtract the marks of this partition from the sums of their peers."""
        for peer, size in list(self._sizes.items()):
            self.count(peer, -size)

    def _sweep(self, steps: Iterator[bool]) -> None:
        """Run one step of `_delete_old`, and plan the next step or the next sweep."""
        is_done = next(steps, True)
        now_s = self.partition.clock.monotonic_s()
        if is_done:
            self.partition.timers.at(now_s + _SWEEP_S, self._sweep, self._delete_old())
        else:
            self.partition.timers.at(now_s + _SWEEP_PAUSE_S, self._sweep, steps)

    def _delete_old(self) -> Iterator[bool]:
        """Delete old marks, and count the others. Yields False before each pause."""
        backend = self.partition.durable
        sizes = Counter[bytes]()
        rows_read = 0
        yield False
        for first, stop in ranges(backend.shard, Kind.MARK):
            start = first
            while rows := backend.store.scan(Table.PEER, start, stop, _SWEEP_ROWS):
                for key, value in rows:
                    if self._is_old(key, value):
                        backend.commit.batch.delete(Table.PEER, key)
                        backend.commit.then(ignore_result)
                    else:
                        sizes[peer_in(key)] += len(key) + len(value)
                start = rows[-1][0] + b"\0"
                rows_read += len(rows)
                if rows_read >= _SWEEP_ROWS:
                    rows_read = 0
                    yield False
        for peer in sizes.keys() | self._sizes.keys():
            self.count(peer, sizes[peer] - self._sizes[peer])

    def _is_old(self, key: bytes, value: bytes) -> bool:
        """Whether a mark has been unused for so long that it can be deleted."""
        try:
            mark = self.read_mark(key, value)
        except StorageError:
            return False
        # Without the shorter time, one user of the peer could use up the capacity for marks with
        # mailboxes that do not exist.
        keep_s = PEER_MARK_KEEP_S if mark.has_stored else _SWEEP_S
        return (
            key not in self.active and mark.used_ms + keep_s * 1000 < self.partition.clock.wall_ms()
        )


class _Arrival:
    """One batch while it is being stored.

    `_store_all` is a generator, because a message can wait, for example for the content policy.
    `_resume` runs it in an atomic block, and stages the mark at the end of that block. So no commit
    has a message without its mark.

    For the content policy, this object is the request of the peer's user.
    """

    def __init__(
        self,
        inbox: Inbox,
        peer: Peer,
        shipment: Shipment,
        key: bytes,
        value: bytes | None,
        done: Answered,
    ) -> None:
        self.broker = inbox.broker
        self.partition = inbox.partition
        self.author: Author | None = shipment.author
        self.event: AuditEvent | None = None
        self.guard_ticket: GuardTicket | None = None
        self._address = shipment.address  # of the mailbox for the current message
        self._agent_address = b""  # of the agent whose name is the address of the batch
        self._inbox = inbox
        self._peer = peer
        self._actor = shipment.actor
        self._key = key  # of the mark
        self._value = value  # its stored row
        self._done = done
        self._source = stand_in(self.partition.durable, shipment.address)
        self._mark_bytes = len(key) + len(value) if value is not None else 0
        self._mark = Mark()
        self._last_staged = 0  # the last number in a staged mark
        self._stored = 0  # messages since then
        self._obstacle = ""  # why the remaining messages must wait
        # The search for the mailbox asks all brokers, so it is done once.
        self._missing: Mq9Error | None = None
        self._failure: Mq9Error | None = None  # of a commit
        self._steps: _Steps
        # It is a list only while `_resume` runs, and takes the result of a wait that ends at once.
        self._results: list[Mq9Error | None] | None = None

    def begin(self, batch: MessageBatch) -> None:
        self._steps = self._store_all(batch)
        self._resume(None)

    def request_id(self) -> bytes:
        """Return no id, because the mark shows which messages are repeated."""
        return b""

    def fail(self, failure: Mq9Error) -> None:
        """Continue with the error that the quarantine could not be created."""
        self._resume(failure)

    def _resume(self, failure: Mq9Error | None) -> None:
        """Run the steps until one must wait. One commit contains their messages and the mark."""
        if self._results is not None:  # The loop of `_run_steps` takes it, without a recursion.
            self._results.append(failure)
            return
        if self._failure is not None:
            self._end(self._failure)
            return
        if self.partition.transfers.is_closed:
            self._end(error("UNAVAILABLE", reason="the mailbox is moving to another broker"))
            return
        commit = self.partition.durable.commit
        self._results = [failure]
        with commit.atomic():
            try:
                self._run_steps()
                is_done = False
            except StopIteration:
                is_done = True
            except Exception:  # The staged messages need their mark, and the sender its answer.
                log.exception("a bug in a batch of a peer")
                self._obstacle = describe(error("INTERNAL"))
                is_done = True
            self._results = None
            self._stage_mark()
            if is_done:
                commit.then(self._end)

    def _run_steps(self) -> None:
        """Continue the generator while its waits end at once. Raises StopIteration at its end."""
        while self._results:
            failure = self._results.pop()
            wait = next(self._steps) if failure is None else self._steps.throw(failure)
            try:
                wait(self._resume)
            except Mq9Error as raised:
                self._results.append(raised)

    def _stage_mark(self) -> None:
        """Stage the mark, if it has advanced."""
        if self._mark.last <= self._last_staged:
            return
        self._last_staged = self._mark.last
        self._mark.used_ms = self.partition.clock.wall_ms()
        size = stage_row(self.partition.durable, self._key, self._mark)
        self._inbox.count(peer_in(self._key), size - self._mark_bytes)
        self.partition.durable.commit.then(self._on_committed, self._stored)
        self._mark_bytes = size
        self._stored = 0

    def _on_committed(self, failure: Mq9Error | None, stored: int) -> None:
        if self._failure is None:
            self._failure = failure
        if failure is None:
            self._peer.counts.received += stored

    def _end(self, failure: Mq9Error | None) -> None:
        """Answer with the receipt, or with the first error of a commit."""
        self._inbox.active.discard(self._key)
        receipt = Receipt(self._mark.last, self._mark.refusals, self._obstacle)
        self._done(self._failure or failure, msgspec.msgpack.encode(receipt))

    # --- The steps --------------------------------------------------------------------------------

    def _store_all(self, batch: MessageBatch) -> _Steps:
        """Store or refuse the new messages in their order, up to the first temporary error."""
        try:
            mark = self._mark = self._inbox.read_mark(self._key, self._value)
            self._last_staged = mark.last
            new = [letter for letter in batch.letters if letter.number > mark.last]
            if new:  # The sender has committed all refusals that it does not send again.
                numbers = {letter.number for letter in batch.letters}
                mark.refusals = {
                    number: text for number, text in mark.refusals.items() if number in numbers
                }
            if new and self.partition.mailboxes.lookup(self._address) is None:
                yield self._find_agent
            for count, letter in enumerate(new, 1):
                if letter.number > mark.last:
                    yield from self._store_or_refuse(letter)
                    mark.last = letter.number
                if not count % _LETTERS_PER_SLICE:
                    yield self._pause
        except Mq9Error as failure:
            self._obstacle = describe(failure)

    def _find_agent(self, done: Done) -> None:
        """Resolve the address as a name. Its sender got no error, so it could not do that."""

        def on_resolved(address: str) -> None:
            need = Need("send", address.encode())
            if address and self.broker.access.refusal(self.author, [need]) is None:
                self._agent_address = address.encode()
            done(None)

        resolve_name(self.broker, self._address.decode(errors="replace"), on_resolved, done)

    def _pause(self, done: Done) -> None:
        self.partition.hooks.call_soon(partial(done, None))

    def _store_or_refuse(self, letter: Letter) -> _Steps:
        """Store a message, or record its refusal in the mark. Raises only temporary errors."""
        # A sealed message is valid only at the address that its sender has signed.
        is_redirected = self._agent_address and not is_sealed(letter.header)
        self._address = self._agent_address if is_redirected else self._source.address
        audit = self.broker.audit
        event = None
        if audit:
            event = AuditEvent(self._actor, _COMMAND, self._address, len(letter.payload))
        self.event = event
        try:
            yield from self._store(letter)
            self._stored += 1
            self._mark.has_stored = True
        except RequestError as failure:
            self._mark.refusals[letter.number] = describe(failure)
            if event is not None:
                event.result = failure.code
        # A stored message has the event TRANSFER.
        if audit is not None and event is not None and (event.result or event.detail):
            audit.add(event, self.partition)

    def _store(self, letter: Letter) -> _Steps:
        offer = self._read(letter)
        yield from self._check_mailbox()
        if self.broker.access.checks is None:
            message = admit(self.partition.mailboxes, offer)
        else:
            screened: list[NewMessage] = []
            yield from self._screen(offer, screened)
            [message] = screened
            if not message.is_held:
                yield from self._check_mailbox()  # again, because the model can take a while
        self.partition.transfers.stage(
            self._source, msgspec.structs.replace(message.transfer(), actor=self._actor)
        )

    def _check_mailbox(self) -> _Steps:
        """Raise an Mq9Error unless the mailbox exists and has capacity."""
        if self._missing is not None and not self._agent_address:
            raise self._missing.with_traceback(None)
        try:
            yield partial(self.partition.transfers.check, self._source, (self._address,))
        except Mq9Error as failure:
            self._missing = failure if failure.code == "MAILBOX_NOT_FOUND" else None
            raise

    def _screen(self, offer: Offer, screened: list[NewMessage]) -> _Steps:
        """Wait for the content policy, and append the admitted message to `screened`."""

        def screen(done: Done) -> None:
            def then(results: list[NewMessage]) -> None:
                screened.extend(results)
                done(None)

            admit_then(self, [offer], then)

        if self.guard_ticket is not None:
            self.guard_ticket.searches = SearchTicket()  # Each message has its own waits.
        while not screened:
            try:
                yield screen
            except NotLoaded as waiting:
                yield partial(waiting.load, account=self._peer.name)

    def _read(self, letter: Letter) -> Offer:
        """The prepared message. Its delay and its time to live have begun at the sender."""
        size = len(letter.header) + len(letter.payload)
        limit = self.broker.settings.max_payload
        if size > limit:
            raise error("PAYLOAD_TOO_LARGE", size=size, limit=limit)
        header, is_copy = arriving_header(
            self._inbox.names, letter.header, letter.sender, self._peer.name
        )
        offer = Offer(
            COPY_IN_BATCH if is_copy else BATCH,
            self._source,
            self._address,
            header=header,
            reply=b"",
            payload=letter.payload,
            author=self.author,
            request=self,
            id_scope=letter.sender.encode() + b" ",
        )
        options = prepare(self.partition.mailboxes, offer)
        delay_ms, ttl_ms = letter.remaining(options.delay_ms, options.ttl_ms)
        offer.options = msgspec.structs.replace(options, delay_ms=delay_ms, ttl_ms=ttl_ms)
        return offer
