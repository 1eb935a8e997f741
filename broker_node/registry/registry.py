"""Runs the commands that change agents (REGISTER, REPORT, UNREGISTER), and expires silent agents.

An agent is in three places: its rows are in the store, its text is in the search indexes, which
another thread updates, and its status is in the table of agents (agents.py). They change at
different moments. A client must still find an agent as soon as its REGISTER is answered, and must
never find one that a crash could take back.

**A registration becomes *active* when it is both durable and searchable.** The registry adds it to
the group commit, and at the same time gives it to the indexing thread. When both have finished, it
enters the table, and the client gets its reply. Searches return only what the table has. So after
the reply every DISCOVER finds the agent, also by meaning if the model is ready, and before it none
does. If an UNREGISTER follows before that reply, the registration succeeds without becoming active.
A removal only has to be durable, because the table hides what the indexes still have.

    register -> _store_and_index -> _on_stored, on_indexed -> _activate_if_ready -> _activate

**Commands build on accepted changes, and searches see only active ones.** A client can send a
REPORT right behind its REGISTER, without waiting for the reply. So `_staged` has the newest change
of each name that is accepted but not active, and commands look there before they look in the table.
The commit and the indexing thread both keep the order, so registrations become active in order.

    `_staged[name]`   the table has       the state of the name
    absent            nothing             unknown; `_expired` has it while its rows remain
    absent            an agent            active, or stopped (agents.py lists the kinds)
    a `_Pending`      an agent, or none   a REGISTER waits for its commit or its indexing
    None              an agent, or none   an UNREGISTER waits for its commit

An `Agent` that has left the table is `gone`. Callbacks can still hold it, so they check this mark.

**Only the leader of a slot has its agents.** In a cluster, an agent belongs to the slot of its
name, and is written through the commit of that slot. If the slot leaves, waiting registrations fail
with UNAVAILABLE, and their clients retry at the next leader. shard.py answers other brokers.

The terms of this package, and where each is explained:

    card         the JSON that describes an agent; a *registration* is its row       records.py
    report       the latest status that an agent has sent; each is a heartbeat too   records.py
    document     the entry of one card in the search indexes                         background.py
    owner token  the secret part of an address; whoever has it may change the agent  requests.py
    instance     one of the processes that run an agent; a *roster* lists them,      instances.py
                 and the agent shows the card of the *primary* one
    settle       to update card and rows after instances have come or gone           instances.py
    pulse        the heartbeat state of an agent                                     liveness.py
    lease        the instances of one client, which one KEEPALIVE renews together    liveness.py
    hold         reserves the name of an ended agent for its owner                   held_names.py
    exclusion    a user's decision to take a name out of routing                     exclusions.py
    stopped agent, expired card    what routing keeps of an agent that has ended     agents.py
"""

import logging
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.change_log import Change, ChangeLog
from broker_node.base.holdings import holds
from broker_node.base.scans import Fail
from broker_node.registry.agents import OFFLINE, Agent, AgentTable, order_at
from broker_node.registry.background import MakeEmbedder, RegistryThreads
from broker_node.registry.clients import (
    NOBODY,
    AgentSpace,
    MailboxOwner,
    OnMailboxOwner,
    Registrant,
)
from broker_node.registry.commits import Commit, CommitOf, log_failure
from broker_node.registry.discovery import Discovery, OnReply
from broker_node.registry.exclusions import Exclusions
from broker_node.registry.expired_cards import card_left_by, last_report
from broker_node.registry.fit.query import FitQuery, OnFit
from broker_node.registry.fit.search import fit_here
from broker_node.registry.flatten import SKILL_TEXTS_MAX, has_excess_skill_texts
from broker_node.registry.held_names import HeldNames, is_owner, name_order, refusal
from broker_node.registry.instances import AgentChange, Instances
from broker_node.registry.jobs import IndexJob, LoadJob, RemoveJob
from broker_node.registry.liveness import Liveness, Rights
from broker_node.registry.parked_documents import ParkedDocuments
from broker_node.registry.pauses import Pauses
from broker_node.registry.pulses import Pulse, Renewal
from broker_node.registry.records import (
    ACTIVE,
    Exclusion,
    Hold,
    Registration,
    Report,
    pack,
    pulse_key,
    report_key,
)
from broker_node.registry.requests import AgentBody, parse_agent, parse_discover
from broker_node.registry.roster import Instance, label_in, stored_label
from broker_node.registry.rows import (
    AddressClaim,
    Loaded,
    OnCorruption,
    is_heartbeat,
    is_repeated,
    is_same_card,
    load,
    make_registration,
    read_registration,
    read_report,
    restore_registration,
    size_of,
    stage_expired_card,
    stage_registration,
    stage_removal,
)
from broker_node.registry.scans import Steps, chunks, finish
from broker_node.registry.slot_moves import SlotMoves
from broker_node.registry.unknown_keys import Proofs, UnknownKeys
from broker_node.registry.visibility import PUBLIC, Visibility
from broker_node.storage.commit import when_all_settled
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import agent_key, slot_of
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config import limits
from mq9.common.config.bounds import internal_bound
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.schema_fields import INPUT_SCHEMA, SCHEMA_ONLY

if TYPE_CHECKING:
    from broker_node.registry.vector_records import VectorRecord

log = logging.getLogger("mq9.registry")

# Registrations that wait for their reply. The broker rejects further ones, and clients may retry.
PENDING_MAX: Final = 10_000
PENDING_BYTES_MAX: Final = 64 * 1024 * 1024  # the same for the size of their bodies

OnRegistered = Callable[[Mq9Error | None, str], None]  # with the address of the agent

_U16: Final = struct.Struct(">H")
# A REPORT up to this size needs no free space, so that a full disk makes no running agent offline.
_HEARTBEAT_BYTES: Final = 1024
# Deadlines of each kind that take effect in one step. Thousands can be due at the same time.
_DUE_PER_STEP: Final = internal_bound("registry.due_per_step", 16)
# The costs of background work, in about a microsecond each (scans.py).
_DEADLINES_COST: Final = 100  # of one step
_EXPIRY_COST: Final = 50  # this and the next two: of one agent
_SETTLING_COST: Final = 50
_DELETION_COST: Final = 20
_encode: Final = msgspec.json.Encoder().encode


@dataclass(slots=True, eq=False)
class _Pending:
    """A REGISTER without a reply. It becomes active when it is stored and indexed."""

    agent: Agent
    doc: int
    registration: Registration
    done: OnRegistered
    is_stored: bool = False
    is_indexed: bool = False
    # Another broker leads the slot now, and the client has received an error.
    is_cancelled: bool = False
    report: Report | None = None  # A REPORT that has arrived meanwhile. It becomes active too.
    vectors: VectorRecord | None = None  # the embeddings of the card, to be stored


class RegistryHost(NamedTuple):
    """What the registry asks its broker. The defaults are for a registry without one."""

    # Counts the bytes of agents towards the disk space of their accounts.
    space: AgentSpace | None = None
    # Returns the trusted signer that has one of the keys, or an empty string.
    signer_of: Callable[[Proofs], str] = lambda _keys: ""
    # Verifies the signatures of a registration again, with the keys that the broker has now.
    verify: Callable[[Registration], Proofs] = lambda registration: registration.signing_keys
    # With users, an agent without an owner token belongs to the user that registered it.
    has_users: Callable[[], bool] = lambda: False
    make_embedder: MakeEmbedder | None = None  # replaces the embedding model of the settings
    rights: Rights = Rights()


NO_HOST: Final = RegistryHost()


@holds(for_requests="_staged _staged_reports _in_progress _pending _pending_bytes")
class Registry:
    """All agents of this broker.

    Every method runs on the thread of the event loop. A command either raises, or calls `done`
    there exactly once.
    """

    def __init__(
        self,
        store: Store,
        commit: Commit,
        clock: Clock,
        settings: Settings,
        call_soon_threadsafe: Callable[[Callable[[], None]], object],
        host: RegistryHost = NO_HOST,
    ) -> None:
        on_size = ignore_result if host.space is None else host.space.add_bytes
        self.table = AgentTable(settings.max_agents, on_size, host.signer_of)
        self.held = HeldNames(settings.max_agents, host.has_users)
        self.exclusions = Exclusions(settings.max_agents)
        self.changes = ChangeLog()  # of the agents of all brokers
        self.pauses = Pauses(clock.wall_ms())
        self.instances = Instances(
            self.table,
            store,
            pauses=self.pauses,
            default_heartbeat_s=settings.agent_heartbeat_s,
            current=self._newest_registration,
        )
        self.liveness = Liveness(
            self.table,
            clock,
            host.rights,
            pauses=self.pauses,
            refresh=self._refresh,
            call_soon=call_soon_threadsafe,
        )
        self.table.on_removed = self.liveness.forget
        self.table.on_due = self._discount_pause
        self._space = host.space
        self.background = RegistryThreads(
            store, settings, clock, call_soon_threadsafe, self._store_vectors, host.make_embedder
        )
        self.scans = self.background.scans
        self.discovery = Discovery(self.table, store, clock, self.background, self.scans)
        # In a cluster: the loaded slots, each with the number of its load. A search compares the
        # numbers at its start and its end, and so notices a slot that has left and returned.
        self.slots: dict[int, int] = {}
        self._store = store
        self._commit_of: CommitOf = lambda _: commit
        self._slot_count = limits.SLOTS
        self._clock = clock
        self._settings = settings
        self._docs = count(1)  # the numbers of documents; none is used twice
        self._load_ids = count(1)
        self._last_order = 0  # the highest `Agent.order` so far
        # The newest accepted change of each name, until it is active. None is an UNREGISTER.
        self._staged: dict[str, _Pending | None] = {}
        # The newest report of each agent, until it is durable.
        self._staged_reports: dict[Agent, Report] = {}
        self._is_closed = False
        self._in_progress: set[_Pending] = set()  # also those that a newer change has followed
        self._pending = Shares(PENDING_MAX)  # their number, by account
        self._pending_bytes = Shares(PENDING_BYTES_MAX)
        self._expired: dict[str, Agent] = {}  # by name: expired agents that still have rows
        self._call_soon = call_soon_threadsafe
        self._is_expiring = False  # A scan is working off the deadlines that are due.
        self._is_ticking = False  # `_upkeep` is running.
        self._moves = SlotMoves(self._drop_slot, call_soon_threadsafe)
        self.after_moves, self.is_moving = self._moves.then, self._moves.is_moving
        self._parked = ParkedDocuments()
        # Slots with corrupt rows. They are not loaded, because another broker has an intact copy.
        self._corrupt: set[int] = set()
        self.unknown_keys = UnknownKeys(self.table, store, clock, self._open_commit, host.verify)

    # --- Start and stop ---------------------------------------------------------------------------

    def start(self) -> None:
        """Load all stored agents.

        They are listed immediately; the indexing thread then makes them searchable.
        """
        self._load(load(self._store))
        finish(self._expire_all())

    def join_cluster(self, commit_of: CommitOf, slot_count: int) -> None:
        """Start as a member of a cluster. The registry is empty until `load_shard`."""
        self._commit_of = commit_of
        self._slot_count = slot_count

    def close(self) -> None:
        """End the threads. Call this before the group commit is closed.

        Clients still get the replies to the changes that are stored.
        """
        self._is_closed = self.unknown_keys.is_closed = True
        self._moves.close()
        self.background.close()

    # --- REGISTER ---------------------------------------------------------------------------------

    def register(self, payload: bytes, done: OnRegistered, client: Registrant = NOBODY) -> str:
        """Add or replace an agent, and return its address.

        It raises if the request is invalid, forbidden or over a limit. Otherwise `done` is called
        when the card is active, or with the error of the commit.
        """
        body = parse_agent(payload, names=client.names)
        if has_excess_skill_texts(body.fields):
            log.warning(
                "searches use only about %d skills and examples of the agent %r: "
                "register them as several agents with the same mailbox",
                SKILL_TEXTS_MAX,
                body.name,
            )
        self._prepare_slot(body.name)
        commit = self._commit_for(self._key(body.name))
        now_ms = self.expire(body.name)
        self._check_limits(body.name, client.account, len(payload))
        current = self._newest_registration(body.name)
        if current is not None:
            self._check_owner(body, current, client)
            self._check_same_user(body, current, client)
        if (obstacle := self.obstacle(body, client)) is not None:
            raise refusal(obstacle)
        if not client.may_overdraw:
            self._check_space(client.account)

        # A name that stays with its owner keeps its age, also across a restart of the agent.
        hold = self.hold_of(body.name)
        is_returning_owner = hold is not None and is_owner(hold, body, client)
        claim = self._claim_address(body, current, client, now_ms)
        if current is not None and current.owner_hash:
            claim = claim._replace(name_order=name_order(current))
        elif hold is not None and is_returning_owner:
            claim = claim._replace(name_order=hold.order)
        claim = claim._replace(known_since_ms=self._known_since_ms(body.name, current))
        registration = make_registration(
            body, claim, current, self._newest_state(body.name), client, now_ms
        )

        agent = self._agent_for(body.name, now_ms)
        change = self._begin_change(agent, commit, now_ms)
        is_primary = self.instances.register(change, registration, current, client.presence)
        if is_returning_owner:
            self.held.stage_release(commit.batch, agent.key)
        self.liveness.forget_reports(agent)
        if agent.pulse is not None or is_heartbeat(registration, current):
            self._count_heartbeat(
                change._replace(staged=registration),
                body,
                client,
                registration.heartbeat_s,
                registration.owner_hash,
            )
        if is_primary:
            agent.presence = client.presence
            self._store_and_index(change, registration, current, done)
            self._settle(change)
        else:  # The agent keeps the card of another instance. This one goes only to the roster.
            self._settle_then(change, lambda failure: done(failure, registration.mailbox))
        return registration.mailbox

    def _check_limits(self, name: str, account: str, size_bytes: int) -> None:
        """Raise LIMIT_EXCEEDED if there are too many agents, or too many waiting registrations."""
        is_new_agent = self._staged.get(name) is None and self.table.registered(name) is None
        if is_new_agent:
            self._check_capacity(account)
        may_wait = self._pending.has_capacity(account) and self._pending_bytes.has_capacity(
            account, size_bytes
        )
        if not may_wait:
            raise error(
                "LIMIT_EXCEEDED", reason=f"{len(self._in_progress)} registrations are waiting"
            )

    def _check_capacity(self, account: str) -> None:
        """Raise LIMIT_EXCEEDED if the broker or the account has no capacity for another agent."""
        while True:
            is_full = self.table.shares.used + len(self._staged) >= self._settings.max_agents
            is_within_share = self.table.shares.has_capacity(account, 1 + self._pending.of(account))
            if is_within_share and not is_full:
                return
            now_ms = self._clock.wall_ms()
            if self.table.has_due(now_ms):  # An agent whose time is over must not take the place.
                self._expire_some(now_ms, _DUE_PER_STEP)
                continue
            share = "" if is_full else f", and {account} has its share of them"
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{self._settings.max_agents} agents can be registered{share}",
            )

    def _check_space(self, account: str) -> None:
        """Raise STORAGE_FULL or LIMIT_EXCEEDED if the account has used up its space."""
        code = self._space.full.get(account) if self._space is not None else None
        if code is not None:
            raise error(
                code, reason=f"bytes of {account}; retry when messages or agents are removed"
            )

    def _check_owner(
        self, body: AgentBody, registered: Agent | Registration, client: Registrant
    ) -> None:
        """Raise FORBIDDEN if the body lacks the agent's owner token, and no grant replaces it."""
        # The client's grant is for the address in the body, which may not be the agent's.
        has_grant = client.is_granted and body.address(self._settings.naming) == registered.mailbox
        if not has_grant:
            body.check_owner(registered.owner_hash)

    def _check_same_user(self, body: AgentBody, current: Registration, client: Registrant) -> None:
        """Raise FORBIDDEN if the agent has no owner token, and belongs to another user."""
        # The rule is that for a held name, so test the hold that the agent would leave.
        hold = None if current.owner_hash else self.held.hold_for(current, now_ms=0)
        if hold is not None and not is_owner(hold, body, client):
            raise refusal(hold)

    def _claim_address(
        self, body: AgentBody, current: Registration | None, client: Registrant, now_ms: int
    ) -> AddressClaim:
        """Return the address for a new registration, and since when the agent has had it.

        `client.may_create` applies to the address that is in the body, or made from the name. If
        the agent keeps an earlier address instead, it keeps the earlier right too.
        """
        mailbox = body.address(self._settings.naming)
        may_create = client.may_create or body.is_hashed_address(mailbox)
        if current is None:
            return AddressClaim(mailbox, may_create, self._next_order(now_ms))
        kept = body.address(self._settings.naming, current.mailbox)
        if kept != mailbox:
            return AddressClaim(kept, current.may_create, current.mailbox_order)
        order = current.mailbox_order if mailbox == current.mailbox else self._next_order(now_ms)
        return AddressClaim(mailbox, may_create, order)

    def _known_since_ms(self, name: str, current: Registration | None) -> int:
        """Return `Registration.known_since_ms` for the next registration of a name."""
        if current is not None:
            return current.known_since_ms
        earlier = self.table.by_name.get(name)
        return earlier.known_since_ms if earlier is not None else 0

    def _agent_for(self, name: str, now_ms: int) -> Agent:
        """Return the `Agent` object for a new registration of this name.

        A running agent keeps its object. One that has stopped, expired or unregistered gets a new
        one, and starts with fresh rows.
        """
        # A stopped agent stays in the table until the new object is active.
        if (stopped := self._stopped(name)) is not None:
            self._delete_rows(stopped, self._commit_for(stopped.key), keeps_vectors=True)
            return self._new_agent(name, now_ms)
        staged = self._staged.get(name)
        if staged is not None:
            return (
                self._replacement_for(staged.agent, now_ms) if staged.agent.gone else staged.agent
            )
        active = self.table.by_name.get(name)
        is_unregistering = name in self._staged  # Its entry is None.
        if active is not None and not is_unregistering:
            return active
        self._delete_expired(name)
        return self._new_agent(name, now_ms)

    def _new_agent(self, name: str, now_ms: int) -> Agent:
        return Agent(name, self._key(name), doc=0, order=self._next_order(now_ms))

    def _replacement_for(self, expired: Agent, now_ms: int) -> Agent:
        """Return a new object for an agent that has expired while its registration was staged.

        The old object is marked as gone for good. Its rows were not deleted, so the new one takes
        over what describes them.
        """
        agent = self._new_agent(expired.name, now_ms)
        agent.presence = expired.presence
        agent.roster = expired.roster
        agent.roster_bytes = expired.roster_bytes
        agent.is_stopped = expired.is_stopped
        agent.pulse = Pulse()
        return agent

    def _next_order(self, now_ms: int) -> int:
        """Return an `Agent.order` above all earlier ones, even if the clock has not moved."""
        self._last_order = max(self._last_order + 1, order_at(now_ms))
        return self._last_order

    # --- From an accepted registration to an active one -------------------------------------------

    def _store_and_index(
        self,
        change: AgentChange,
        registration: Registration,
        current: Registration | None,
        done: OnRegistered,
    ) -> None:
        """Start to store and to index a registration, which replaces `current`.

        It skips either part if that would change nothing, because some clients repeat their
        REGISTER as a heartbeat.
        """
        agent, commit = change.agent, change.commit
        staged = self._staged.get(agent.name)
        # A REGISTER that repeats the stored one is only a heartbeat, and writes no registration.
        # Like every REGISTER, it still ends the last report.
        is_repeat = staged is None and is_repeated(registration, current)
        may_have_report = agent.report_bytes or agent.writes
        if not is_repeat:
            stage_registration(commit.batch, agent.key, registration, current)
        elif may_have_report:
            change.write(report_key(agent.key), None)
        has_vectors = current is not None or self._stopped(agent.name) is not None
        pending = _Pending(agent, next(self._docs), registration, done)
        self._staged[agent.name] = pending
        self._in_progress.add(pending)
        self._pending.add(registration.account)
        self._pending_bytes.add(registration.account, registration.size_bytes)
        has_same_card = (
            staged is None and current is not None and is_same_card(registration, current)
        )
        if is_repeat or (has_same_card and self.background.is_ready):
            # The card has not changed, so its document in the indexes is still valid.
            pending.doc = agent.doc
            pending.is_indexed = True
        else:
            self._index(pending, upsert=has_vectors)
        if is_repeat:  # This needs no commit if the agent has nothing to write.
            change.then(self._on_stored, pending)
        else:
            commit.then(self._on_stored, pending)

    def _index(self, pending: _Pending, *, upsert: bool) -> None:
        """Give a registration to the indexing thread. `upsert`: it may have stored vectors."""

        def on_indexed(vectors: VectorRecord | None) -> None:
            pending.vectors = vectors
            pending.is_indexed = True
            self._activate_if_ready(pending)

        agent, card = pending.agent, pending.registration
        job = IndexJob(
            pending.doc,
            agent.key,
            agent.name,
            card.body,
            upsert,
            on_indexed,
            tenant_prefix=card.tenant_prefix,
        )
        self.background.in_progress[job.doc] = job
        self.background.submit(job)

    def _on_stored(self, failure: Mq9Error | None, pending: _Pending) -> None:
        """Continue a registration whose commit has ended."""
        if pending.is_cancelled:
            return
        if failure is not None:
            self._abandon(pending)
            pending.done(failure, "")
            return
        pending.is_stored = True
        self._activate_if_ready(pending)

    def _activate_if_ready(self, pending: _Pending) -> None:
        """Activate a registration if it is both stored and indexed. Both parts call this.

        Meanwhile its slot may have left, or its agent may have been unregistered or have expired.
        """
        if pending.is_cancelled:
            # The thread has indexed it after `unload_shard` removed its document.
            self.background.submit(RemoveJob([pending.doc]))
            return
        if not (pending.is_stored and pending.is_indexed):
            return
        if pending.agent.is_unregistering:
            self._abandon(pending)
            # No search will show this registration, which is right only if the removal commits.
            mailbox = pending.registration.mailbox
            self._after_commits([pending.agent], lambda failure: pending.done(failure, mailbox))
            return
        if pending.agent.gone:
            # The previous registration has expired. If the body is the same, so is the document,
            # and the indexes have removed it.
            pending.agent = self._replacement_for(pending.agent, self._clock.wall_ms())
            self.background.in_progress.pop(pending.doc, None)
            pending.doc = next(self._docs)
            pending.is_indexed = False
            self._index(pending, upsert=True)
            return
        self._activate(pending)
        pending.done(None, pending.registration.mailbox)

    def _activate(self, pending: _Pending) -> None:
        """Put a registration into the table, which makes it visible to searches."""
        agent = pending.agent
        replaced = self.table.put(agent, pending.doc, pending.registration)
        if replaced is not None and replaced != pending.doc:
            self.background.submit(RemoveJob([replaced]))
        if pending.report is not None:
            agent.apply_report(pending.report)
        size_bytes = size_of(self._store, agent.key) if not self._is_closed else agent.size_bytes
        self.table.resize(
            agent, size_bytes, len(pending.report.body) if pending.report is not None else 0
        )
        self._refresh(agent)
        self._end_pending(pending)
        self.unknown_keys.add([agent])  # Its signing key may have arrived during the commit.
        if pending.vectors is not None:
            self._store_vectors(pending.doc, agent.key, pending.vectors)

    def _abandon(self, pending: _Pending) -> None:
        """Give up a registration that will not become active, and remove its document.

        If its card was unchanged, it shares the document with the active registration, which keeps
        it.
        """
        self._end_pending(pending)
        if pending.doc not in self.table.by_doc:
            self._remove_documents([pending.doc])

    def _end_pending(self, pending: _Pending) -> None:
        """Forget a registration that is no longer in progress, and free its share of the limits."""
        self._in_progress.discard(pending)
        self.background.in_progress.pop(pending.doc, None)
        self._pending.add(pending.registration.account, -1)
        self._pending_bytes.add(pending.registration.account, -pending.registration.size_bytes)
        if self._staged.get(pending.agent.name) is pending:
            del self._staged[pending.agent.name]
        agent = pending.agent
        is_active = self.table.by_name.get(agent.name) is agent
        if not is_active and agent.name not in self._staged:
            self.liveness.forget(agent)  # No other registration is going to activate it.

    def _store_vectors(self, doc: int, key: bytes, record: VectorRecord) -> None:
        """Store vectors, unless their document has been removed or replaced."""
        commit = self._open_commit(key) if doc in self.table.by_doc else None
        if commit is not None:
            commit.batch.put(Table.AGENT_VECTOR, key, pack(key, record))
            commit.then(log_failure)

    def _remove_documents(self, docs: list[int]) -> None:
        if docs:
            self.background.submit(RemoveJob(docs))

    # --- REPORT and KEEPALIVE ---------------------------------------------------------------------

    def report(
        self, payload: bytes, done: Done, name: str = "", client: Registrant = NOBODY
    ) -> None:
        """Count a REPORT as a sign of life, and store it if it has changed.

        `name` replaces the name in the body. A body without a name can identify its agent by the
        mailbox. Raises AGENT_NOT_FOUND.
        """
        body = parse_agent(payload, names=client.names)
        by_mailbox = not name and not body.has_name
        name = name or body.name
        now_ms = self.expire(name)
        agent, pending = self._find(name, by_mailbox=by_mailbox)
        registered = agent if pending is None else pending.registration
        self._check_owner(body, registered, client)
        change = self._begin_change(agent, self._commit_for(agent.key), now_ms)
        instance = self.instances.reporter(change, body)
        report = self._parse_report(body, agent, instance or registered, now_ms)
        if body.fields.get(SCHEMA_ONLY) is True:
            last = self._last_report(agent, pending) if _is_primary(agent, instance) else None
            report = _with_schema_only(report, body, last, instance or last or registered)
        needs_space = len(report.body) > max(agent.report_bytes, _HEARTBEAT_BYTES)
        if needs_space:
            self._check_space(agent.account)
        if not agent.presence.is_connected:
            agent.presence = client.presence  # The agent has connected again.
        self.liveness.count_report(agent, report)
        self._count_heartbeat(change, body, client, report.heartbeat_s, registered.owner_hash)
        if instance is None or agent.roster is None:
            self._stage_report(change, report, done)
        else:
            self._report_instance(change, instance, report, client, done)

    def _report_instance(
        self,
        change: AgentChange,
        instance: Instance,
        report: Report,
        client: Registrant,
        done: Done,
    ) -> None:
        """Apply the REPORT of one of several instances.

        It can change which instance is the primary, for example if this one reports that it is
        down. The agent then gets the card of another one.
        """
        agent, roster = change.agent, change.agent.roster
        assert roster is not None
        has_changed = self.instances.renew(change, instance, report, client.presence)
        must_settle = has_changed or roster.due_ms <= change.now_ms
        if must_settle and self._settle(change, done):
            done = log_failure  # The client gets its reply when the new card is active.
        # The agent shows the report of its primary. Another instance can only change its state.
        primary = roster.shown or instance
        if primary is instance:
            self._stage_report(change, report, done)
        elif report.state != self._newest_state(agent.name):
            self._stage_report(change, self._report_with_state(agent, primary, report.state), done)
        else:
            change.then(done)

    def _parse_report(
        self, body: AgentBody, agent: Agent, previous: Instance | Agent | Registration, now_ms: int
    ) -> Report:
        """Return the report in a request. Its `ttl` and heartbeat default to `previous`."""
        return Report(
            last_seen_ms=now_ms,
            ttl_s=previous.ttl_s if body.ttl_s is None else body.ttl_s,
            heartbeat_s=previous.heartbeat_s if body.heartbeat_s is None else body.heartbeat_s,
            state=body.state or self._newest_state(agent.name),
            status=body.status or "",
            body=_encode(body.fields),
        )

    def _report_with_state(self, agent: Agent, primary: Instance, state: str) -> Report:
        """Return the primary's last report, with the state that another instance has set."""
        last = read_report(self._store, agent.key)
        return Report(
            last_seen_ms=agent.last_seen_ms,
            ttl_s=primary.ttl_s,
            heartbeat_s=primary.heartbeat_s,
            state=state,
            status=primary.status,
            body=last.body if last is not None else b"{}",
        )

    def _last_report(self, agent: Agent, pending: _Pending | None) -> Report | None:
        """Return the newest accepted report since the registration, even if it is not durable."""
        if pending is not None:
            return pending.report
        return self._staged_reports.get(agent) or read_report(self._store, agent.key)

    def _stage_report(self, change: AgentChange, report: Report, done: Done) -> None:
        """Write a report, unless only its time differs from the stored one.

        Most reports are plain heartbeats, and would otherwise each cost a replicated write.
        """
        agent, pending = change.agent, self._staged.get(change.agent.name)
        # The store has the last report only if no write is on its way. The pulse keeps the time.
        can_skip_write = pending is None and not agent.writes and agent.pulse is not None
        stored = read_report(self._store, agent.key) if can_skip_write else None
        is_unchanged = stored is not None and report == msgspec.structs.replace(
            stored, last_seen_ms=report.last_seen_ms
        )
        if not is_unchanged:
            change.write(report_key(agent.key), report)
        if pending is not None:
            pending.report = report
        self._staged_reports[agent] = report
        change.then(self._on_reported, agent, report, done)

    def _on_reported(
        self, failure: Mq9Error | None, agent: Agent, report: Report, done: Done
    ) -> None:
        """Apply a durable report, unless its agent has left the table or is not active yet."""
        if self._staged_reports.get(agent) is report:
            del self._staged_reports[agent]
        if failure is None and self.table.by_name.get(agent.name) is agent:
            agent.apply_report(report)
            self.table.resize(agent, agent.size_bytes, len(report.body))
            self._refresh(agent)
        done(failure)

    def keep_alive(self, renewals: Iterable[Renewal]) -> list[int]:
        """Renew the leases in a KEEPALIVE. Return how many instances each has on this broker."""
        now_ms = self.expire()
        return [self.liveness.renew(each, now_ms) for each in renewals]

    def _count_heartbeat(
        self,
        change: AgentChange,
        body: AgentBody,
        client: Registrant,
        heartbeat_s: int,
        owner_hash: bytes,
    ) -> None:
        """Count a REGISTER or REPORT as a heartbeat, and update the lease of its instance.

        A KEEPALIVE checks only the grant for the name, so it must not replace the owner token.
        Therefore an instance joins a lease only with a request that has the token, if there is one.
        """
        instance_id = label_in(body.fields, "instance")
        may_lease = (
            instance_id and heartbeat_s and body.has_name and owner_hash in (b"", body.owner_hash)
        )
        lease_key: bytes | None = b""  # The instance leaves its lease.
        if may_lease:
            lease_key = client.lease_key or None  # With None, it stays in the lease that it has.
        self.liveness.beat(change, instance_id, lease_key)

    # --- UNREGISTER -------------------------------------------------------------------------------

    def unregister(
        self, payload: bytes, done: Done, name: str = "", client: Registrant = NOBODY
    ) -> None:
        """End one instance of an agent, or the whole agent if it has no other one.

        A program sends this whenever it exits, and will probably start again. So by default the
        agent keeps its name and a card for routing. `_end_agent` has the cases. A user sends it to
        get rid of an agent, also of one that has ended and has left only its hold or its card.

        `name` replaces the name in the body. Raises AGENT_NOT_FOUND or FORBIDDEN.
        """
        body = parse_agent(payload, name_only=True, names=client.names)
        by_mailbox = not name and not body.has_name
        name = name or body.name
        now_ms = self.expire(name)

        # If the agent has already ended, the request removes what it has left.
        hold = self.hold_of(name) if _releases_name(body) else None
        if hold is not None and self._newest_registration(hold.name) is None:
            self._release_as_owner(hold, body, client, done)
            return
        stopped = self._stopped_to_remove(name, body)
        if stopped is not None:
            self._remove_stopped(stopped, body, client, done)
            return

        agent, pending = self._find(name, by_mailbox=by_mailbox)
        registered = agent if pending is None else pending.registration
        # An operator has no owner token. A grant for the agent's mailbox is enough for a release.
        is_released_by_grant = _releases_name(body) and client.has_grant(registered.mailbox)
        if not is_released_by_grant:
            self._check_owner(body, registered, client)
        change = self._begin_change(agent, self._commit_for(agent.key), now_ms)
        # The card of a remaining instance can move from its row in the roster to the registration.
        # Both rows must change in one commit, or a crash could lose the card.
        with change.commit.atomic():
            has_other_instance = self.instances.unregister(change, body, client.presence)
            if has_other_instance:
                self._settle_then(change, done)
                return
        self._end_agent(change, body, client, done)

    def _end_agent(
        self, change: AgentChange, body: AgentBody, client: Registrant, done: Done
    ) -> None:
        """End a registered agent with all its instances. The UNREGISTER decides what remains:

            the request has     the name             routing keeps
            a mailbox           held for its owner   a stopped agent if its program has exited,
                                                     and otherwise an expired card
            only the name       released             an expired card
            `"release": true`   released             nothing

        Not every agent qualifies for a hold or a card: see `HeldNames.hold_for`, `Instances.stop`
        and `card_left_by`.
        """
        agent, commit, now_ms = change.agent, change.commit, change.now_ms
        releases_name = _releases_name(body)
        current = self._newest_registration(agent.name)
        new_hold = self.held.hold_for(current, now_ms) if current is not None else None
        self.held.stage_end(
            commit.batch,
            agent.key,
            new_hold,
            may_release=lambda hold: releases_name and is_owner(hold, body, client),
        )

        state = self._newest_state(agent.name)  # Read it first, because a stop can reset it.
        if current is None or _forgets_card(body):
            self._remove(agent, commit, done)
            return
        has_stopped = not releases_name and self.instances.stop(change, body, current)
        if has_stopped:
            self._stage_stop(change, current, state, done)
        else:
            self._remove(agent, commit, done, card=self._card_left_by(agent, now_ms))

    def _stopped_to_remove(self, name: str, body: AgentBody) -> Agent | None:
        """Return the stopped agent or expired card that an UNREGISTER removes, if there is one."""
        if "instance" in body.fields:  # A program that repeats its request must not lose its card.
            return None
        stopped = self._stopped(name)
        # Clients do not see an expired card, so only an explicit release finds it.
        if stopped is None or (stopped.has_expired and not _forgets_card(body)):
            return None
        return stopped

    def _remove_stopped(
        self, stopped: Agent, body: AgentBody, client: Registrant, done: Done
    ) -> None:
        """Remove the card of a stopped agent. An expired one has a free name, and no owner."""
        if not (stopped.has_expired or client.has_grant(stopped.mailbox)):
            self._check_owner(body, stopped, client)
        self._remove(stopped, self._commit_for(stopped.key), done)

    def _stage_stop(
        self, change: AgentChange, current: Registration, state: str, done: Done
    ) -> None:
        """Write the last report of a stopped agent, whose card stays for routing."""
        agent = change.agent
        self.liveness.forget(agent)
        change.write(pulse_key(agent.key), None)
        last = Report(
            change.now_ms,
            ttl_s=current.ttl_s,
            heartbeat_s=0,
            state=state,
            status=OFFLINE,
            body=b"{}",
            is_stopped=True,
            keeps_state=not self._has_set_own_state(agent, current),
        )
        self._stage_report(change, last, done)

    def _has_set_own_state(self, agent: Agent, card: Registration) -> bool:
        """Return whether the agent's own program has sent its state.

        Such a state ends with the program. A state that another client has set outlasts it.
        """
        return any(
            each is not None and stored_label(each, "instance") and stored_label(each, "state")
            for each in (card, read_report(self._store, agent.key))
        )

    def _remove(self, agent: Agent, commit: Commit, done: Done, card: Agent | None = None) -> None:
        """Stage the removal of an agent. It leaves the table when that is durable.

        With `card`, routing then keeps this expired card in its place.
        """
        # The agent's pending registrations receive a reply, but do not become active.
        agent.is_unregistering = True
        if card is None:
            self._delete_rows(agent, commit)
        else:
            stage_expired_card(commit.batch, agent, last_report(card))
        self._staged[agent.name] = None
        commit.then(self._on_unregistered, agent, card, done)

    def _delete_rows(self, agent: Agent, commit: Commit, *, keeps_vectors: bool = False) -> None:
        """Stage the deletion of all rows of an agent, also those of a staged registration."""
        pending = self._staged.get(agent.name)
        revision = agent.revision if pending is None else pending.registration.revision
        stage_removal(commit.batch, agent, revision, keeps_vectors=keeps_vectors)

    def _on_unregistered(
        self, failure: Mq9Error | None, agent: Agent, card: Agent | None, done: Done
    ) -> None:
        """Take an agent out of the table, because its removal is durable. A failure keeps it."""
        is_newest_change = agent.name in self._staged and self._staged[agent.name] is None
        if is_newest_change:  # No REGISTER has followed this UNREGISTER.
            del self._staged[agent.name]
        agent.is_unregistering = failure is None  # After a success, the mark stays for good.
        if failure is not None:
            done(failure)
            return
        if card is not None and not agent.gone:
            self.table.remove(agent)
            if self._keep_card(card, self._clock.wall_ms()):
                self._refresh(card)  # Its exclusion can have changed during the commit.
            else:
                self._discard_card(card)
        else:
            # If `agent` has never become active, the table can still have its stopped predecessor.
            in_table = self.table.by_name.get(agent.name, agent)
            self._remove_from_table(agent)
            if in_table.is_stopped:
                self._remove_from_table(in_table)
        done(None)

    def _remove_from_table(self, agent: Agent) -> None:
        if agent.gone:
            return
        self.table.remove(agent)
        if agent.doc:
            self.background.submit(RemoveJob([agent.doc]))

    # --- Searches and lookups ---------------------------------------------------------------------

    def discover(
        self,
        payload: bytes,
        connection_id: int,
        done: OnReply,
        account: str = "",
        visibility: Visibility = PUBLIC,
    ) -> None:
        """Find agents, and call `done(None, reply)`.

        Later pages on the same connection continue the ranking of its first page.
        """
        params = parse_discover(payload, visibility)
        user = account or f"#{connection_id}"
        steps = self.discovery.discover(params, connection_id, done, user)
        self.search(user, steps, lambda failure: done(failure, b""))

    def search(self, user: str, steps: Steps[None], fail: Fail) -> None:
        """Run the steps of a request that reads many agents.

        All due deadlines take effect first, so that it counts no agent that has expired.
        """

        def scan() -> Steps[None]:
            yield from self._expire_all()
            yield from steps

        self.scans.run(user, scan(), fail)

    def fit(self, query: FitQuery, done: OnFit) -> None:
        """Find the agents that fit a description."""
        fit_here(self, self.with_settings(query), done)

    def with_settings(self, query: FitQuery) -> FitQuery:
        """Return the query with this broker's default threshold and judge."""
        return query.with_settings(self._settings)

    def when_committed(self, names: Iterable[str], done: Done) -> None:
        """Call `done` when no failover can undo the present rows of these active agents.

        The store of a leader has a change before the replicas have acknowledged it. A reply that
        was read from the store must wait for them, or it could show a card that is later lost.
        """
        agents = filter(None, map(self.table.by_name.get, names))
        changing = [
            agent
            for agent in agents
            if agent.writes or agent.is_unregistering or agent.name in self._staged
        ]
        self._after_commits(changing, done)

    def _after_commits(self, agents: list[Agent], done: Done) -> None:
        """Call `done` when the commits in progress for these agents have ended."""
        try:
            commits = {self._commit_for(agent.key) for agent in agents}
        except Mq9Error as failure:
            done(failure)
        else:
            when_all_settled(commits, done)

    def find(self, mailbox: str) -> Agent:
        """Return the agent with this name, or else with this mailbox. Raises AGENT_NOT_FOUND."""
        self.expire(mailbox)
        return self._find(mailbox, by_mailbox=True)[0]

    def mailbox_of(self, name: str) -> tuple[int, str] | None:
        """Return since when an agent has had its name (`name_order`), and its address.

        None means that no such agent is registered. Raises UNAVAILABLE.
        """
        self._prepare_slot(name)
        self.expire(name)
        current = self._newest_registration(name)
        return None if current is None else (name_order(current), current.mailbox)

    def find_mailbox_owner(
        self, address: str, done: OnMailboxOwner, on_unknown: Callable[[], None] | None = None
    ) -> None:
        """Find out who must own the mailbox at `address`, before the broker creates it.

        An agent can register an address that does not exist yet. `done` receives None if none has,
        or if its client was not allowed to create the mailbox. Only the version of this method for
        clusters calls `on_unknown`.
        """
        self.expire(address)
        agent = self.table.owner_of(address)
        registration = read_registration(self._store, agent.key) if agent is not None else None
        if agent is None or registration is None:
            done(None)
        else:
            done(MailboxOwner(registration.owner_hash, registration.account, agent.mailbox_order))

    def log_changes(self, names: list[str] | None) -> None:
        """Log for AGENT.WATCH which agents have changed, on this broker or on another one.

        `names` is a result of `AgentTable.take_changed`. After None, watchers must read all agents
        again.
        """
        if names is None:
            self.changes.restart()
            return
        for name in names:
            self.changes.add(Change(name))

    # --- Held and excluded names ------------------------------------------------------------------

    def hold_of(self, name: str) -> Hold | None:
        """Return the hold that reserves a name for its last owner, if any. Raises UNAVAILABLE.

        An expired agent gets its hold when its rows are deleted. So this does that now, instead of
        in a later `tick`.
        """
        self._prepare_slot(name)
        self.expire(name)
        if (commit := self._delete_expired(name)) is not None:
            commit.then(log_failure)
        return self.held.get(self._key(name))

    def obstacle(self, body: AgentBody, client: Registrant) -> Hold | None:
        """Return the hold that forbids this registration, if any.

        The owner passes. So does the account of the hold without the owner token, if it only
        publishes a card for the same mailbox.
        """
        hold = self.hold_of(body.name)
        if hold is None or is_owner(hold, body, client):
            return None
        is_same_mailbox = (
            not body.owner_hash and body.address(self._settings.naming) == hold.mailbox
        )
        return None if is_same_mailbox and client.account == hold.account else hold

    def leads_elsewhere(self, name: str) -> bool:
        """Return whether this name belongs to an owned agent whose address is another one.

        The name is then no free address for a mailbox. Raises UNAVAILABLE.
        """
        hold = self.hold_of(name)
        if hold is None and (current := self._newest_registration(name)) is not None:
            # A running agent counts as owned if its expiry would leave a hold.
            hold = self.held.hold_for(current, now_ms=0, has_expired=True)
        return hold is not None and hold.mailbox != name

    def release(self, hold: Hold, done: Done = ignore_result) -> None:
        """End a hold, unless another one has replaced it. Raises UNAVAILABLE."""
        key = self._key(hold.name)
        commit = self._commit_for(key)
        if self.held.get(key) is hold:
            self.held.stage_release(commit.batch, key)
            if (stopped := self._stopped(hold.name)) is not None:
                self._remove(stopped, commit, log_failure)
        commit.then(done)

    def _release_as_owner(
        self, hold: Hold, body: AgentBody, client: Registrant, done: Done
    ) -> None:
        """End the hold on the name of an ended agent. Raises FORBIDDEN unless the owner asks."""
        if not is_owner(hold, body, client):
            raise refusal(hold)
        self.release(hold, done)

    def exclusion_of(self, name: str) -> Exclusion | None:
        """Return the exclusion of a name from routing, if any. Raises UNAVAILABLE."""
        self._prepare_slot(name)
        return self.exclusions.get(self._key(name))

    def exclude(self, name: str, exclusion: Exclusion | None, done: Done) -> None:
        """Exclude a name from routing, or end that with None. The caller checks the rights."""
        self._prepare_slot(name)

        def on_stored(failure: Mq9Error | None) -> None:
            if (agent := self.table.by_name.get(name)) is not None:
                self._refresh(agent)
            done(failure)

        key = self._key(name)
        self.exclusions.stage(self._commit_for(key), key, exclusion, on_stored)

    def _copy_exclusion(self, agent: Agent) -> None:
        agent.exclusion = self.exclusions.kind_of(agent.key)
        agent.successor = self.exclusions.successor_of(agent.key)

    # --- The newest accepted state of a name ------------------------------------------------------

    def _newest_registration(self, name: str) -> Registration | None:
        """Return the newest accepted registration of a name, even if it is not active yet.

        None means that there is no such agent, or that it has stopped or is being unregistered.
        """
        if self._stopped(name) is not None:
            return None
        if name in self._staged:
            staged = self._staged[name]
            return staged.registration if staged is not None else None
        agent = self.table.by_name.get(name)
        return read_registration(self._store, agent.key) if agent is not None else None

    def _newest_state(self, name: str) -> str:
        """Return the state of a name, such as revoked, after its newest accepted change."""
        if (stopped := self._stopped(name)) is not None:
            last = read_report(self._store, stopped.key)
            return last.state if last is not None and last.keeps_state else ACTIVE
        if name in self._staged:
            staged = self._staged[name]
            return (staged.report or staged.registration).state if staged is not None else ACTIVE
        active = self.table.by_name.get(name)
        return active.state if active is not None else ACTIVE

    def _stopped(self, name: str) -> Agent | None:
        """Return the agent with this name, if its newest accepted change has stopped it."""
        if name in self._staged:
            staged = self._staged[name]
            agent = staged.agent if staged is not None else None
        else:
            agent = self.table.by_name.get(name)
        return agent if agent is not None and agent.is_stopped else None

    def _find(self, name: str, *, by_mailbox: bool) -> tuple[Agent, _Pending | None]:
        """Return the agent with this name or mailbox, and its pending registration, if any."""
        self._prepare_slot(name)
        if name in self._staged:
            pending = self._staged[name]
        else:
            agent = self.table.find(name, by_mailbox=by_mailbox)
            if agent is not None:
                return agent, self._staged.get(agent.name)
            pending = self._pending_with_mailbox(name) if by_mailbox else None
        if pending is None or pending.agent.is_stopped:
            raise error("AGENT_NOT_FOUND")
        return pending.agent, pending

    def _pending_with_mailbox(self, mailbox: str) -> _Pending | None:
        for pending in self._staged.values():
            if pending is not None and pending.registration.mailbox == mailbox:
                return pending
        return None

    # --- Agents with several instances ------------------------------------------------------------

    def _begin_change(self, agent: Agent, commit: Commit, now_ms: int) -> AgentChange:
        """Return what instances.py and liveness.py need to change the rows of an agent."""
        pending = self._staged.get(agent.name)
        return AgentChange(
            agent=agent,
            commit=commit,
            now_ms=now_ms,
            staged=pending.registration if pending is not None else None,
        )

    def _settle(self, change: AgentChange, on_replaced: Done = log_failure) -> bool:
        """Bring the card and the rows of an agent in line with its instances and heartbeats.

        Silent instances lapse, so another one can become the primary. Its card then goes the way of
        a registration. In that case the result is True, and `on_replaced` is called when the card
        is active.
        """
        agent = change.agent
        card = self.instances.settle(change)
        if agent.roster is not None:
            self._refresh(agent)
        if card is not None:
            card = self.liveness.ask_for_report(agent, card)
            current = self._newest_registration(agent.name)
            restored = restore_registration(
                card,
                current or card,
                self._newest_state(agent.name),
                self._next_order(change.now_ms),
            )
            self._store_and_index(
                change, restored, current, lambda failure, _: on_replaced(failure)
            )
        self.liveness.store(self._begin_change(agent, change.commit, change.now_ms))
        return card is not None

    def _settle_then(self, change: AgentChange, done: Done) -> None:
        """Settle a change, and call `done` once: when it is durable, or its card is active."""
        if not self._settle(change, done):
            change.then(done)

    def _settle_due(self) -> Steps[None]:
        """Update the rows of some agents whose instances or heartbeats may have lapsed."""
        due: dict[Agent, None] = {}
        now_ms = self._clock.wall_ms()
        # All are taken first, because an agent that must wait for the next tick stays due.
        while len(due) < limits.RECLAIM_PER_TICK and self.table.upkeep.has_due(now_ms):
            due.update(dict.fromkeys(self.table.upkeep.pop_due(now_ms, _DUE_PER_STEP)))
            yield _DEADLINES_COST
        for agent in due:
            self._settle_agent(agent, self.expire(agent.name))
            yield _SETTLING_COST

    def _settle_agent(self, agent: Agent, now_ms: int) -> None:
        """Settle one agent that is due, or leave it for the next tick if it cannot be written."""
        if agent.gone:
            return
        commit = self._open_commit(agent.key)
        if commit is None or agent.is_unregistering:
            self.table.upkeep.update(agent)
            return
        self._discount_pause(agent)
        with commit.atomic():
            self._settle(self._begin_change(agent, commit, now_ms))

    # --- Deadlines and expiry ---------------------------------------------------------------------

    def tick(self) -> None:
        """Do a limited amount of periodic work. Call it often.

        It stores which agents are silent, deletes expired agents, and verifies cards again.
        """
        self.expire()
        if not self._is_ticking:
            self._is_ticking = True
            self.scans.run("#upkeep", self._upkeep(), log_failure)
        self.unknown_keys.tick(is_changing=self._staged.__contains__)

    def _upkeep(self) -> Steps[None]:
        """Apply due deadlines, update the rows of silent agents, and delete expired agents."""
        try:
            yield from self._expire_all()
            yield from self._settle_due()
            for names in chunks(
                list(islice(self._expired, limits.RECLAIM_PER_TICK)), _DUE_PER_STEP
            ):
                # By id, so that each commit gets one callback.
                commits = {
                    id(each): each for each in map(self._delete_expired, names) if each is not None
                }
                for commit in commits.values():
                    commit.then(log_failure)
                yield _DELETION_COST * len(names)
        finally:
            self._is_ticking = False

    def expire(self, name: str = "") -> int:
        """Apply due deadlines, and return the present time in milliseconds since 1970.

        A command calls this before it looks up an agent, so that it sees none whose time is over.
        If many deadlines are due, a scan works them off later. Only those of the agents with this
        name or mailbox are then certain to have had effect.
        """
        now_ms = self._clock.wall_ms()
        # Commands help that scan a little, so that they cannot add deadlines faster than it works.
        self._expire_some(now_ms, 1 if self._is_expiring else _DUE_PER_STEP)
        if not self._has_due(now_ms):
            return now_ms
        self._on_expired(self.table.expire_named(name, now_ms), now_ms)
        if not self._is_expiring:
            self._is_expiring = True
            # The scan begins later, because the caller may be in the middle of a change.
            self._call_soon(lambda: self.scans.run("#expiry", self._expire_rest(), ignore_result))
        return now_ms

    def _has_due(self, now_ms: int) -> bool:
        return self.table.has_due(now_ms) or self.liveness.has_due(now_ms)

    def _expire_rest(self) -> Steps[None]:
        try:
            if not self._is_closed:
                yield from self._expire_all()
        finally:
            self._is_expiring = False

    def _expire_all(self) -> Steps[None]:
        while True:
            now_ms = self._clock.wall_ms()
            count = self._expire_some(now_ms, _DUE_PER_STEP)
            if not self._has_due(now_ms):
                return
            yield _DEADLINES_COST + _EXPIRY_COST * count

    def _expire_some(self, now_ms: int, limit: int) -> int:
        """Let up to `limit` deadlines of each kind take effect. Return how many agents expired."""
        self.pauses.observe(now_ms)
        if not self._has_due(now_ms):
            return 0
        self.liveness.lapse(now_ms, limit)
        expired = self.table.expire(now_ms, limit)
        self._on_expired(expired, now_ms)
        return len(expired)

    def _on_expired(self, agents: list[Agent], now_ms: int) -> None:
        """Handle agents that have just left the table: keep their cards, and note their rows.

        The rows are deleted later (`_delete_expired`). If a change of the name is staged, that
        change decides about them instead.
        """
        for agent in agents:
            is_changing = agent.name in self._staged
            if not is_changing:
                # If a card expires before its agent's rows are deleted, only the agent knows them.
                self._expired.setdefault(agent.name, agent)
            card = None if is_changing else self._card_left_by(agent, now_ms)
            if card is None or not self._keep_card(card, now_ms):
                self.background.submit(RemoveJob([agent.doc]))

    def _card_left_by(self, agent: Agent, now_ms: int) -> Agent | None:
        """Return the expired card that routing may keep of an agent, if any.

        The card reuses the search document, so there is none while another one is being indexed.
        """
        pending = self._staged.get(agent.name)
        is_searchable = pending is None or pending.doc == agent.doc
        return card_left_by(agent, now_ms) if is_searchable else None

    def _keep_card(self, card: Agent, now_ms: int) -> bool:
        """Put the card of an expired agent into the table. Return whether it has found a place.

        At the limit it replaces the oldest card of its account. Otherwise, programs that take a new
        name at each start would use up the places for a week.
        """
        if not self.table.expired.has_capacity(card.account):
            oldest = self.table.oldest_expired(card.account)
            if oldest is None:
                return False
            self._discard_card(oldest)
        card.order = self._next_order(now_ms)
        self.table.add_expired(card, now_ms)
        return True

    def _discard_card(self, card: Agent) -> None:
        """Forget an expired card. `tick` deletes its rows, unless a request has replaced them."""
        self._remove_from_table(card)
        if card.name not in self._staged:
            self._expired.setdefault(card.name, card)

    def _delete_expired(self, name: str) -> Commit | None:
        """Delete the rows of an expired agent, except for a card that it leaves, and hold its name.

        Returns the commit that contains the change, or None if there is none.
        """
        if (agent := self._expired.get(name)) is None:
            return None
        key = agent.key
        commit = self._open_commit(key)
        if commit is None:
            return None
        del self._expired[name]
        registration = read_registration(self._store, key)
        if registration is not None and not agent.is_stopped:
            hold = self.held.hold_for(registration, self._clock.wall_ms(), has_expired=True)
            if hold is not None:
                self.held.stage(commit.batch, key, hold)
        if (card := self._stopped(name)) is not None:
            stage_expired_card(commit.batch, agent, last_report(card))
        else:
            stage_removal(commit.batch, agent, agent.revision)
        return commit

    def _refresh(self, agent: Agent) -> None:
        """Compute the deadlines and the availability of an active agent again."""
        if self.table.by_name.get(agent.name) is not agent:
            return
        now_ms = self._clock.wall_ms()
        since_ms = agent.last_seen_ms
        # With several instances, count from the primary. `_set_deadlines` considers the others.
        if agent.roster is not None and agent.roster.shown is not None:
            since_ms = agent.roster.shown.since_ms
        self._set_deadlines(agent, since_ms, now_ms)
        self.table.refresh(agent, now_ms)

    def _set_deadlines(self, agent: Agent, since_ms: int, now_ms: int) -> None:
        """Compute when an agent becomes offline and expires, if it is silent from `since_ms` on."""
        self.liveness.excuse(agent)  # Pauses of the broker do not count as silence.
        agent.expect_heartbeat(self._settings.agent_heartbeat_s, since_ms)
        if agent.roster is not None:
            agent.run_until(self.instances.runs_until_ms(agent, agent.roster, now_ms))
        agent.expect_reconnect()
        self._copy_exclusion(agent)
        self.liveness.plan(agent, now_ms)

    def _discount_pause(self, agent: Agent) -> None:
        """Move a deadline that has come, if the broker has paused since the last heartbeat.

        The agent could not be heard during the pause. Deadlines move only when they come, because
        visiting all agents after a pause would be another pause.
        """
        if self.liveness.excuse(agent):
            self._refresh(agent)

    # --- Slots ------------------------------------------------------------------------------------

    def load_shard(
        self,
        slots: Iterable[int],
        on_corruption: OnCorruption = ignore_result,
        has_intact_replica: Callable[[], bool] = lambda: False,
    ) -> None:
        """Load the agents of the slots that this broker leads from now on, in steps.

        Slots that are loaded stay as they are. A command for an agent loads its slot at once if it
        can; searches wait until the agents are searchable. Agents could not report while the slot
        had no leader, so the time for their heartbeats starts again.
        """
        for slot in slots:
            if slot not in self.slots:
                self._moves.arriving[slot] = partial(
                    self._load_slot, slot, on_corruption, has_intact_replica
                )
        self._moves.step()

    def unload_shard(self, slots: Iterable[int], *, may_return: bool = False) -> None:
        """Drop the agents of slots that another broker may lead, in steps.

        Clients with a pending REGISTER receive UNAVAILABLE and retry. A split or a merge of shards
        keeps the leader, and so does not need this.

        `may_return` is for slots that this broker still leads, but cannot serve, as without a
        lease. Their search documents stay until they are loaded again, or unloaded for good.
        """
        for slot in slots:
            self._moves.arriving.pop(slot, None)
            self._corrupt.discard(slot)
            if may_return:
                self._parked.reserve(slot)
            else:
                self._remove_documents(self._parked.release(slot))
            if self.slots.pop(slot, None) is not None:
                self._moves.leaving.add(slot)
        leaving = self._moves.leaving
        self._staged = {
            name: change
            for name, change in self._staged.items()
            if self._slot_of(name) not in leaving
        }
        interrupted = [
            pending for pending in self._in_progress if self._slot_of(pending.agent.name) in leaving
        ]
        for pending in interrupted:
            self._abandon(pending)
            pending.is_cancelled = True
            pending.done(
                error("UNAVAILABLE", reason="the slot of this agent has moved to another broker"),
                "",
            )
        self._moves.step()

    def _prepare_slot(self, name: str) -> None:
        """Make sure that the slot of a name is loaded, or raise UNAVAILABLE.

        A new leader loads its slots in the background. Until then, an agent would seem not to
        exist.
        """
        slot = self._slot_of(name)
        if slot in self._moves.arriving and not self._moves.load_now(slot):
            raise error(
                "UNAVAILABLE", reason="the broker is loading the agents of this slot, retry"
            )
        if slot in self._corrupt:
            raise error(
                "UNAVAILABLE",
                reason="the slot of this agent is moving to a broker with an intact copy, retry",
            )

    def _load_slot(
        self, slot: int, on_corruption: OnCorruption, has_intact_replica: Callable[[], bool]
    ) -> int:
        """Load one slot from the store. Return the number of its agents and held names."""
        if slot in self._moves.leaving:
            self._drop_slot(slot)
        failures: list[StorageError] = []
        try:
            loaded = load(self._store, _U16.pack(slot), failures.append)
        except StorageError as failure:
            loaded, failures = None, [failure]
        # If another broker has an intact copy, the slot waits for it. Serving the rest of the slot
        # would tell clients that the corrupt agents do not exist.
        if failures and has_intact_replica():
            self._corrupt.add(slot)
        elif loaded is not None:
            self._corrupt.discard(slot)
            self._remove_documents(self._parked.release(slot, loaded.agents))
            self._load(loaded)
            self.slots[slot] = next(self._load_ids)
        for each in failures:
            on_corruption(each)
        return len(loaded.agents) + len(loaded.holds) if loaded is not None else 0

    def _load(self, loaded: Loaded) -> None:
        """Put stored agents into the table, and have the indexing thread make them searchable."""
        agents, now_ms = loaded.agents, self.expire()
        for key, hold in loaded.holds.items():
            self.held.add(key, hold, now_ms)
        for key, exclusion in loaded.exclusions.items():
            self.exclusions.remember(key, exclusion)
        for agent in agents:
            agent.doc = agent.doc or next(self._docs)  # A parked document keeps its number.
            self._resume_deadlines(agent, now_ms)
        self.table.load(agents, now_ms)
        self._last_order = max(self._last_order, self.table.newest_order)
        self.unknown_keys.add(agents)
        self.expire()
        unexpired = {
            agent.doc: (agent.key, agent.checksum)
            for agent in agents
            if agent.doc in self.table.by_doc
        }
        if unexpired:
            self.background.submit(LoadJob(unexpired))

    def _resume_deadlines(self, agent: Agent, now_ms: int) -> None:
        """Set the deadlines of a loaded agent.

        If it was running, they count from now, because it could not report before this load.
        """
        if agent.pulse is None and agent.roster is None:
            # Most agents of a large registry are only cards. They need just these two steps of
            # `_set_deadlines`, which saves a dozen calls for each.
            since_ms = max(agent.last_seen_ms, now_ms)
            agent.expect_heartbeat(self._settings.agent_heartbeat_s, since_ms)
            self._copy_exclusion(agent)
            return
        self.liveness.resume(agent, now_ms)
        resumed_ms = now_ms if agent.pulse is None else agent.pulse.resumed_ms
        since_ms = max(agent.last_seen_ms, resumed_ms)
        agent.expect_instances(since_ms)
        self._set_deadlines(agent, since_ms, now_ms)

    def _drop_slot(self, slot: int) -> int:
        """Remove the agents of a leaving slot from memory, and return their number."""
        self._moves.leaving.remove(slot)
        prefix = _U16.pack(slot)
        agents = self.table.drop_slot(prefix)
        self.held.drop_slot(prefix)
        self.exclusions.drop_slot(prefix)
        self._expired = {
            name: agent for name, agent in self._expired.items() if not agent.key.startswith(prefix)
        }
        self._remove_documents(self._parked.park(slot, agents))
        return len(agents)

    def _slot_of(self, name: str) -> int:
        return slot_of(name.encode(), self._slot_count)

    def _key(self, name: str) -> bytes:
        return agent_key(name.encode(), self._slot_of(name))

    def _open_commit(self, key: bytes) -> Commit | None:
        """Return the commit for the rows of an agent, or None if this broker must not write."""
        slot = int.from_bytes(key[:2])
        # This includes a slot that has returned while the table still has its outdated agents.
        if slot in self._moves.leaving:
            return None
        return self._commit_of(key)

    def _commit_for(self, key: bytes) -> Commit:
        """Like `_open_commit`, but raise UNAVAILABLE, so that the client retries at the leader."""
        commit = self._open_commit(key)
        if commit is None:
            raise error("UNAVAILABLE", reason="another broker leads the slot of this agent")
        return commit


def _forgets_card(body: AgentBody) -> bool:
    """Whether an UNREGISTER removes the agent for good, as `mq9 agent unregister` does."""
    return body.fields.get("release") is True


def _releases_name(body: AgentBody) -> bool:
    """Whether an UNREGISTER frees the name for others. An exiting program sends its mailbox."""
    return _forgets_card(body) or not body.mailbox


def _is_primary(agent: Agent, instance: Instance | None) -> bool:
    """Whether the agent's last report can be of `instance`: it keeps only that of its primary."""
    if instance is None or agent.roster is None:
        return True
    return (agent.roster.shown or agent.roster.primary) in (None, instance)


def _with_schema_only(
    report: Report,
    body: AgentBody,
    last: Report | None,
    current: Instance | Report | Agent | Registration,
) -> Report:
    """Return the last report with the schema in `body` added, and nothing else changed.

    A client library publishes the schema of an agent's input on its own. That must not overwrite
    what the program has reported.
    """
    fields = body.fields if last is None else msgspec.json.decode(last.body)
    if INPUT_SCHEMA in body.fields:
        fields = {**fields, INPUT_SCHEMA: body.fields[INPUT_SCHEMA]}
    return msgspec.structs.replace(
        report,
        status=current.status,
        ttl_s=current.ttl_s,
        heartbeat_s=current.heartbeat_s,
        body=_encode(fields),
    )
