"""The table of the agents that this broker leads: their status, their deadlines, and filters.

An agent registers a *card*, the JSON that describes it. Cards are large, and stay in the store. The
search indexes have a *document* for each, but another thread updates them, so they lag behind.
Clients must not be sent to an agent that has just left, and filtering must not read every card.

**This table decides which agents exist.** It lives on the event loop, and has one small `Agent` for
each name, with what is needed to filter and sort. A hit of an index counts only if `by_doc` has its
document number. Each changed card gets a new number, and no number is used twice. So an outdated
index does no harm: an agent is missing from all replies as soon as it leaves the table.

An entry of the table is one of these:

    available     It works, as far as the broker knows. Only these are offered by default.
    unavailable   It is still registered, but *offline* (its heartbeats are missing), or it has
                  reported that it cannot work, or a user has excluded it from routing.
    stopped       Its program has unregistered. The card stays, because it will probably restart.
    expired card  Its `ttl` has passed, or it was removed. It counts as stopped, and only routing
                  sees it, so that its requests do not go to an agent with another job.

**A query never holds the event loop for long.** A method that returns `Steps` is a generator that
yields to the loop (scans.py), so the table can change while it runs. It walks a copy of the names.
If its result must be exact, it then examines again the agents whose cards have changed meanwhile
(table_changes.py), until none is left.

This module has no store and no clock: callers pass the time, in milliseconds since 1970.
registry.py decides when a change enters the table, and its docstring defines the other terms.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from operator import attrgetter
from sys import intern
from typing import Final
from zlib import crc32

import msgspec

from broker_node.access.rules.principal import OPERATOR_NAME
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
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import AGENT_GONE_S, AGENT_RECONNECT_S, EXPIRED_CARDS_MAX

ONLINE: Final = "online"
# The status of a quiet agent without heartbeats. It may have crashed, or only read its mail once a
# day, so DISCOVER still offers it.
UNKNOWN: Final = "unknown"
OFFLINE: Final = "offline"
STOPPED: Final = "stopped"  # DISCOVER lists a stopped agent only if a client names this status
# A *selection* is a cached result of `AgentTable.visible`. Keeping one up to date costs about 1 µs
# for each REGISTER, so there are few, and only of results for which many agents were examined.
SELECTIONS_MAX: Final = internal_bound("registry.agents.selections", 32)
SELECTION_KEPT_MIN: Final = 500  # examined agents
# the low bits of `Agent.order`, which distinguish agents of the same millisecond
ORDER_BITS: Final = 20
_ORDER_INDEX_MASK: Final = (1 << ORDER_BITS) - 1
_NO_ORDER: Final = 1 << 62  # higher than every real order
_MATCH_COST: Final = 2  # of applying the filters to one agent; see scans.py

OnSize = Callable[[str, int], None]  # receives an account, and the change of its bytes


@dataclass(slots=True, eq=False)
class Agent:
    """What the broker keeps in memory of one agent.

    The object stays the same while the agent registers new revisions of its card. If the agent ends
    and its name registers again, that is a new object. So code that continues after a commit
    compares objects, and not names.
    """

    name: str
    key: bytes  # of its AGENT row; the first two bytes are its slot
    doc: int  # the number of its card's document in the search indexes; 0: none yet
    order: int  # Lists are sorted by it. It grows with the time of first registration: `order_at`.

    # Copied from its registration, which explains them (records.py).
    mailbox: str = ""
    owner_hash: bytes = b""
    account: str = ""  # the user or network that registered the agent last
    mailbox_order: int = _NO_ORDER  # _NO_ORDER: the agent has no claim to the address
    revision: int = 0
    created_ms: int = 0
    known_since_ms: int = 0  # like `created_ms`, but a restart of the agent does not change it
    tags: tuple[str, ...] = ()  # in lower case
    signing_keys: tuple[str, ...] = ()
    instance: str = ""  # the instance whose card the agent shows
    is_imported: bool = False  # Its card comes from a file or a URL, and not from a program.
    is_temporary: bool = False

    # What it has last said about itself, in a registration or a report.
    state: str = ACTIVE  # in its life cycle, such as active or revoked
    status: str = ONLINE  # whether it can work at the moment; clients see `status_at`
    unavailable_since_ms: int = 0  # when it began to report a status in UNAVAILABLE
    ttl_s: int = 0  # 0: it never expires
    heartbeat_s: int = 0  # 0: it has announced no heartbeats

    # Its signs of life, and the deadlines that follow from them.
    last_seen_ms: int = 0  # without the KEEPALIVEs of its leases, which `seen_ms` includes
    expected_since_ms: int = 0  # from when its next heartbeat is awaited: `expect_heartbeat`
    offline_ms: int = NEVER_MS  # From then on, too many heartbeats are missing.
    expires_ms: int = NEVER_MS  # Then it leaves the table.
    presence: Presence = DISCONNECTED  # of the client that registered or reported the agent
    pulse: Pulse | None = None  # the state of its heartbeats, if it sends any (liveness.py)
    roster: Roster | None = None  # its instances, if it has several (instances.py)

    # What a user has decided about its name (exclusions.py).
    exclusion: str = ""  # the kind of its `Exclusion`, if it has one
    successor: str = ""  # the agent that gets its routed work instead

    # The end of its life.
    is_unregistering: bool = False  # An UNREGISTER is accepted, but not durable yet.
    is_stopped: bool = False  # Its card stays until it expires, or its name registers again.
    has_expired: bool = False  # It is an expired card (expired_cards.py), and stopped too.
    gone: bool = False  # It has left the table: unregistered, expired, or moved to another broker.

    # Its rows. The bytes count towards the quota of its account.
    size_bytes: int = 0  # of its registrations
    report_bytes: int = 0  # of its last report
    roster_bytes: int = 0
    writes: int = 0  # calls of `AgentChange.write` that are not durable yet

    # These tell without a read of the store whether something has changed.
    checksum: int = 0  # of its card
    restricted_checksum: int = 0  # of the fields of its card that only some clients may see
    report_checksum: int = 0  # of its last report
    noted_fingerprint: int = 0  # its `fingerprint` when the table last noted a change

    def apply_registration(self, registration: Registration) -> None:
        """Copy the values of a registration, which also replaces the last report."""
        # The mailbox is usually the name. Sharing that string saves memory, as `intern` does below.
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

    def apply_report(self, report: Report) -> None:
        """Copy the values of a report."""
        self.report_checksum = crc32(report.body)
        self._apply(report, report.last_seen_ms)

    def _apply(self, record: Registration | Report, now_ms: int) -> None:
        """Copy what registrations and reports have in common. Both are a sign of life."""
        self.ttl_s = record.ttl_s
        self.heartbeat_s = record.heartbeat_s
        self.state = intern(record.state)
        was_able_to_work = self.status not in UNAVAILABLE
        if was_able_to_work:  # A repeated "down" must not restart this time.
            self.unavailable_since_ms = now_ms
        self.status = intern(record.status or ONLINE)
        self.last_seen_ms = now_ms
        self.expires_ms = now_ms + 1000 * self.ttl_s if self.ttl_s else NEVER_MS

    def note_heartbeat(self, instance_id: str, seen_ms: int) -> None:
        """Copy the time of a KEEPALIVE from a lease to the agent, and to its instance."""
        self.last_seen_ms = max(self.last_seen_ms, seen_ms)
        if self.roster is not None and (instance := self.roster.by_id.get(instance_id)) is not None:
            instance.seen_ms = max(instance.seen_ms, seen_ms)

    @property
    def has_unknown_key(self) -> bool:
        """Whether a signature of the card is from a key that the broker did not have."""
        return bool(self.signing_keys) and self.signing_keys[-1].startswith(UNKNOWN_KEY)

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

        Heartbeats are not stored, so after a failover the stored time can be hours old. The new
        leader instead shows one interval before it loaded the agent, until the agent proves to be
        offline.
        """
        pulse = self.pulse
        if pulse is None or not pulse.is_running or now_ms >= self.offline_ms:
            return self.seen_ms
        return max(self.seen_ms, pulse.loaded_ms - (1000 * self.heartbeat_s or GAP_MS_MIN))

    def leased_ms(self, instance_id: str) -> int:
        """Return when its lease last showed that an instance is alive; 0 if it has no lease.

        While KEEPALIVEs arrive, this is HELD_MS, a time in the far future. The agent's own
        deadlines then never come, so a KEEPALIVE need not move those of each agent in its lease.
        """
        lease = self.pulse.leases.get(instance_id) if self.pulse is not None else None
        return 0 if lease is None else lease.alive_ms

    @property
    def resumed_ms(self) -> int:
        """The earliest time from which its deadlines count; 0 if there is none.

        While the broker was paused, or the slot had no leader, nobody could hear the agent. This is
        the end of that time.
        """
        return 0 if self.pulse is None else self.pulse.resumed_ms

    @property
    def disconnected_ms(self) -> int:
        """When the connection of its last instance has closed; 0 if one may be connected."""
        if self.pulse is None:
            return 0
        running = [each.id for each in self.roster.registered] if self.roster else [self.instance]
        leases = [self.pulse.leases.get(each) for each in running]
        closed_ms = [0 if lease is None else lease.closed_ms for lease in leases]
        are_all_closed = all(closed_ms)
        return max(closed_ms, default=0) if are_all_closed else 0

    def expect_heartbeat(self, default_s: int, since_ms: int) -> None:
        """Set the two deadlines that the agent meets if it gives no further sign of life.

            offline_ms   HEARTBEATS_MISSED_MAX heartbeat intervals after `since_ms`
            expires_ms   its `ttl` after `last_seen_ms`

        `since_ms` is normally the time of the last report too. After a restart or a failover it is
        later, because the agent had no broker to report to. `default_s` is the broker's interval
        for agents that announce none. Without any interval or `ttl`, that deadline never comes.
        """
        # Neither deadline counts the time in which the broker could not hear the agent, or in which
        # KEEPALIVEs have renewed it. While these still arrive, `leased_ms` is in the far future.
        resumed_ms = self.resumed_ms
        earliest_start_ms = max(resumed_ms, self.leased_ms(self.instance))
        self.expected_since_ms = max(since_ms, resumed_ms)

        interval_ms = 1000 * (self.heartbeat_s or default_s)
        if not interval_ms and self.pulse is not None:
            interval_ms = self.pulse.learned_interval_ms  # Regular reports count as heartbeats.
        if interval_ms:
            self.offline_ms = max(since_ms, earliest_start_ms) + HEARTBEATS_MISSED_MAX * interval_ms
        else:
            self.offline_ms = NEVER_MS

        if self.ttl_s:
            self.expires_ms = max(self.last_seen_ms, earliest_start_ms) + 1000 * self.ttl_s
        else:
            self.expires_ms = NEVER_MS

    def expect_instances(self, since_ms: int) -> None:
        """Let the deadlines of instances that were just loaded count from `since_ms`.

        The store has no times of their heartbeats, so each gets a whole new period.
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
        """Make a disconnected agent offline soon, unless it connects again.

        A closed connection shows a crash long before rare heartbeats are missed.
        """
        if disconnected_ms := self.disconnected_ms:
            self.offline_ms = min(self.offline_ms, disconnected_ms + 1000 * AGENT_RECONNECT_S)

    @property
    def shown_expires_ms(self) -> int:
        """The time at which the agent expires without a further sign of life."""
        if self.expires_ms < HELD_MS or self.pulse is None:
            return self.expires_ms
        # KEEPALIVEs renew the agent, so `expires_ms` is no real time: see `leased_ms`.
        resumed_ms = [lease.resumed_ms for lease in self.pulse.leases.values()]
        return max([self.seen_ms, *resumed_ms]) + 1000 * self.ttl_s

    @property
    def upkeep_ms(self) -> int:
        """When the registry must next update the stored rows of its instances or its pulse."""
        due_ms = NEVER_MS if self.pulse is None else self.pulse.due_ms
        return due_ms if self.roster is None else min(due_ms, self.roster.due_ms)

    @property
    def shown_state(self) -> str:
        """The state that clients see. An agent cannot undo a revocation with a report."""
        return REVOKED if self.exclusion == REVOKED else self.state

    def status_at(self, now_ms: int) -> str:
        """Return the status that clients see: the reported one, unless the broker knows better."""
        if self.is_stopped:
            return STOPPED
        if now_ms >= self.offline_ms:
            return OFFLINE
        if self.exclusion:
            return "unavailable"
        is_present = self.presence.is_connected and not self.presence.is_silent
        is_monitored = self.offline_ms != NEVER_MS  # Its death would show as missing heartbeats.
        was_seen_recently = now_ms < max(self.last_seen_ms, self.resumed_ms) + SILENT_MS
        seems_alive = is_monitored or is_present or was_seen_recently
        return self.status if seems_alive or self.status in UNAVAILABLE else UNKNOWN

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
        # The absence began with its report that it cannot work, or when it became offline.
        reported_ms = self.unavailable_since_ms if self.status in UNAVAILABLE else now_ms
        return now_ms - min(reported_ms, self.offline_ms, now_ms)

    def is_gone_for_routing(self, now_ms: int) -> bool:
        """Return whether the agent has been absent for longer than a restart takes."""
        return (self.absent_ms(now_ms) or 0) >= 1000 * AGENT_GONE_S

    def left_ms(self, now_ms: int) -> int:
        """Return when the agent stopped working, as far as is known; 0 if it still works."""
        if self.status in UNAVAILABLE:
            return self.unavailable_since_ms
        return max(self.seen_ms, self.disconnected_ms) if now_ms >= self.offline_ms else 0

    @property
    def is_retired(self) -> bool:
        """Whether routing skips it, even for a caller that would wait for an offline agent."""
        return self.has_expired or bool(self.exclusion)

    def fingerprint(self, now_ms: int) -> int:
        """Return a number that changes when AGENT.WATCH must announce the agent.

        It leaves out the times, or each heartbeat would wake all watchers.
        """
        card = self.checksum, self.restricted_checksum, self.mailbox, self.signing_keys
        is_offline = self.is_stopped, now_ms >= self.offline_ms
        report = self.report_checksum, self.status, self.state, self.exclusion, self.successor
        return hash((card, is_offline, report, self.instance_count))


def _is_import(registration: Registration) -> bool:
    """Return whether a body has one of the fields that `mq9 agent import` adds."""
    # Most bodies lack them, and searching the bytes is much faster than decoding them.
    if b'"source_' not in registration.body:
        return False
    return not {"source_hash", "source_url"}.isdisjoint(msgspec.json.decode(registration.body))


def order_at(created_ms: int, index: int = 0) -> int:
    """Return the `order` of an agent that first registered at this time.

    It is based on the time, and not on a counter, so that the lists of several brokers can be
    merged. `index` distinguishes agents of the same millisecond.
    """
    return (created_ms << ORDER_BITS) | (index & _ORDER_INDEX_MASK)


class AgentTable:
    """All agents by name, document number, tag, mailbox, slot and order of registration.

    `_add` and `remove` keep these lookups consistent. Whoever changes an agent's status or
    deadlines must call `refresh` afterwards.
    """

    def __init__(
        self, agents_max: int, on_size: OnSize, signer_of: Callable[[tuple[str, ...]], str]
    ) -> None:
        # How many entries each account has. Stopped agents and expired cards have limits of their
        # own, so that they never keep a running agent from registering.
        self.shares = Shares(agents_max)  # of the registered agents
        self.stopped = Shares(agents_max)
        self.expired = Shares(min(agents_max, EXPIRED_CARDS_MAX))
        self._expired_cards: dict[str, Agent] = {}  # by name, in the order of their arrival
        self.on_size = on_size
        self.signer_of = signer_of  # Returns the trusted signer that has one of the keys.

        # A callback for each watched tag. It gets each agent with the tag that may have changed,
        # lost the tag, or gone. The table may be half updated then, so it must not use the table.
        self.watchers: dict[str, Callable[[Agent], None]] = {}
        self.on_removed: Callable[[Agent], None] = ignore_result
        # Called before a deadline takes effect. It may move the deadline.
        self.on_due: Callable[[Agent], None] = ignore_result
        self.changes: TableChanges[Agent] = TableChanges()  # for queries that are in progress
        self._changed: set[str] = set()  # names, for AGENT.WATCH: see `take_changed`
        self._has_loaded = False  # since the last `take_changed`

        self.by_name: dict[str, Agent] = {}
        self.by_doc: dict[int, Agent] = {}
        self.newest_order = 0  # no agent has a higher `order`
        self._is_in_order = True  # `by_name` is sorted by `order`, as it is until a `load`.
        self._loads = 0  # Counts the calls of `load`, so that a sort notices one.
        self._by_slot: dict[bytes, dict[str, Agent]] = {}
        self._by_tag: dict[str, dict[str, Agent]] = {}
        # Only agents whose mailbox differs from their name. If several share one, the newest.
        self._by_mailbox: dict[str, Agent] = {}
        # For each mailbox that several of these agents share: all of them, the newest last.
        self._shared: dict[str, dict[str, Agent]] = {}
        # All names, sorted. After a slot has come or gone, None until a search by prefix needs
        # them.
        self._names: list[str] | None = []
        self._unavailable: set[str] = set()  # names of existing agents that are not available
        # The results of `visible` that the table keeps up to date, the least recently used first.
        self._selections: dict[tuple[Rule, ...], tuple[Visibility, dict[str, int]]] = {}

        self._expiry: Deadlines[Agent] = Deadlines(attrgetter("expires_ms"))
        self._offline: Deadlines[Agent] = Deadlines(attrgetter("offline_ms"))
        self.upkeep: Deadlines[Agent] = Deadlines(attrgetter("upkeep_ms"))

    def __len__(self) -> int:
        return len(self.by_name)

    # --- Single agents ----------------------------------------------------------------------------

    def unexpired(self, name: str) -> Agent | None:
        """Return the agent with this name, also a stopped one, unless it has expired."""
        agent = self.by_name.get(name)
        return None if agent is None or agent.has_expired else agent

    def registered(self, name: str) -> Agent | None:
        """Return the agent with this name, unless it is stopped."""
        agent = self.by_name.get(name)
        return None if agent is None or agent.is_stopped else agent

    def find(self, name: str, *, by_mailbox: bool) -> Agent | None:
        """Return the agent with this name or else, if `by_mailbox`, with this mailbox."""
        agent = self.registered(name)
        if agent is None and by_mailbox:
            return self._by_mailbox.get(name)
        return agent

    def owner_of(self, address: str) -> Agent | None:
        """Return the agent for which an address is reserved, if its mailbox does not exist yet.

        Several agents can name one address. The first one that was allowed to create the mailbox
        wins, so that a later one cannot take it over.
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

    def oldest_expired(self, account: str) -> Agent | None:
        """Return the account's expired card that has been in this table for the longest time."""
        if not self.expired.of(account):
            return None
        return next(card for card in self._expired_cards.values() if card.account == account)

    # --- Changes ----------------------------------------------------------------------------------

    def put(self, agent: Agent, doc: int, registration: Registration) -> int | None:
        """Add an agent with this registration and document, or update it.

        Returns the number of the document that the name had before, which the caller removes from
        the indexes.
        """
        previous = self.by_name.get(agent.name)
        is_update = previous is agent
        if previous is not None and not is_update:
            # That agent is stopped, or its UNREGISTER was accepted and then not stored.
            self.remove(previous)
        replaced = previous.doc if previous is not None else None
        self.by_doc.pop(agent.doc, None)
        self._unindex(agent)
        if is_update:
            self._count(agent, -1)
        agent.doc = doc
        agent.apply_registration(registration)
        if not is_update and self._names is not None:
            insort(self._names, agent.name)
        self._add(agent, earlier_doc=(replaced or 0) if is_update else 0)
        return replaced

    def stop(self, agent: Agent, now_ms: int) -> None:
        """Mark an agent as stopped, because its last instance has ended. Its card stays."""
        self._count(agent, -1)
        self._unindex(agent)
        agent.is_stopped = True
        self._add(agent)
        self.refresh(agent, now_ms)

    def add_expired(self, card: Agent, now_ms: int) -> None:
        """Add the card that an expired agent leaves.

        Its `order` must be the newest, because it goes to the end of `by_name`.
        """
        if self._names is not None:
            insort(self._names, card.name)
        self._add(card)
        self.refresh(card, now_ms)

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
            self._names = None  # Sorting the names again is faster than removing them one by one.
        for agent in agents:
            self.remove(agent)
            self._changed.discard(agent.name)  # It still exists, on another broker.
        return agents

    def remove(self, agent: Agent) -> None:
        """Mark an agent as gone, and take it out of all lookups.

        If it has never entered the table, or another object has its name, only the mark is set.
        """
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

    def refresh(self, agent: Agent, now_ms: int) -> None:
        """Requeue the deadlines of a changed agent, update its availability, and tell watchers."""
        self._expiry.update(agent)
        self._offline.update(agent)
        self.upkeep.update(agent)
        self._tell_watchers(agent)
        self._note_change(agent, now_ms)
        if agent.is_available(now_ms):
            self._unavailable.discard(agent.name)
        else:
            self._unavailable.add(agent.name)

    def resize(self, agent: Agent, size_bytes: int, report_bytes: int) -> None:
        """Set the disk space of an agent, and charge the difference to its account."""
        if self.unexpired(agent.name) is agent:
            self.on_size(
                agent.account, size_bytes + report_bytes - agent.size_bytes - agent.report_bytes
            )
        agent.size_bytes, agent.report_bytes = size_bytes, report_bytes

    def set_roster(self, agent: Agent, roster: Roster | None) -> None:
        """Set the instances of an agent, and charge the change of their size to its account."""
        size_bytes = roster.size_bytes if roster is not None else 0
        if self.by_name.get(agent.name) is agent and size_bytes != agent.roster_bytes:
            self.on_size(agent.account, size_bytes - agent.roster_bytes)
        agent.roster, agent.roster_bytes = roster, size_bytes
        self.upkeep.update(agent)

    def _add(self, agent: Agent, earlier_doc: int = 0) -> None:
        """Enter an agent into all lookups. `earlier_doc` is its document before an update."""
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

    def _unindex(self, agent: Agent) -> None:
        """Remove an agent from the lookups by tag, mailbox and visibility."""
        self._tell_watchers(agent)
        for _, docs in self._selections.values():
            docs.pop(agent.name, None)
        # If others share its mailbox, the newest of them takes its place in `_by_mailbox`.
        shared = self._shared.get(agent.mailbox, {})
        shared.pop(agent.name, None)
        if self._by_mailbox.get(agent.mailbox) is agent:
            del self._by_mailbox[agent.mailbox]
            if shared:
                self._by_mailbox[agent.mailbox] = next(reversed(shared.values()))
        if len(shared) == 1:  # The mailbox is no longer shared.
            del self._shared[agent.mailbox]
        for tag in agent.tags:
            tagged = self._by_tag.get(tag)
            if tagged is not None:
                tagged.pop(agent.name, None)
                if not tagged:
                    del self._by_tag[tag]

    def _count(self, agent: Agent, sign: int) -> None:
        """Add the agent to the usage of its account (`sign` 1), or subtract it (-1)."""
        if agent.has_expired:  # Its bytes do not count, so that an expiry frees a quota.
            self.expired.add(agent.account, sign)
            return
        (self.stopped if agent.is_stopped else self.shares).add(agent.account, sign)
        self.on_size(
            agent.account, sign * (agent.size_bytes + agent.report_bytes + agent.roster_bytes)
        )

    # --- Watchers ---------------------------------------------------------------------------------

    def take_changed(self) -> list[str] | None:
        """Return the names of the agents that have changed since the last call, for AGENT.WATCH.

        None means that any agent may have changed. That is so after a load, because nobody knows
        how the stored agents differ from what their former leader has announced.
        """
        names = None if self._has_loaded else sorted(self._changed)
        self._changed, self._has_loaded = set(), False
        return names

    def _note_change(self, agent: Agent, now_ms: int) -> None:
        fingerprint = agent.fingerprint(now_ms)
        if fingerprint != agent.noted_fingerprint:
            agent.noted_fingerprint = fingerprint
            self._changed.add(agent.name)

    def _tell_watchers(self, agent: Agent) -> None:
        for tag in self.watchers:
            if tag in agent.tags:
                self.watchers[tag](agent)

    # --- Deadlines --------------------------------------------------------------------------------

    def has_due(self, now_ms: int) -> bool:
        """Return whether `expire` has more to do."""
        return self._expiry.has_due(now_ms) or self._offline.has_due(now_ms)

    def expire(self, now_ms: int, limit: int) -> list[Agent]:
        """Remove and return up to `limit` agents whose `ttl` has passed.

        Also mark up to `limit` agents as unavailable whose heartbeats are missing. Thousands can be
        due together, so the caller repeats this while `has_due`.
        """
        due = self._expiry.pop_due(now_ms, limit)
        expired = [agent for agent in due if self._apply_ttl(agent, now_ms)]
        for agent in self._offline.pop_due(now_ms, limit):
            self._apply_silence(agent, now_ms)
        return expired

    def expire_named(self, name: str, now_ms: int) -> list[Agent]:
        """Like `expire`, but only for the agents with this name or mailbox.

        A command thus sees the true state of its agent, even while other deadlines are queued.
        """
        named = self.by_name.get(name), self._by_mailbox.get(name)
        expired = []
        for agent in dict.fromkeys(filter(None, (*named, *self._shared.get(name, {}).values()))):
            if agent.expires_ms <= now_ms and self._apply_ttl(agent, now_ms):
                expired.append(agent)
            elif agent.offline_ms <= now_ms:
                self._apply_silence(agent, now_ms)
        return expired

    def _apply_ttl(self, agent: Agent, now_ms: int) -> bool:
        """Remove an agent at its deadline, unless `on_due` moves it. Return whether it is gone."""
        self.on_due(agent)
        if agent.expires_ms <= now_ms:
            self.remove(agent)
        return agent.gone

    def _apply_silence(self, agent: Agent, now_ms: int) -> None:
        """Mark a silent agent as unavailable, unless `on_due` gives it more time."""
        self.on_due(agent)
        if agent.offline_ms <= now_ms:
            self._unavailable.add(agent.name)
            self._tell_watchers(agent)
            self._note_change(agent, now_ms)

    # --- The agents that a client may find --------------------------------------------------------

    def visible(self, visibility: Visibility) -> Steps[dict[str, int] | None]:
        """Return the agents that a client's grants let it find, as document numbers by name.

        None means all agents. The result is valid until the table changes. If many agents had to be
        examined, the table keeps it up to date for the next client with the same rules.
        """
        if not visibility.rules:
            return None
        if kept := self._selections.pop(visibility.rules, None):
            self._selections[visibility.rules] = kept  # It is the most recently used one.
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
        """Return a superset of the visible names, so that fewer agents need to be examined.

        An agent must pass every rule, so the first rule that lists names or prefixes is enough.
        """
        for rule in visibility.rules:
            if rule.is_for_mailboxes:
                continue
            prefixes = rule.may.beginnings()
            if "" in prefixes:  # Every name begins with it.
                continue
            if prefixes:
                yield from self.sort_names()
            # No yield may follow, or the names would lack an agent that registers meanwhile.
            names = [name for name in rule.may.exact if name in self.by_name]
            for prefix in prefixes:
                names += self.names_with_prefix(prefix)
            return names
        return list(self.by_name)

    def _select(
        self, names: Sequence[str], passes: Callable[[Agent], bool], cost: int = 1
    ) -> Steps[dict[str, int]]:
        """Return the document numbers of the agents that pass a test, by name.

        `names` must include all agents that pass it now. Agents whose cards change during the walk
        are examined again, so the numbers are current at the return.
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

    @property
    def available(self) -> int:
        """Number of available agents at the time of the last `expire`."""
        return len(self.by_name) - len(self._unavailable)

    def available_among(self, visible: dict[str, int] | None) -> int:
        """Return the number of available agents in a result of `visible`."""
        if visible is None:
            return self.available
        return len(visible) - len(visible.keys() & self._unavailable)

    # --- The filters of DISCOVER ------------------------------------------------------------------

    def listing(
        self, params: DiscoverParams, now_ms: int, depth: int
    ) -> Steps[tuple[list[Agent], int]]:
        """Answer a DISCOVER without a query: the newest `depth` matches, and the number of all.

        Agents that register meanwhile are left out, as on later pages.
        """
        newest = self.newest_order
        visible = yield from self.visible(params.visibility)

        def passes(agent: Agent) -> bool:
            return agent.order <= newest and self.matches(agent, params, now_ms)

        most_agents_pass = not (params.has_filter or self._is_small_part(visible))
        if most_agents_pass:
            total = self.available_among(visible)
            agents = yield from self._newest_that(passes, depth)
            return agents, max(total, len(agents))
        names = yield from self._candidates(params, visible)
        agents = yield from self._agents_that(names, passes)
        first = yield from sorted_in_steps(agents, lambda agent: -agent.order, depth)
        return first, len(agents)

    def _newest_that(self, passes: Callable[[Agent], bool], count: int) -> Steps[list[Agent]]:
        """Return the newest `count` agents that pass a test which most agents pass.

        Copying all names for one page would be wasteful. So it copies only the newest, and starts
        again with more if too few pass.
        """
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
            has_seen_all = len(names) < copied
            if has_seen_all:
                return agents
            copied *= 8

    def _agents_that(
        self, names: Sequence[str], passes: Callable[[Agent], bool]
    ) -> Steps[list[Agent]]:
        def passing(chunk: Sequence[str]) -> list[Agent]:
            return list(filter(passes, filter(None, map(self.by_name.get, chunk))))

        return in_steps(names, passing, _MATCH_COST)

    def matching_docs(
        self,
        params: DiscoverParams,
        now_ms: int,
        visible: dict[str, int] | None,
        *,
        with_stopped: bool = False,
        admits: Callable[[Agent], bool] = lambda _agent: True,
    ) -> Steps[list[int]]:
        """Return the documents among which a search may rank: those that pass the filters.

        `admits` is a further test of the caller. A tag can have thousands of agents, and `matches`
        would take longer than the search. So if tags are the only filter, availability comes from a
        set instead, which is as of the last `expire`.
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

    def _is_small_part(self, visible: dict[str, int] | None) -> bool:
        """Return whether so few agents are visible that walking only these is the faster way."""
        return visible is not None and 8 * len(visible) < len(self)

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
        if params.verified and not self._has_trusted_signer(agent):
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

    def _has_trusted_signer(self, agent: Agent) -> bool:
        return bool(agent.signing_keys and self.signer_of(agent.signing_keys))

    # --- Sorted views -----------------------------------------------------------------------------

    def count_newer(self, order: int) -> Steps[int]:
        """Return how many agents first registered after the one with this `order`.

        A later page of a search leaves these agents out, so it needs that many more hits. The count
        does not yield: it costs one comparison for each agent that came after the first page.
        """
        yield from self._sort_by_order()
        newest_first = reversed(self.by_name.values())
        return sum(1 for _ in takewhile(lambda agent: agent.order > order, newest_first))

    def _sort_by_order(self) -> Steps[None]:
        """Sort `by_name` by `order` again, after a load has appended older agents.

        Another load during the sort makes it start again.
        """
        while not self._is_in_order:
            loads = self._loads
            by_name = yield from self._copy_in_order()
            if loads == self._loads:
                self.by_name, self._is_in_order = by_name, True

    def _copy_in_order(self) -> Steps[dict[str, Agent]]:
        """Return a sorted copy of `by_name`, with the changes that happen while it is made."""
        changes = self.changes.reader()
        agents = yield from sorted_in_steps(list(self.by_name.values()), attrgetter("order"))
        by_name: dict[str, Agent] = {}
        for chunk in chunks(agents):
            by_name.update({agent.name: agent for agent in chunk})
            yield len(chunk)

        def apply_change(agent: Agent, _earlier_doc: int) -> None:
            if agent.gone or by_name.get(agent.name) is not agent:
                by_name.pop(agent.name, None)
            if not agent.gone:
                by_name[agent.name] = agent

        yield from changes.catch_up(apply_change)
        return by_name

    def sort_names(self) -> Steps[None]:
        """Sort the names in steps after a load, or `names_with_prefix` would block to do it."""
        if self._names is not None:
            return
        changes = self.changes.reader()
        names = yield from sorted_in_steps(list(self.by_name), str)

        def apply_change(agent: Agent, _earlier_doc: int) -> None:
            index = bisect_left(names, agent.name)
            is_listed = names[index : index + 1] == [agent.name]
            exists = agent.name in self.by_name
            if exists and not is_listed:
                names.insert(index, agent.name)
            elif is_listed and not exists:
                del names[index]

        yield from changes.catch_up(apply_change)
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
