"""The MQTT sessions of one slot, on its leader: their connections, filters and expiry.

    from         event                                   to
    no session   Open                                    connected
    connected    Open of another connection              connected; the former connection ends
    connected    the connection ends, or its broker      offline
    offline      Open                                    connected
    offline      expiry                                  no session

A session with the expiry 0 ends with its connection. An Open with a clean start first ends the
former session. A session with many filters ends in several commits. Meanwhile it is offline,
expired, and has no queue.

Each change is a `_Step`, with three stages:

1. Change the state in memory, and stage the rows.
2. After the commit, change the directory of filters, and tell the other brokers.
3. Reply. A change of filters or a takeover first waits for the other brokers, and a new
   connection waits for the due wills of its session.

Every request can be repeated.

The *state* of a session is all that it has except its filters, packet ids and wills
(session_rows.py). It names the *holder*, the connection that has the session. Each Open gets a
*stamp*, a fencing token: when the brokers learn it, they end the connections of this session that
have a lower one.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from broker_node.core import (
    UNTIL_ACKED,
    Definition,
    Done,
    Mailbox,
    OwningTenant,
    TenantItem,
    TenantItems,
    Timer,
    holds,
    ignore_result,
)
from broker_node.protocols.mqtt.pacing import portions
from broker_node.protocols.mqtt.sessions.overview import details_of, summary_of
from broker_node.protocols.mqtt.sessions.session_filters import Entry, entries_of
from broker_node.protocols.mqtt.sessions.session_host import SessionHost, Update
from broker_node.protocols.mqtt.sessions.session_queue import Queues
from broker_node.protocols.mqtt.sessions.session_rows import (
    NO_RESULT,
    Change,
    Check,
    End,
    Holder,
    Kind,
    MqttSessionState,
    Open,
    PacketIds,
    Process,
    Replied,
    Result,
    Rows,
    SessionRequest,
    Store,
    Version,
    pattern_key,
)
from broker_node.protocols.mqtt.sessions.session_wills import Wills
from broker_node.protocols.mqtt.wire.packets import Filter
from mq9.common.config.limits import MQTT_RETRY_S
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.core import Partition

_LEVEL_BYTES: Final = 256  # the memory for each level of a filter, which is a node of a tree
# The work that a timer reports for a session and for each filter. It includes the time that the
# commit and the directory need later.
_SESSION_WORK: Final = 40
_FILTER_WORK: Final = 8


def _size_of(patterns: Iterable[str]) -> int:
    """Return the bytes that these filters count in the share of their account."""
    return sum(len(pattern) + _LEVEL_BYTES * (pattern.count("/") + 1) for pattern in patterns)


@dataclass(slots=True, eq=False)
class _Session:
    state: MqttSessionState
    filters: dict[str, Filter] = field(default_factory=dict)
    timer: Timer | None = None  # for its expiry, or to abandon the connection of a lost process
    filter_bytes: int = 0


@dataclass(slots=True, eq=False)
class _Step:
    """The staged change of one session, and what follows when it is durable."""

    address: bytes
    done: Replied = ignore_result
    result: Result = NO_RESULT
    changes: list[Entry] = field(default_factory=list)
    stamp: Version | None = None  # connections with a lower one must end
    ended_patterns: Iterable[str] = ()  # of an ended session; their consumer groups must go
    waits_for_brokers: bool = False  # the reply waits until the other brokers have the update


@holds(for_clients="holders")
class SlotSessions:
    """The sessions of a slot, or outside a cluster of all slots.

    `_sessions` includes the staged changes. A connection without a queue and without a will has no
    entry. `holders`, the counters and the timers follow from the states, so a state changes only in
    `_save_state`, between `_forget` and `_add`.
    """

    def __init__(self, partition: Partition, host: SessionHost, slot: int) -> None:
        # the addresses of the connected sessions, by the process that has the connection
        self.holders: dict[Process, dict[bytes, None]] = {}
        self.stored = 0  # persistent sessions
        self.offline = 0
        self.is_used = False  # the slot has had a session since it was opened
        self._partition = partition
        self._host = host
        self._slot = slot
        self._commit = partition.durable.commit
        self._rows = Rows(partition, slot)
        self._wills = Wills(partition, host, self._rows)
        self._queues = Queues(partition, host, self._state_of)
        self._sessions: dict[bytes, _Session] = {}
        self._is_closed = False
        self.is_loaded = False  # until then, the brokers repeat their requests
        self._removed: list[Mailbox] = []  # queues that were removed during the load
        host.served[self._slot] = self

    def close(self) -> None:
        """Forget all sessions, because the partition closes.

        Their filters stay in the directory, so that copies wait for the next leader.
        """
        self._is_closed = True
        del self._host.served[self._slot]
        for address in list(self._sessions):
            self._forget(address)
        self._wills.close()

    def run(self, request: SessionRequest, done: Replied) -> None:
        """Process a request, and call `done` exactly once, also after an error."""
        if not self.is_loaded:
            done(_moved_error(), NO_RESULT)
            return
        try:
            self._partition.check_open()  # the request may have waited in a queue
            match request:
                case Store():
                    self._queues.store(request, done)
                case Open():
                    self._open(request, done)
                case Change():
                    self._change(request, done)
                case Check():
                    lost = [
                        holder.number
                        for address, holder in request.connections
                        if not self._is_held_by(address, holder)
                    ]
                    self._commit.then(done, Result(lost=tuple(lost)))
        except Mq9Error as failure:
            done(self._partition.client_error(failure), NO_RESULT)

    def describe(self, address: bytes, queue: Mailbox | None = None) -> dict[str, Any]:
        """Describe a session for operators; empty if there is none.

        With its `queue`, the result also has its filters and its next messages.
        """
        session = self._sessions.get(address)
        clock = self._partition.clock
        if session is None:
            return {}
        details = {} if queue is None else details_of(queue, session.filters, clock)
        return summary_of(session.state, session.filters, clock) | details

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        """List the sessions of a tenant, and then its wills, which can outlast their sessions."""
        if not self.is_loaded:
            raise _moved_error()
        for address in list(self._sessions):
            state = self._state_of(address)
            is_owned = state is not None and tenant.has_user(state.author)
            yield TenantItem("sessions", partial(self._remove, address)) if is_owned else None
        yield from self._wills.state_of(tenant)

    def _remove(self, address: bytes, done: Done) -> None:
        self._stage(address, self._end)
        self._commit.then(done)

    # --- The state in memory ----------------------------------------------------------------------

    def load(self) -> Iterator[int]:
        """Load the sessions in steps, and yield the amount of work of each step.

        The directory is complete before the timer of a session can change it.
        """
        host = self._host
        known = self._host.directory.slot(self._slot)
        found: dict[bytes, _Session] = {}
        outdated = set(known.routes)  # cached filters, until a row confirms them
        has_rows = self._rows.exist()
        if has_rows:
            yield from self._read(found)
        for address, session in found.items():
            for filters in portions(session.filters.items(), itemgetter(0)):
                portion = entries_of(address, filters)
                outdated.difference_update([(entry.address, entry.pattern) for entry in portion])
                host.directory.apply(self._slot, portion)
                yield _size_of(entry.pattern for entry in portion) // _LEVEL_BYTES
        host.directory.apply(self._slot, [Entry.removal(*key) for key in outdated])
        known.version = host.next_version(self._slot)
        host.brokers.on_opened(self._slot)
        if has_rows:
            self._wills.load()
        for address, session in found.items():
            self._add(address, session, 0.0)
            yield 1
        self.is_loaded = True
        while self._removed:
            self.on_removed(self._removed.pop())

    def _load_again(self, address: bytes) -> None:
        """Load a session and its wills from the store after its commit has failed."""
        self._forget(address)
        found: dict[bytes, _Session] = {}
        rows_read = sum(self._read(found, address))
        if rows_read and found:
            self._add(address, found[address], MQTT_RETRY_S)
        self._wills.load(address)

    def _read(self, found: dict[bytes, _Session], only: bytes = b"") -> Iterator[int]:
        """Read all sessions into `found`, or that at the address `only`. Yield 1 for each row."""
        for address, _, state in self._rows.read(Kind.STATE, MqttSessionState, only):
            found[address] = _Session(state)
            yield 1
        for address, _, wanted in self._rows.read(Kind.FILTER, Filter, only):
            if (session := found.get(address)) is not None:
                session.filters[wanted.pattern] = wanted
                session.filter_bytes += _size_of([wanted.pattern])
            yield 1

    def _state_of(self, address: bytes) -> MqttSessionState | None:
        session = self._sessions.get(address)
        return None if session is None else session.state

    def _is_held_by(self, address: bytes, holder: Holder) -> bool:
        return address in self._sessions and self._sessions[address].state.holder == holder

    def _add(self, address: bytes, session: _Session, wait_s: float) -> None:
        """Keep a session in memory, and start its timer if its connection has ended.

        The session does not end before `wait_s` has passed.
        """
        self._sessions[address] = session
        state = session.state
        self._count(session, 1)
        self.is_used = True
        clock = self._partition.clock
        timers = self._partition.timers
        holder = state.holder
        if holder is None:
            wait_s = max(wait_s, state.expiry_s + (state.left_ms - clock.wall_ms()) / 1000)
            session.timer = timers.at(clock.monotonic_s() + wait_s, self._expire, address)
            return
        self.holders.setdefault(holder.broker_process, {})[address] = None
        if holder.node != self._host.brokers.node:
            self._host.brokers.watch_holders()
        elif holder.process != self._host.process:  # this broker has restarted
            session.timer = timers.at(clock.monotonic_s() + wait_s, self._abandon, address)

    def _forget(self, address: bytes) -> _Session | None:
        """Undo `_add`, and return the session if there was one. Its rows stay."""
        session = self._sessions.pop(address, None)
        if session is None:
            return None
        self._count(session, -1)
        if session.timer is not None:
            session.timer.cancel()
        if (holder := session.state.holder) is not None:
            process = holder.broker_process
            del self.holders[process][address]
            if not self.holders[process]:
                del self.holders[process]
        return session

    def _count(self, session: _Session, sign: int) -> None:
        """Add a session to the counters (`sign` is 1), or subtract it (-1)."""
        state = session.state
        if state.has_queue:
            self.stored += sign
        if state.holder is None:
            self.offline += sign
        self._host.filter_bytes.add(state.account, sign * (session.filter_bytes + state.will_bytes))

    def _count_filters(self, session: _Session, size_bytes: int) -> None:
        session.filter_bytes += size_bytes
        self._host.filter_bytes.add(session.state.account, size_bytes)

    def _save_state(self, address: bytes, state: MqttSessionState) -> None:
        self._rows.put(Kind.STATE, address, state)
        session = self._forget(address) or _Session(state)
        session.state = state
        self._add(address, session, 0.0)

    # --- Connecting -------------------------------------------------------------------------------

    def _open(self, request: Open, done: Replied) -> None:
        """Give a connection its former session, or end that and begin a new one."""
        address = request.address
        stamp = self._host.next_version(self._slot)
        step = _Step(address, done, stamp=stamp)
        old = self._state_of(address)
        queue = self._partition.mailboxes.lookup_hidden(address)
        step.waits_for_brokers = old is not None and old.holder is not None
        # A repeated Open finds its own connection as the holder, and must not end its session.
        is_repeated = old is not None and old.holder == request.holder
        can_resume = old is not None and queue is not None and old.expiry_s > 0
        is_kept = can_resume and not request.is_clean
        with self._commit.atomic():
            if not is_repeated and not is_kept:
                self._end(step)
                if address in self._sessions:  # It has too many filters for one commit.
                    step.done = partial(self._open_again, request, done)
                    self._commit.then(self._on_durable, step)
                    return
            if not is_repeated:
                try:
                    queue = self._begin(request, queue if is_kept else None)
                except Mq9Error as failure:
                    step.done = partial(_fail, done, failure)
                    # A kept session stays with its connection. Any other has ended all the same.
                    step.stamp = None if is_kept else stamp
            step.result = self._result_of_open(address, queue, stamp)
            self._commit.then(self._on_durable, step)

    def _open_again(
        self, request: Open, done: Replied, failure: Mq9Error | None, result: Result
    ) -> None:
        if failure is None:
            self.run(request, done)
        else:
            done(failure, result)

    def _result_of_open(self, address: bytes, queue: Mailbox | None, stamp: Version) -> Result:
        """Return the reply to an `Open`. `_on_durable` adds the packet ids."""
        session = self._sessions.get(address)
        if session is None or queue is None:
            return Result(stamp=stamp)
        return Result(
            stamp=stamp,
            queue_id=queue.id,
            has_existed=session.state.has_existed,
            filters=tuple(session.filters.values()),
            last_id=queue.last_id if queue.messages else 0,
            stop_reason=self._queues.stop_reason(address),
        )

    def _settle_wills(self, address: bytes) -> None:
        """Settle the wills of a session that has a new connection.

        Only a will without a delay is published.
        """
        state = self._sessions[address].state
        self._leave_will(address, state, is_published=state.will_delay_s == 0, delay_s=0)
        self._wills.end_delays(address, is_published=False)

    def _begin(self, request: Open, queue: Mailbox | None) -> Mailbox | None:
        """Give the session to the connection, and return its queue, if it is persistent.

        `queue` is that of a session that continues. Raises an Mq9Error before any change.
        """
        address = request.address
        will = request.will
        has_existed = queue is not None
        account = request.account.name if queue is None else queue.definition.account
        will_bytes = 0 if will is None else len(msgspec.msgpack.encode(will.packet))
        former_will_bytes = self._sessions[address].state.will_bytes if has_existed else 0
        added_bytes = will_bytes - former_will_bytes
        if added_bytes > 0 and not self._host.filter_bytes.has_capacity(account, added_bytes):
            raise error(
                "LIMIT_EXCEEDED", reason="the wills and filters of your sessions need too much room"
            )
        if has_existed:
            self._settle_wills(address)
        elif request.expiry_s:
            definition = Definition(
                0, self._partition.clock.wall_ms(), retention=UNTIL_ACKED, is_hidden=True
            )
            queue = self._partition.mailboxes.create(
                address, definition, ignore_result, request.account
            )
        delay_s = None
        if will is not None:
            self._rows.put(Kind.WILL, address, will, request.holder.key)
            delay_s = will.packet.properties.will_delay_s or 0
        if will is not None or queue is not None:
            state = MqttSessionState(
                holder=request.holder,
                expiry_s=request.expiry_s,
                has_queue=queue is not None,
                has_existed=has_existed,
                account=account,
                author=request.author,
                will_delay_s=delay_s,
                user=request.user,
                client_id=request.client_id,
                will_bytes=will_bytes,
            )
            self._save_state(address, state)
        return queue

    # --- Changing ---------------------------------------------------------------------------------

    def _change(self, request: Change, done: Replied) -> None:
        """Stage the changes of the session's holder. Any other connection is reported as lost."""
        address = request.address
        if not self._is_held_by(address, request.holder):
            self._commit.then(done, Result(lost=(request.holder.number,)))
            return
        session = self._sessions[address]
        step = _Step(address, done)
        with self._commit.atomic():
            try:
                self._change_filters(session, request.filters, step)
            except Mq9Error as failure:  # the other changes do not depend on the filters
                step.done = partial(_fail, done, failure)
            if request.packet_ids is not None:
                self._queues.remove(address, request.packet_ids.delivered())
                self._rows.put(Kind.PACKET_IDS, address, request.packet_ids)
            if request.end is not None:
                self._leave(step, request.end)
            self._commit.then(self._on_durable, step)

    def _change_filters(
        self, session: _Session, filters: dict[str, Filter | None], step: _Step
    ) -> None:
        """Stage new and removed filters of a session. Raises an Mq9Error before any change."""
        shares = self._host.filter_bytes
        account = session.state.account
        added_bytes = 0
        for pattern, wanted in filters.items():
            if wanted is not None and pattern not in session.filters:
                added_bytes += _size_of([pattern])
            elif wanted is None and pattern in session.filters:
                added_bytes -= _size_of([pattern])
        if added_bytes > 0 and not self._partition.durable.is_writable:
            raise self._partition.durable.refuse()
        if added_bytes > 0 and not shares.has_capacity(account, added_bytes):
            raise error(
                "LIMIT_EXCEEDED",
                reason="the filters of your persistent sessions need too much memory",
            )
        self._count_filters(session, added_bytes)
        if None in filters.values():  # the next copy shows whether another filter lacks its grant
            self._partition.mailboxes.stops.forget_mailbox(step.address)
        for pattern, wanted in filters.items():
            if wanted is None:
                session.filters.pop(pattern, None)
                self._rows.delete(Kind.FILTER, step.address, pattern_key(pattern))
            elif session.filters.get(pattern) != wanted:
                session.filters[pattern] = wanted
                self._rows.put(Kind.FILTER, step.address, wanted, pattern_key(pattern))
        # Unchanged filters are announced too, because a former leader may not have told them.
        step.changes += entries_of(step.address, filters.items())
        step.waits_for_brokers = bool(step.changes)

    # --- Ending -----------------------------------------------------------------------------------

    def _leave(self, step: _Step, end: End) -> None:
        """Take a session offline after the end of its connection, or end it if its expiry is 0."""
        address = step.address
        state = self._sessions[address].state
        expiry_s = end.expiry_s if state.has_queue else 0
        delay_s = min(state.will_delay_s or 0, expiry_s)
        self._leave_will(address, state, is_published=end.keeps_will, delay_s=delay_s)
        will_bytes = state.will_bytes if end.keeps_will and state.will_delay_s else 0
        self._save_offline(address, replace(state, expiry_s=expiry_s, will_bytes=will_bytes))
        if not expiry_s:
            self._end(step)

    def _save_offline(self, address: bytes, state: MqttSessionState) -> None:
        self._save_state(
            address,
            replace(state, holder=None, will_delay_s=None, left_ms=self._partition.clock.wall_ms()),
        )

    def _leave_will(
        self, address: bytes, state: MqttSessionState, *, is_published: bool, delay_s: int
    ) -> None:
        """Schedule or discard the will of the session's connection, if it has one."""
        if state.holder is None or state.will_delay_s is None:
            return
        if is_published:
            self._wills.schedule(address, state.holder.key, delay_s)
        else:
            self._wills.discard(address, state.holder.key)

    def _end(self, step: _Step) -> None:
        """Remove the session, if there is one, and publish its wills.

        One call removes one portion of the filters. If some are left, the session stays as an
        expired one, so that its timer calls this again.
        """
        address = step.address
        mailboxes = self._partition.mailboxes
        queue = mailboxes.lookup_hidden(address)
        session = self._sessions.get(address)
        if session is not None:
            self._leave_will(address, session.state, is_published=True, delay_s=0)
            self._wills.end_delays(address, is_published=True)
            step.ended_patterns = next(portions(session.filters), [])
            already_waits = step.waits_for_brokers  # `_change_filters` overwrites it
            self._change_filters(session, dict.fromkeys(step.ended_patterns), step)
            step.waits_for_brokers |= already_waits
            self._rows.delete(Kind.PACKET_IDS, address)
            if session.filters:
                self._save_offline(address, replace(session.state, expiry_s=0, has_queue=False))
            else:
                self._forget(address)
                self._rows.delete(Kind.STATE, address)
        if queue is not None:
            mailboxes.retire(queue)

    def _stage(self, address: bytes, change: Callable[[_Step], None]) -> None:
        """Stage a change that no client has asked for. It ends the session's connection, if any."""
        step = _Step(address)
        if self._sessions[address].state.holder is not None:
            step.stamp = self._host.next_version(self._slot)
        with self._commit.atomic():
            change(step)
            self._commit.then(self._on_durable, step)

    def _expire(self, address: bytes) -> int:
        """End a session that has expired, and return the amount of work."""
        work = _SESSION_WORK + _FILTER_WORK * len(self._sessions[address].filters)
        self._stage(address, self._end)
        return work

    def _abandon(self, address: bytes) -> int:
        """End a connection whose broker process is lost, and return the amount of work."""
        end = End(keeps_will=True, expiry_s=self._sessions[address].state.expiry_s)
        self._stage(address, partial(self._leave, end=end))
        return _SESSION_WORK

    def on_process_lost(self, process: Process) -> None:
        """Abandon the connections of a broker process that has ended. Timers spread the work."""
        for address in self.holders.get(process, ()):
            session = self._sessions[address]
            is_scheduled = session.timer is not None and session.timer.call is not None
            if not is_scheduled:
                session.timer = self._partition.timers.at(
                    self._partition.clock.monotonic_s(), self._abandon, address
                )

    def on_removed(self, mailbox: Mailbox) -> None:
        """End the session whose queue an operator has removed."""
        if not self.is_loaded and mailbox.address not in self._sessions:
            self._removed.append(mailbox)
            return
        state = self._state_of(mailbox.address)
        if state is not None and state.has_queue:
            self._stage(mailbox.address, self._end)

    # --- After the commit -------------------------------------------------------------------------

    def _on_durable(self, failure: Mq9Error | None, step: _Step) -> None:
        """Apply a committed step to the directory, and announce it to the other brokers."""
        if failure is not None or self._is_closed:
            # A cluster needs no reload, because the slot gets a new partition.
            if self._partition.shard is None and not self._is_closed:
                self._load_again(step.address)
            step.done(failure or _moved_error(), NO_RESULT)
            return
        host = self._host
        known = self._host.directory.slot(self._slot)
        # The packet ids can be many, so only a connection has them in memory.
        if step.result.has_existed:
            for _, _, packet_ids in self._rows.read(Kind.PACKET_IDS, PacketIds, step.address):
                step.result = replace(step.result, packet_ids=packet_ids)
        update = Update(self._slot, known.version, known.version, step.changes)
        if step.changes:
            host.directory.apply(self._slot, step.changes)
            update.version = known.version = host.next_version(self._slot)
        if step.stamp is not None:
            update.taken = step.address, step.stamp
            host.on_taken(*update.taken)
        if step.changes or step.stamp is not None:
            then = partial(self._on_announced, step) if step.waits_for_brokers else None
            host.brokers.announce(update, then)
        if not step.waits_for_brokers:
            self._on_announced(step)

    def _on_announced(self, step: _Step) -> None:
        """Remove the groups of ended filters, and reply: the third stage of a step."""
        if step.ended_patterns:
            self._host.remove_groups(step.address, step.ended_patterns)
        # Only `_open` and `_stage` set a stamp, and a step of `_stage` has no client to reply to.
        is_new_connection = step.stamp is not None and step.done is not ignore_result
        if is_new_connection:
            self._wills.when_published(step.address, partial(self._on_wills_published, step))
        else:
            step.done(None, step.result)

    def _on_wills_published(self, step: _Step) -> None:
        step.done(_moved_error() if self._is_closed else None, step.result)


def _fail(done: Replied, refusal: Mq9Error, commit_failure: Mq9Error | None, _: Result) -> None:
    """Refuse a request after the commit of its other changes."""
    done(commit_failure or refusal, NO_RESULT)


def _moved_error() -> Mq9Error:
    return error("UNAVAILABLE", reason="the session is moving to another broker")
