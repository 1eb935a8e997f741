"""The table of all current agents. A reply contains only agents that are in this table.

The table lives on the thread of the event loop. It contains what is necessary to find, filter and
sort agents; the bodies stay in the store. A search index may be behind and return old revisions. A
hit only counts if the table contains its document number, so an agent is missing from all replies
as soon as it is unregistered or expired. All times are milliseconds since 1970 and come from the
caller.

A method that returns `Steps` may pause (scans.py). It goes through a copy of the names, and at its
end examines the agents again whose cards have changed meanwhile (table_changes.py).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from operator import attrgetter
from sys import intern
from typing import Final
from zlib import crc32

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.registry.clients import DISCONNECTED, Presence
from broker_node.registry.deadlines import Deadlines
from broker_node.registry.pulses import GAP_MS_MIN, HELD_MS, NEVER_MS, Pulse
from broker_node.registry.records import (
    ACTIVE,
    REVOKED,
    UNKNOWN_KEY,
    Registration,
    Report,
    checksum_of,
)
from broker_node.registry.requests import DiscoverParams, status_matches
from broker_node.registry.roster import HEARTBEATS_MISSED_MAX, SILENT_MS, Roster, instance_of
from broker_node.registry.roster import UNAVAILABLE as UNAVAILABLE  # noqa: PLC0414  # with the other statuses
from broker_node.registry.scans import Steps, chunks, in_steps, sorted_in_steps
from broker_node.registry.table_changes import TableChanges
from broker_node.registry.visibility import Rule, Visibility
from mq9.access.principal import OPERATOR_NAME
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import AGENT_GONE_S, AGENT_RECONNECT_S, EXPIRED_CARDS_MAX

ONLINE: Final = "online"
# the agent may have crashed, or only read its mail once a day; DISCOVER offers it
UNKNOWN: Final = "unknown"
OFFLINE: Final = "offline"
STOPPED: Final = "stopped"  # DISCOVER lists a stopped agent only if a client names this status
# sets of visible agents that the table keeps up to date; each costs about 1 µs for each REGISTER
SELECTIONS_MAX: Final = internal_bound("registry.agents.selections", 32)
SELECTION_KEPT_MIN: Final = 500  # it keeps only the sets for which it had to examine so many agents
# the low bits of `Agent.order`, which distinguish agents of the same millisecond
ORDER_BITS: Final = 20
_ORDER_INDEX_MASK: Final = (1 << ORDER_BITS) - 1
_NO_ORDER: Final = 1 << 62  # higher than every real order
_MATCH_COST: Final = 2  # of applying the filters to one agent; see scans.py

OnSize = Callable[[str, int], None]  # receives an account, and the change of its bytes


@dataclass(slots=True, eq=False)
class Agent:
    """One registered agent. The object stays the same for all its revisions."""

    name: str
    key: bytes  # of its AGENT row
    doc: int  # document number of the current revision in the search indexes; 0: none yet
    # agents are sorted by it; it grows with the time of the first registration, see `order_at`
    order: int
    mailbox: str = ""
    owner_hash: bytes = b""  # see Registration
    account: str = ""  # the user or network that registered the agent last
    # see Registration; _NO_ORDER: the agent does not own the address
    mailbox_order: int = _NO_ORDER
    revision: int = 0
    checksum: int = 0  # of its card
    created_ms: int = 0
    known_since_ms: int = 0  # like `created_ms`, but a restart of the agent does not change it
    last_seen_ms: int = 0  # without the heartbeats of its leases: see `seen_ms`
    ttl_s: int = 0
    expires_ms: int = NEVER_MS
    heartbeat_s: int = 0
    expected_since_ms: int = 0  # see `expect_heartbeat`
    # when the agent counts as offline, because too many heartbeats are missing
    offline_ms: int = NEVER_MS
    state: str = ACTIVE
    status: str = ONLINE
    tags: tuple[str, ...] = ()
    signing_keys: tuple[str, ...] = ()  # see Registration
    gone: bool = False  # unregistered, expired, or moved to another broker
    is_unregistering: bool = False  # an UNREGISTER is accepted, but not durable yet
    # unregistered; its card stays for routing, until it expires or another object has its name
    is_stopped: bool = False
    has_expired: bool = False  # it is stopped too: see expired_cards.py
    presence: Presence = DISCONNECTED  # of the client that registered or reported the agent
    size_bytes: int = 0  # of its registrations on the disk
    report_bytes: int = 0  # of its last report
    instance: str = ""  # whose card it has
    is_imported: bool = False  # its card comes from a file or a URL, and not from a program
    is_temporary: bool = False  # see `Registration`
    roster: Roster | None = None  # if it has several instances
    roster_bytes: int = 0
    pulse: Pulse | None = None  # if it sends heartbeats
    exclusion: str = ""  # the kind of its `Exclusion`, if it has one
    successor: str = ""  # the agent that this exclusion names
    unavailable_since_ms: int = 0  # when it began to report a status of UNAVAILABLE
    writes: int = 0  # calls of `AgentChange.write` that are not durable
    restricted_checksum: int = 0  # of its restricted fields
    report_checksum: int = 0  # of its last report
    noted_fingerprint: int = 0  # its `fingerprint` when the table last noted a change

    def apply_registration(self, registration: Registration) -> None:
        """Copy the values of a registration."""
        # one string instead of two
        self.mailbox = registration.mailbox if registration.mailbox != self.name else self.name
        self.owner_hash = registration.owner_hash
        self.account = intern(registration.account)
        self.revision = registration.revision
        self.checksum = checksum_of(registration.body, registration.tenant_prefix)
        self.restricted_checksum, self.report_checksum = crc32(registration.restricted), 0
        self.instance = instance_of(registration)
        self.is_imported = not self.instance and _is_import(registration)
        self.is_temporary = registration.is_temporary
        self.signing_keys = tuple(map(intern, registration.signing_keys))
        self.created_ms = registration.created_ms
        self.known_since_ms = registration.known_since_ms or self.created_ms
        mailbox_order = registration.mailbox_order or order_at(self.created_ms)
        self.mailbox_order = mailbox_order if registration.may_create else _NO_ORDER
        self.tags = tuple(map(intern, map(str.lower, registration.tags)))
        self._apply(registration, registration.updated_ms)

    @property
    def has_unknown_key(self) -> bool:
        """Whether a signature of the card is from a key that the broker did not have."""
        return bool(self.signing_keys) and self.signing_keys[-1].startswith(UNKNOWN_KEY)

    @property
    def shown_state(self) -> str:
        """The state that clients see. An agent cannot undo a revocation with a report."""
        return REVOKED if self.exclusion == REVOKED else self.state

    @property
    def disconnected_ms(self) -> int:
        """When the connection of its last instance has closed; 0 if one may be connected."""
        if self.pulse is None:
            return 0
        running = [each.id for each in self.roster.registered] if self.roster else [self.instance]
        leases = [self.pulse.leases.get(each) for each in running]
        times_ms = [0 if lease is None else lease.closed_ms for lease in leases]
        return max(times_ms, default=0) if all(times_ms) else 0

    @property
    def instance_count(self) -> int:
        """The number of running instances, provided that the agent is online."""
        return 1 if self.roster is None else len(self.roster.registered)

    @property
    def seen_ms(self) -> int:
        """The time of the last sign of life: a request, or a KEEPALIVE of one of its leases."""
        if self.pulse is None:
            return self.last_seen_ms
        return max([self.last_seen_ms, *(lease.seen_ms for lease in self.pulse.leases.values())])

    def shown_seen_ms(self, now_ms: int) -> int:
        """Return the last sign of life that clients see.

        Only the previous leader knew the last heartbeat of a running agent. A new leader assumes
        one an interval before it loaded the agent, until the agent turns out to be silent.
        """
        pulse = self.pulse
        if pulse is None or not pulse.is_running or now_ms >= self.offline_ms:
            return self.seen_ms
        return max(self.seen_ms, pulse.loaded_ms - (1000 * self.heartbeat_s or GAP_MS_MIN))

    @property
    def shown_expires_ms(self) -> int:
        """The time at which the agent expires without a further sign of life."""
        if self.expires_ms < HELD_MS or self.pulse is None:
            return self.expires_ms
        # While a lease is held, `expires_ms` is no real time: only the lease has a deadline.
        resumed_ms = [lease.resumed_ms for lease in self.pulse.leases.values()]
        return max([self.seen_ms, *resumed_ms]) + 1000 * self.ttl_s

    @property
    def resumed_ms(self) -> int:
        """The time from which deadlines count after a load or a pause; 0 without one."""
        return 0 if self.pulse is None else self.pulse.resumed_ms

    @property
    def upkeep_ms(self) -> int:
        """When the rows of its instances or of its pulse may need a change."""
        due_ms = NEVER_MS if self.pulse is None else self.pulse.due_ms
        return due_ms if self.roster is None else min(due_ms, self.roster.due_ms)

    def leased_ms(self, instance_id: str) -> int:
        """Return `Lease.alive_ms` of an instance's lease, or 0 if it has none."""
        lease = self.pulse.leases.get(instance_id) if self.pulse is not None else None
        return 0 if lease is None else lease.alive_ms

    def note_heartbeat(self, instance_id: str, seen_ms: int) -> None:
        """Copy the time of a KEEPALIVE."""
        self.last_seen_ms = max(self.last_seen_ms, seen_ms)
        if self.roster is not None and (instance := self.roster.by_id.get(instance_id)) is not None:
            instance.seen_ms = max(instance.seen_ms, seen_ms)

    def apply_report(self, report: Report) -> None:
        """Copy the values of a report."""
        self.report_checksum = crc32(report.body)
        self._apply(report, report.last_seen_ms)

    def _apply(self, record: Registration | Report, now_ms: int) -> None:
        self.ttl_s = record.ttl_s
        self.heartbeat_s = record.heartbeat_s
        self.state = intern(record.state)
        if self.status not in UNAVAILABLE:
            self.unavailable_since_ms = now_ms
        self.status = intern(record.status or ONLINE)
        self.last_seen_ms = now_ms
        self.expires_ms = now_ms + 1000 * self.ttl_s if self.ttl_s else NEVER_MS

    def expect_heartbeat(self, default_s: int, since_ms: int) -> None:
        """Set the times at which the agent counts as offline, and expires.

        After a restart of the broker, `since_ms` is later than the last report, because agents
        could not report meanwhile.
        """
        resumed_ms = self.resumed_ms
        renewed_ms = max(resumed_ms, self.leased_ms(self.instance))
        self.expected_since_ms = max(since_ms, resumed_ms)
        learned_ms = 0 if self.pulse is None else self.pulse.learned_interval_ms
        interval_ms = 1000 * (self.heartbeat_s or default_s) or learned_ms
        self.offline_ms = (
            max(since_ms, renewed_ms) + interval_ms * HEARTBEATS_MISSED_MAX
            if interval_ms
            else NEVER_MS
        )
        self.expires_ms = (
            max(self.last_seen_ms, renewed_ms) + 1000 * self.ttl_s if self.ttl_s else NEVER_MS
        )

    def expect_instances(self, since_ms: int) -> None:
        """Let the deadlines of stored instances count from `since_ms`.

        The store has no times of their heartbeats.
        """
        if self.roster is not None:
            self.roster.shown = self.roster.by_id.get(self.instance)
            for instance in self.roster.by_id.values():
                instance.loaded_ms = since_ms

    def run_until(self, end_ms: int) -> None:
        """Keep the agent until `end_ms`, because one of its instances runs that long."""
        self.expires_ms = max(self.expires_ms, end_ms)
        self.offline_ms = max(self.offline_ms, end_ms)

    def expect_reconnect(self) -> None:
        """Make an agent without a connection offline soon, however rare its heartbeats."""
        if disconnected_ms := self.disconnected_ms:
            self.offline_ms = min(self.offline_ms, disconnected_ms + 1000 * AGENT_RECONNECT_S)

    def status_at(self, now_ms: int) -> str:
        """Return the reported status, unless the agent is excluded or shows no sign of life."""
        if self.is_stopped:
            return STOPPED
        if now_ms >= self.offline_ms:
            return OFFLINE
        if self.exclusion:
            return "unavailable"
        is_present = self.presence.is_connected and not self.presence.is_silent
        is_expected = (
            self.offline_ms != NEVER_MS
            or is_present
            or now_ms < max(self.last_seen_ms, self.resumed_ms) + SILENT_MS
        )
        return self.status if is_expected or self.status in UNAVAILABLE else UNKNOWN

    def fingerprint(self, now_ms: int) -> int:
        """Return a number that changes with what watchers see, but not with heartbeats."""
        card = self.checksum, self.restricted_checksum, self.mailbox, self.signing_keys
        is_offline = self.is_stopped, now_ms >= self.offline_ms
        report = self.report_checksum, self.status, self.state, self.exclusion, self.successor
        return hash((card, is_offline, report, self.instance_count))

    def is_available(self, now_ms: int) -> bool:
        """Return whether DISCOVER may offer the agent: it may work, and is not offline."""
        return (
            not (self.gone or self.is_stopped or self.exclusion)
            and now_ms < self.expires_ms
            and now_ms < self.offline_ms
            and self.state != REVOKED
            and self.status not in UNAVAILABLE
        )

    def absent_ms(self, now_ms: int) -> int | None:
        """Return how long the agent has been unable to work, or None if it is available.

        A short absence may be a restart, for which routing waits. An exclusion or a revocation is
        deliberate, so it counts as an absence of any length.
        """
        if self.is_available(now_ms):
            return None
        if self.exclusion or self.state == REVOKED:
            return NEVER_MS
        reported_ms = self.unavailable_since_ms if self.status in UNAVAILABLE else now_ms
        return now_ms - min(reported_ms, self.offline_ms, now_ms)

    @property
    def is_retired(self) -> bool:
        """Whether routing gives it no work, not even of a caller that waits for offline agents."""
        return self.has_expired or bool(self.exclusion)

    def left_ms(self, now_ms: int) -> int:
        """Return when the agent was last known to work, or 0 if it still does."""
        if self.status in UNAVAILABLE:
            return self.unavailable_since_ms
        return max(self.seen_ms, self.disconnected_ms) if now_ms >= self.offline_ms else 0

    def is_gone_for_routing(self, now_ms: int) -> bool:
        """Return whether the agent has been absent for longer than a restart takes."""
        return (self.absent_ms(now_ms) or 0) >= 1000 * AGENT_GONE_S


def _is_import(registration: Registration) -> bool:
    """Return whether a body has one of the fields that `mq9 agent import` adds."""
    # Most bodies lack them, and searching the bytes is much faster than decoding them.
    if b'"source_' not in registration.body:
        return False
    return not {"source_hash", "source_url"}.isdisjoint(msgspec.json.decode(registration.body))


def order_at(created_ms: int, index: int = 0) -> int:
    """Return the `order` of an agent that first registered at this time.

    `index` distinguishes agents of the same millisecond.
    """
    return (created_ms << ORDER_BITS) | (index & _ORDER_INDEX_MASK)


class AgentTable:
    """All agents by name, document number, tag, mailbox, slot and order of registration."""

    def __init__(
        self, agents_max: int, on_size: OnSize, signer_of: Callable[[tuple[str, ...]], str]
    ) -> None:
        self.shares = Shares(agents_max)
        self.stopped = Shares(agents_max)  # their cards take no place from other agents
        self.expired = Shares(min(agents_max, EXPIRED_CARDS_MAX))
        self._expired_cards: dict[str, Agent] = {}  # by name, in the order of their arrival
        self.on_size = on_size
        self.signer_of = signer_of  # the trusted signer that has one of the keys
        # A callback for each watched tag. It gets each agent with the tag that may have changed,
        # lost the tag, or gone. The table may be half updated then, so it must not use the table.
        self.watchers: dict[str, Callable[[Agent], None]] = {}
        self.on_removed: Callable[[Agent], None] = ignore_result
        # Called before a deadline takes effect. It may move the deadline.
        self.on_due: Callable[[Agent], None] = ignore_result
        self.changes: TableChanges[Agent] = TableChanges()
        self._changed: set[str] = set()  # see `take_changed`
        self._has_loaded = False
        self.by_name: dict[str, Agent] = {}
        self.by_doc: dict[int, Agent] = {}
        self.newest_order = 0  # no agent has a higher `order`
        self._is_in_order = True  # by_name is sorted by the order of registration
        self._loads = 0  # each one disturbs that order
        self._by_slot: dict[bytes, dict[str, Agent]] = {}
        self._by_tag: dict[str, dict[str, Agent]] = {}
        # mailboxes that are not the name; if several agents share one, the newest
        self._by_mailbox: dict[str, Agent] = {}
        # mailboxes that several of these agents share, the newest agent last
        self._shared: dict[str, dict[str, Agent]] = {}
        # sorted; None until a search by prefix needs it after a load
        self._names: list[str] | None = []
        self._unavailable: set[str] = set()  # names of existing agents that are not available
        # The results of `visible` that the table keeps up to date, the least recently used first.
        self._selections: dict[tuple[Rule, ...], tuple[Visibility, dict[str, int]]] = {}
        self._expiry: Deadlines[Agent] = Deadlines(attrgetter("expires_ms"))
        self._offline: Deadlines[Agent] = Deadlines(attrgetter("offline_ms"))
        self.upkeep: Deadlines[Agent] = Deadlines(attrgetter("upkeep_ms"))

    def __len__(self) -> int:
        return len(self.by_name)

    def put(self, agent: Agent, doc: int, registration: Registration) -> int | None:
        """Make `registration` the current one, with document number `doc`.

        Returns the previous document number.
        """
        previous = self.by_name.get(agent.name)
        if previous is not None and previous is not agent:
            # it is stopped, or its UNREGISTER was accepted and then not stored
            self.remove(previous)
        replaced = previous.doc if previous is not None else None
        self.by_doc.pop(agent.doc, None)
        self._unindex(agent)
        if previous is agent:
            self._count(agent, -1)
        agent.doc = doc
        agent.apply_registration(registration)
        if previous is not agent and self._names is not None:
            insort(self._names, agent.name)
        self._add(agent, earlier_doc=(replaced or 0) if previous is agent else 0)
        return replaced

    def resize(self, agent: Agent, size_bytes: int, report_bytes: int) -> None:
        """Set the disk space of an agent, and charge the difference to its account."""
        if self.unexpired(agent.name) is agent:
            self.on_size(
                agent.account, size_bytes + report_bytes - agent.size_bytes - agent.report_bytes
            )
        agent.size_bytes, agent.report_bytes = size_bytes, report_bytes

    def stop(self, agent: Agent, now_ms: int) -> None:
        """Mark an agent of this table as stopped, because its last instance has ended."""
        self._count(agent, -1)
        self._unindex(agent)
        agent.is_stopped = True
        self._add(agent)
        self.refresh(agent, now_ms)

    def add_expired(self, card: Agent, now_ms: int) -> None:
        """Add the card that an expired agent leaves. Its `order` must be the newest."""
        if self._names is not None:
            insort(self._names, card.name)
        self._add(card)
        self.refresh(card, now_ms)

    def oldest_expired(self, account: str) -> Agent | None:
        """Return the account's expired card that has been in this table for the longest time."""
        if not self.expired.of(account):
            return None
        return next(card for card in self._expired_cards.values() if card.account == account)

    def unexpired(self, name: str) -> Agent | None:
        """Return the agent with this name, also a stopped one, unless it has expired."""
        agent = self.by_name.get(name)
        return None if agent is None or agent.has_expired else agent

    def registered(self, name: str) -> Agent | None:
        """Return the agent with this name, unless it is stopped."""
        agent = self.by_name.get(name)
        return None if agent is None or agent.is_stopped else agent

    def set_roster(self, agent: Agent, roster: Roster | None) -> None:
        """Set the instances of an agent, and charge the change of their size to its account."""
        size_bytes = roster.size_bytes if roster is not None else 0
        if self.by_name.get(agent.name) is agent and size_bytes != agent.roster_bytes:
            self.on_size(agent.account, size_bytes - agent.roster_bytes)
        agent.roster, agent.roster_bytes = roster, size_bytes
        self.upkeep.update(agent)

    def _count(self, agent: Agent, sign: int) -> None:
        """Add the agent to the usage of its account (`sign` 1), or subtract it (-1)."""
        if agent.has_expired:  # Its bytes do not count, so that an expiry frees a quota.
            self.expired.add(agent.account, sign)
            return
        (self.stopped if agent.is_stopped else self.shares).add(agent.account, sign)
        self.on_size(
            agent.account, sign * (agent.size_bytes + agent.report_bytes + agent.roster_bytes)
        )

    def _add(self, agent: Agent, earlier_doc: int = 0) -> None:
        self.changes.add(agent, earlier_doc)
        self._count(agent, 1)
        self.by_name[agent.name] = agent
        self.by_doc[agent.doc] = agent
        if agent.has_expired:
            self._expired_cards[agent.name] = agent
        self.newest_order = max(self.newest_order, agent.order)
        self._by_slot.setdefault(agent.key[:2], {})[agent.name] = agent
        if agent.mailbox != agent.name and not agent.is_stopped:
            previous = self._by_mailbox.get(agent.mailbox)
            if previous is not None:
                sharers = self._shared.setdefault(agent.mailbox, {previous.name: previous})
                sharers[agent.name] = agent
            self._by_mailbox[agent.mailbox] = agent
        for tag in agent.tags:
            self._by_tag.setdefault(tag, {})[agent.name] = agent
        for visibility, docs in self._selections.values():
            if visibility.includes(agent.name, agent.mailbox):
                docs[agent.name] = agent.doc

    def refresh(self, agent: Agent, now_ms: int) -> None:
        """Read the deadlines, the state and the status of the agent again."""
        self._expiry.update(agent)
        self._offline.update(agent)
        self.upkeep.update(agent)
        self._tell_watchers(agent)
        self._note_change(agent, now_ms)
        if agent.is_available(now_ms):
            self._unavailable.discard(agent.name)
        else:
            self._unavailable.add(agent.name)

    def remove(self, agent: Agent) -> None:
        """Remove an agent."""
        agent.gone = True
        self.on_removed(agent)
        if self.by_name.get(agent.name) is not agent:
            return
        self._count(agent, -1)
        self.changes.add(agent)
        self._changed.add(agent.name)
        del self.by_name[agent.name]
        self._expired_cards.pop(agent.name, None)
        del self._by_slot[agent.key[:2]][agent.name]
        self.by_doc.pop(agent.doc, None)
        self._unavailable.discard(agent.name)
        self._unindex(agent)
        if self._names is not None:
            del self._names[bisect_left(self._names, agent.name)]
        self._expiry.drop_gone(len(self))
        self._offline.drop_gone(len(self))
        self.upkeep.drop_gone(len(self))

    def _note_change(self, agent: Agent, now_ms: int) -> None:
        fingerprint = agent.fingerprint(now_ms)
        if fingerprint != agent.noted_fingerprint:
            agent.noted_fingerprint = fingerprint
            self._changed.add(agent.name)

    def take_changed(self) -> list[str] | None:
        """Return the names of the agents that have changed since the last call.

        AGENT.WATCH announces them. The result is None if agents were loaded from the store, because
        nobody knows how they differ from what their former leader has announced.
        """
        names = None if self._has_loaded else sorted(self._changed)
        self._changed, self._has_loaded = set(), False
        return names

    def _tell_watchers(self, agent: Agent) -> None:
        for tag in self.watchers:
            if tag in agent.tags:
                self.watchers[tag](agent)

    def _unindex(self, agent: Agent) -> None:
        """Remove an agent from the lookups by tag, mailbox and visibility."""
        self._tell_watchers(agent)
        for _, docs in self._selections.values():
            docs.pop(agent.name, None)
        shared = self._shared.get(agent.mailbox, {})
        shared.pop(agent.name, None)
        if self._by_mailbox.get(agent.mailbox) is agent:
            del self._by_mailbox[agent.mailbox]
            if shared:
                self._by_mailbox[agent.mailbox] = next(reversed(shared.values()))
        if len(shared) == 1:
            del self._shared[agent.mailbox]
        for tag in agent.tags:
            tagged = self._by_tag.get(tag)
            if tagged is not None:
                tagged.pop(agent.name, None)
                if not tagged:
                    del self._by_tag[tag]

    def has_due(self, now_ms: int) -> bool:
        """Return whether `expire` has more to do."""
        return self._expiry.has_due(now_ms) or self._offline.has_due(now_ms)

    def expire(self, now_ms: int, limit: int) -> list[Agent]:
        """Remove and return up to `limit` expired agents.

        Also mark as many agents as unavailable whose heartbeats are missing.
        """
        due = self._expiry.pop_due(now_ms, limit)
        expired = [agent for agent in due if self._apply_ttl(agent, now_ms)]
        for agent in self._offline.pop_due(now_ms, limit):
            self._apply_silence(agent, now_ms)
        return expired

    def expire_named(self, name: str, now_ms: int) -> list[Agent]:
        """Like `expire`, for the agents with this name or mailbox."""
        named = self.by_name.get(name), self._by_mailbox.get(name)
        expired = []
        for agent in dict.fromkeys(filter(None, (*named, *self._shared.get(name, {}).values()))):
            if agent.expires_ms <= now_ms and self._apply_ttl(agent, now_ms):
                expired.append(agent)
            elif agent.offline_ms <= now_ms:
                self._apply_silence(agent, now_ms)
        return expired

    def _apply_ttl(self, agent: Agent, now_ms: int) -> bool:
        """Remove an agent whose time is over, unless `on_due` extends it. Return whether it is."""
        self.on_due(agent)
        if agent.expires_ms <= now_ms:
            self.remove(agent)
        return agent.gone

    def _apply_silence(self, agent: Agent, now_ms: int) -> None:
        self.on_due(agent)
        if agent.offline_ms <= now_ms:
            self._unavailable.add(agent.name)
            self._tell_watchers(agent)
            self._note_change(agent, now_ms)

    @property
    def available(self) -> int:
        """Number of available agents at the time of the last `expire`."""
        return len(self.by_name) - len(self._unavailable)

    def visible(self, visibility: Visibility) -> Steps[dict[str, int] | None]:
        """Return the document numbers of the agents in a visibility, by name.

        None means that the visibility hides no agent. The result is valid until the table changes.
        If many agents had to be examined, the table keeps the result up to date for the next call.
        """
        if not visibility.rules:
            return None
        if kept := self._selections.pop(visibility.rules, None):
            self._selections[visibility.rules] = kept
            return kept[1]
        candidates = yield from self._names_for(visibility)
        docs = yield from self._select(
            candidates, lambda agent: visibility.includes(agent.name, agent.mailbox)
        )
        if len(candidates) >= SELECTION_KEPT_MIN:
            self._selections[visibility.rules] = (visibility, docs)
            if len(self._selections) > SELECTIONS_MAX:
                del self._selections[next(iter(self._selections))]
        return docs

    def _names_for(self, visibility: Visibility) -> Steps[list[str]]:
        """Return the names that may be visible: all, unless a rule restricts them."""
        for rule in visibility.rules:
            if rule.is_for_mailboxes:
                continue
            prefixes = rule.may.beginnings()
            if "" in prefixes:  # Every name begins with it.
                continue
            if prefixes:
                yield from self.sort_names()
            # No step may follow, or the names would lack an agent that registers meanwhile.
            names = [name for name in rule.may.exact if name in self.by_name]
            for prefix in prefixes:
                names += self.names_with_prefix(prefix)
            return names
        return list(self.by_name)

    def _select(
        self, names: Sequence[str], passes: Callable[[Agent], bool], cost: int = 1
    ) -> Steps[dict[str, int]]:
        """Return the document numbers of the agents that pass a test, by name.

        `names` must include all agents that pass it now. The numbers are current at the return.
        """
        changes = self.changes.reader()
        docs: dict[str, int] = {}
        for chunk in chunks(names):
            agents = filter(None, map(self.by_name.get, chunk))
            docs.update({agent.name: agent.doc for agent in agents if passes(agent)})
            yield cost * len(chunk)

        def examine_again(changed: Agent, _earlier_doc: int) -> None:
            agent = self.by_name.get(changed.name)
            if agent is not None and passes(agent):
                docs[agent.name] = agent.doc
            else:
                docs.pop(changed.name, None)

        yield from changes.catch_up(examine_again)
        return docs

    def available_among(self, visible: dict[str, int] | None) -> int:
        """Return the number of available agents in a result of `visible`."""
        if visible is None:
            return self.available
        return len(visible) - len(visible.keys() & self._unavailable)

    def count_newer(self, order: int) -> Steps[int]:
        """Return the number of agents that first registered after the one with this `order`."""
        yield from self._sort_by_order()
        newest_first = reversed(self.by_name.values())
        return sum(1 for _ in takewhile(lambda agent: agent.order > order, newest_first))

    def _sort_by_order(self) -> Steps[None]:
        """Put `by_name` into the order of registration, which a load has disturbed."""
        while not self._is_in_order:
            loads = self._loads
            by_name = yield from self._copy_in_order()
            if loads == self._loads:
                self.by_name, self._is_in_order = by_name, True

    def _copy_in_order(self) -> Steps[dict[str, Agent]]:
        changes = self.changes.reader()
        agents = yield from sorted_in_steps(list(self.by_name.values()), attrgetter("order"))
        by_name: dict[str, Agent] = {}
        for chunk in chunks(agents):
            by_name.update({agent.name: agent for agent in chunk})
            yield len(chunk)

        def repeat(agent: Agent, _earlier_doc: int) -> None:
            if agent.gone or by_name.get(agent.name) is not agent:
                by_name.pop(agent.name, None)
            if not agent.gone:
                by_name[agent.name] = agent

        yield from changes.catch_up(repeat)
        return by_name

    def listing(
        self, params: DiscoverParams, now_ms: int, depth: int
    ) -> Steps[tuple[list[Agent], int]]:
        """Return the newest `depth` agents that pass the filters, and the number of all that do.

        Agents that register meanwhile are left out, as on later pages.
        """
        newest = self.newest_order
        visible = yield from self.visible(params.visibility)

        def passes(agent: Agent) -> bool:
            return agent.order <= newest and self.matches(agent, params, now_ms)

        if not (params.has_filter or self._is_small_part(visible)):
            total = self.available_among(visible)
            agents = yield from self._newest_that(passes, depth)
            return agents, max(total, len(agents))
        names = yield from self._candidates(params, visible)
        agents = yield from self._agents_that(names, passes)
        first = yield from sorted_in_steps(agents, lambda agent: -agent.order, depth)
        return first, len(agents)

    def _newest_that(self, passes: Callable[[Agent], bool], count: int) -> Steps[list[Agent]]:
        """Return the newest `count` agents that pass a test. Most agents are expected to pass."""
        copied = 2 * count
        while True:
            yield from self._sort_by_order()
            names = list(islice(reversed(self.by_name), copied))
            agents: list[Agent] = []
            for chunk in chunks(names):
                agents += filter(passes, filter(None, map(self.by_name.get, chunk)))
                yield len(chunk)
                if len(agents) >= count:
                    return agents[:count]
            if len(names) < copied:
                return agents
            copied *= 8

    def _agents_that(
        self, names: Sequence[str], passes: Callable[[Agent], bool]
    ) -> Steps[list[Agent]]:
        def passing(chunk: Sequence[str]) -> list[Agent]:
            return list(filter(passes, filter(None, map(self.by_name.get, chunk))))

        return in_steps(names, passing, _MATCH_COST)

    def _is_small_part(self, visible: dict[str, int] | None) -> bool:
        # If a larger share is visible, walking through all agents fills a page sooner.
        return visible is not None and 8 * len(visible) < len(self)

    def _candidates(
        self, params: DiscoverParams, visible: dict[str, int] | None
    ) -> Steps[list[str]]:
        """Return a small set of names that includes all agents that pass the filters."""
        if params.name:
            return [params.name]
        if visible is not None and self._is_small_part(visible):
            return list(visible)
        if params.tags:
            rarest = min((self._by_tag.get(tag, {}) for tag in params.tags), key=len)
            return list(rarest)
        if params.prefix:
            yield from self.sort_names()
            return self.names_with_prefix(params.prefix)
        return list(self.by_name)

    def matching_docs(
        self,
        params: DiscoverParams,
        now_ms: int,
        visible: dict[str, int] | None,
        *,
        with_stopped: bool = False,
        admits: Callable[[Agent], bool] = lambda _agent: True,
    ) -> Steps[list[int]]:
        """Return the document numbers of the agents that pass the filters and `admits`.

        A tag can have thousands of agents, and `matches` would take longer than the search. So if
        tags are the only restriction, they and the lookup of availability decide alone. Like
        `available`, that lookup is as of the last `expire`.
        """
        names = yield from self._candidates(params, visible)

        def is_tagged(agent: Agent) -> bool:
            is_available = agent.name not in self._unavailable
            return is_available and params.tags.issubset(agent.tags) and admits(agent)

        def passes(agent: Agent) -> bool:
            return self.matches(agent, params, now_ms, with_stopped=with_stopped) and admits(agent)

        has_only_tags = params.tags and not replace(params, tags=frozenset()).has_filter
        if has_only_tags and visible is None and not with_stopped:
            docs = yield from self._select(names, is_tagged)
        else:
            docs = yield from self._select(names, passes, _MATCH_COST)
        return list(docs.values())

    def matches(
        self, agent: Agent, params: DiscoverParams, now_ms: int, *, with_stopped: bool = False
    ) -> bool:
        """Return whether an agent passes the filters of a DISCOVER.

        Without a filter for status or state, the agent must be available.
        """
        is_hidden = params.visibility.rules and not params.visibility.includes(
            agent.name, agent.mailbox
        )
        if is_hidden or agent.gone or now_ms >= agent.expires_ms:
            return False
        if agent.is_stopped and not with_stopped:
            is_listed = STOPPED in params.statuses and not agent.has_expired
            return is_listed and self._passes_filters(agent, params, now_ms)
        if params.has_filter:
            return self._passes_filters(agent, params, now_ms)
        return agent.is_available(now_ms)

    def _passes_filters(self, agent: Agent, params: DiscoverParams, now_ms: int) -> bool:
        if params.name and agent.name != params.name:
            return False
        if not agent.name.startswith(params.prefix):
            return False
        if params.verified and not (agent.signing_keys and self.signer_of(agent.signing_keys)):
            return False
        if params.owner and params.owner != (agent.account or OPERATOR_NAME):
            return False
        if not params.tags.issubset(agent.tags):
            return False
        if params.state:
            if agent.shown_state != params.state:
                return False
        elif agent.shown_state == REVOKED:  # A client must ask for revoked agents.
            return False
        if params.statuses:
            return status_matches(params.statuses, agent.status_at(now_ms))
        return params.state == REVOKED or agent.is_available(now_ms)

    def sort_names(self) -> Steps[None]:
        """Sort the names after a load, so that `names_with_prefix` does not have to."""
        if self._names is not None:
            return
        changes = self.changes.reader()
        names = yield from sorted_in_steps(list(self.by_name), str)

        def repeat(agent: Agent, _earlier_doc: int) -> None:
            place = bisect_left(names, agent.name)
            is_listed = names[place : place + 1] == [agent.name]
            names[place : place + is_listed] = [agent.name] if agent.name in self.by_name else []

        yield from changes.catch_up(repeat)
        self._names = names

    def names_with_prefix(
        self, prefix: str, *, after: str = "", limit: int | None = None
    ) -> list[str]:
        """Return the first names that begin with `prefix` and follow `after`, sorted."""
        if self._names is None:
            self._names = sorted(self.by_name)
        first = max(bisect_left(self._names, prefix), bisect_right(self._names, after))
        end = bisect_right(self._names, prefix, key=lambda name: name[: len(prefix)])
        return self._names[first : end if limit is None else min(end, first + limit)]

    def load(self, agents: list[Agent], now_ms: int) -> None:
        """Add stored agents: all after a start, or those of a slot that has arrived."""
        self._names = None
        self._is_in_order = not self.by_name
        self._loads += 1
        self._has_loaded = self._has_loaded or bool(agents)
        for agent in sorted(agents, key=attrgetter("order")):
            self._add(agent)
            self.refresh(agent, now_ms)

    def drop_slot(self, slot: bytes) -> list[Agent]:
        """Remove and return the agents of a slot. `slot` is the beginning of their keys."""
        agents = list(self._by_slot.get(slot, {}).values())
        if agents:
            self._names = None  # sorting the names again is faster than removing them one by one
        for agent in agents:
            self.remove(agent)
            self._changed.discard(agent.name)  # it still exists, on another broker
        return agents

    def owner_of(self, address: str) -> Agent | None:
        """Return the agent for which an address is reserved.

        That is the first agent that has registered the address and may create the mailbox.
        """
        agents = list(self._shared.get(address, {}).values())
        if not agents and address in self._by_mailbox:
            agents.append(self._by_mailbox[address])
        named = self.registered(address)
        if named is not None and named.mailbox == address:
            agents.append(named)
        if not agents:
            return None
        first = min(agents, key=lambda agent: (agent.mailbox_order, agent.name))
        return None if first.mailbox_order == _NO_ORDER else first

    def find(self, name: str, *, by_mailbox: bool) -> Agent | None:
        """Return the agent with this name or else, if `by_mailbox`, with this mailbox."""
        agent = self.registered(name)
        if agent is None and by_mailbox:
            return self._by_mailbox.get(name)
        return agent
