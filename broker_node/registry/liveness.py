"""Keeps the heartbeats of agents in memory: their pulses, their leases, and the rows of both.

A client renews all its instances with one KEEPALIVE for its lease, which changes one timestamp.
While the lease is *held*, its members have no deadlines of their own. They need a *visit*, which
computes their deadlines again, only if the lease begins, lapses or returns, or if the rights of its
user may have changed. Visits run in steps, and change only memory; the registry calls `store` for
each pulse that a visit makes due.

This module does not decide when an agent is offline. `Agent.expect_heartbeat` does, and for the
instances of a roster `Instance.runs_until_ms`: after HEARTBEATS_MISSED_MAX intervals. A lease
lapses when the first of its members would (`plan`), so that their deadlines return in time.
docs/design/liveness.md has the rules.

An agent that the user may no longer manage leaves the lease. If a grant replaces the owner token of
an agent, the agent is not leased.
"""

from collections.abc import Callable, Container
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker_node.access.rules.principal import Author
from broker_node.base.holdings import holds
from broker_node.registry.agents import ONLINE, Agent, AgentTable
from broker_node.registry.deadlines import Deadlines
from broker_node.registry.instances import AgentChange
from broker_node.registry.pauses import Pauses
from broker_node.registry.pulses import GAP_MS_MIN, NEVER_MS, Lease, Pulse, Renewal
from broker_node.registry.records import PulseRow, Registration, Report, pulse_key
from broker_node.registry.roster import HEARTBEATS_MISSED_MAX, instance_of
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error

_VISITS_PER_SLICE: Final = internal_bound("registry.liveness.visits_per_slice", 64)  # 1 ms
# After this time, a loaded agent without a sign of life is silent, however rare its heartbeats.
_RESUMED_MS_MAX: Final = 600_000


class Rights(NamedTuple):
    """Who may renew an agent. The defaults are for a broker without access control."""

    policy: Callable[[], object] = lambda: None  # returns another object after each change
    # Returns the real time until which an author may manage an agent, or 0 if it may not.
    until_ms: Callable[[Author | None, str], float] = lambda _author, _name: inf


@holds(for_requests="_visits")
class Liveness:
    """The leases that have instances of this broker's agents.

    Each lease has at least one instance, so the limits of agents also bound their memory.
    """

    def __init__(
        self,
        table: AgentTable,
        clock: Clock,
        rights: Rights,
        *,
        pauses: Pauses,
        refresh: Callable[[Agent], None],
        call_soon: Callable[[Callable[[], None]], object],
    ) -> None:
        """`refresh` sets the deadlines of an agent, and calls `plan`."""
        self.leases: dict[bytes, Lease] = {}
        self._table = table
        self._clock = clock
        self._rights = rights
        self._pauses = pauses
        self._refresh = refresh
        self._call_soon = call_soon
        self._lapses: Deadlines[Lease] = Deadlines(lambda lease: lease.lapses_ms)
        self._visits: dict[Agent, None] = {}
        self._is_scheduled = False

    # --- Heartbeats -------------------------------------------------------------------------------

    def beat(self, change: AgentChange, instance_id: str, lease_key: bytes | None) -> None:
        """Count an accepted REGISTER or REPORT as a heartbeat of an instance.

        The instance joins the lease with `lease_key`. An empty key takes it out of its lease, and
        None leaves it there.
        """
        agent = change.agent
        if agent.gone or agent.is_unregistering:
            return
        pulse = agent.pulse = agent.pulse or Pulse()
        self.excuse(agent)
        previous_ms = max(pulse.beat_ms or agent.last_seen_ms, pulse.resumed_ms) or change.now_ms
        pulse.beat_ms, pulse.gap_ms = change.now_ms, max(GAP_MS_MIN, change.now_ms - previous_ms)
        lease = pulse.leases.get(instance_id)
        if lease is not None and lease_key not in (None, lease.key):
            self._detach(agent, pulse, instance_id, lease.seen_ms)
        if lease_key and instance_id not in pulse.leases:
            self._attach(agent, pulse, instance_id, lease_key)
        if lease_key:
            self._set_closed(pulse.leases[instance_id], 0)
        self.store(change)

    @staticmethod
    def count_report(agent: Agent, report: Report) -> None:
        """Learn the interval of an agent that reports without announcing heartbeats.

        Call this before `beat`.
        """
        if agent.pulse is not None and not report.heartbeat_s:
            has_same_status = (report.status or ONLINE) == agent.status
            agent.pulse.count_report(report.last_seen_ms, has_same_status=has_same_status)

    @staticmethod
    def forget_reports(agent: Agent) -> None:
        """Forget the learned interval: after a REGISTER, another program may run the agent."""
        if agent.pulse is not None:
            agent.pulse.steady_gaps = 0

    def renew(self, renewal: Renewal, now_ms: int) -> int:
        """Process a KEEPALIVE. Return the number of instances in its lease."""
        lease = self.leases.get(renewal.key)
        if lease is None:
            return 0
        if renewal.is_closed:
            # The end of an old connection does not count if the client has a newer one.
            if lease.connection in ("", renewal.connection):
                self._set_closed(lease, now_ms)
            return lease.count
        lease.previous_ms, lease.seen_ms = lease.seen_ms, now_ms
        lease.connection = renewal.connection
        policy = self._rights.policy()
        has_same_rights = lease.policy is policy and lease.author == renewal.author
        members_are_current = (
            lease.is_held and has_same_rights and self._clock.real_ms() < lease.rights_until_ms
        )
        if not members_are_current:
            lease.is_held, lease.span_ms = True, NEVER_MS  # the visits shorten it
            lease.author, lease.policy, lease.rights_until_ms = renewal.author, policy, inf
            self._visit_members(lease)
        self._set_closed(lease, 0)
        return lease.count

    def _set_closed(self, lease: Lease, closed_ms: int) -> None:
        if bool(closed_ms) != bool(lease.closed_ms):
            lease.closed_ms = closed_ms
            self._visit_members(lease)

    def has_due(self, now_ms: int) -> bool:
        """Return whether `lapse` has more to do."""
        return self._lapses.has_due(now_ms)

    def lapse(self, now_ms: int, limit: int) -> None:
        """Give the members of up to `limit` silent leases their deadlines."""
        lapsed = []
        for lease in list(self._lapses.pop_due(now_ms, limit)):
            lease.resumed_ms = self._pauses.resumed_ms(lease.seen_ms)
            if now_ms < lease.lapses_ms:
                self._lapses.update(lease)
            else:
                lease.is_held = False
                lapsed.append(lease)
        if lapsed:
            self._visit_members(*lapsed)

    def excuse(self, agent: Agent) -> bool:
        """Discount the broker's pauses for a running agent. Return whether its deadlines move."""
        if (pulse := agent.pulse) is None or not pulse.is_running:
            return False
        since_ms = max(agent.seen_ms, pulse.beat_ms, pulse.loaded_ms)
        before_ms = pulse.resumed_ms
        pulse.resumed_ms = max(before_ms, self._pauses.resumed_ms(since_ms) if since_ms else 0)
        return pulse.resumed_ms > before_ms

    def is_leased(self, name: str, instance_id: str, lease_key: bytes) -> bool:
        """Return whether a KEEPALIVE for this lease renews the instance."""
        agent = self._table.by_name.get(name)
        if agent is None or agent.pulse is None:
            return False
        lease = agent.pulse.leases.get(instance_id)
        return lease is not None and lease.key == lease_key

    def ask_for_report(self, agent: Agent, card: Registration) -> Registration:
        """Make a new primary report, and return its card with its last sign of life.

        The broker lacks the report of an instance that was not the primary. The instance leaves its
        lease, so its client misses it in the reply to the next KEEPALIVE, and reports.
        """
        pulse, instance_id = agent.pulse, instance_of(card)
        if pulse is None or instance_id not in pulse.leases:
            return card
        seen_ms = pulse.leases[instance_id].seen_ms
        self._detach(agent, pulse, instance_id, seen_ms)
        return replace(card, updated_ms=max(card.updated_ms, seen_ms))

    def resume(self, agent: Agent, now_ms: int) -> None:
        """Restore the pulse and the leases of an agent from its stored row.

        If the agent was running, only its former leader knew its last heartbeat, so its deadlines
        count from now.
        """
        if (pulse := agent.pulse) is None or (row := pulse.row) is None:
            return
        pulse.loaded_ms = pulse.resumed_ms = now_ms if pulse.is_running else row.resumed_ms
        agent.last_seen_ms = max(agent.last_seen_ms, row.last_seen_ms)
        if row.interval_ms:
            pulse.restore_interval(row.interval_ms)
        for instance_id, lease_key in row.leases.items():
            self._attach(agent, pulse, instance_id, lease_key)

    def forget(self, agent: Agent) -> None:
        """Drop the pulse of an agent from memory.

        If the agent runs, its client misses it in the reply to the next KEEPALIVE, and reports.
        """
        if (pulse := agent.pulse) is not None:
            self._keep_only(agent, pulse, ())
        agent.pulse = None
        self._visits.pop(agent, None)

    # --- Rows -------------------------------------------------------------------------------------

    def store(self, change: AgentChange) -> None:
        """Take ended instances out of their leases, and stage the row if it has changed."""
        agent, pulse = change.agent, change.agent.pulse
        if pulse is None or agent.is_unregistering:
            return
        if pulse.leases:
            running = (
                [change.sole_id]
                if agent.roster is None
                else {each.id for each in agent.roster.registered}
            )
            self._keep_only(agent, pulse, running)
        row = _row_of(agent, pulse, change.now_ms)
        if row != pulse.row:
            pulse.row = row
            change.write(pulse_key(agent.key), row)
            change.commit.then(self._on_stored, agent)
        self._refresh(agent)

    def _on_stored(self, failure: Mq9Error | None, agent: Agent) -> None:
        if failure is not None:
            self.forget(agent)
            self._refresh(agent)

    def plan(self, agent: Agent, now_ms: int) -> None:
        """Set when the row and the leases of an agent are due, from its new deadlines."""
        if (pulse := agent.pulse) is None:
            return
        row = _row_of(agent, pulse, now_ms)
        if row != pulse.row:
            pulse.due_ms = 0  # The stored row is outdated.
        elif row.last_seen_ms:
            pulse.due_ms = NEVER_MS  # The row already says that the agent is silent.
        else:
            pulse.due_ms = _silent_ms(agent, pulse)
        for instance_id, lease in pulse.leases.items():
            own = agent.roster.by_id.get(instance_id, agent) if agent.roster is not None else agent
            spans_s = (HEARTBEATS_MISSED_MAX * own.heartbeat_s, own.ttl_s)
            lease.span_ms = min([lease.span_ms, *(1000 * each for each in spans_s if each)])
            self._lapses.update(lease)

    # --- Members ----------------------------------------------------------------------------------

    def _attach(self, agent: Agent, pulse: Pulse, instance_id: str, lease_key: bytes) -> None:
        lease = self.leases.get(lease_key)
        if lease is None:
            lease = self.leases[lease_key] = Lease(lease_key)
        pulse.leases[instance_id] = lease
        lease.members[agent] = lease.members.get(agent, 0) + 1
        lease.count += 1
        lease.rights_until_ms = min(
            lease.rights_until_ms, self._rights.until_ms(lease.author, agent.name)
        )

    def _detach(self, agent: Agent, pulse: Pulse, instance_id: str, seen_ms: int) -> None:
        """Take an instance out of its lease. `seen_ms` is the last KEEPALIVE that counts for it."""
        agent.note_heartbeat(instance_id, seen_ms)
        lease = pulse.leases.pop(instance_id)
        lease.count -= 1
        lease.members[agent] -= 1
        if not lease.members[agent]:
            del lease.members[agent]
        if lease.gone:
            del self.leases[lease.key]
            self._lapses.drop_gone(len(self.leases))

    def _keep_only(self, agent: Agent, pulse: Pulse, instance_ids: Container[str]) -> None:
        for instance_id in [each for each in pulse.leases if each not in instance_ids]:
            self._detach(agent, pulse, instance_id, pulse.leases[instance_id].seen_ms)

    # --- Visits -----------------------------------------------------------------------------------

    def _visit_members(self, *leases: Lease) -> None:
        for lease in leases:
            self._visits.update(dict.fromkeys(lease.members))
        if not self._is_scheduled:
            self._step()

    def _step(self) -> None:
        for _ in range(min(len(self._visits), _VISITS_PER_SLICE)):
            self._visit(self._visits.popitem()[0])
        self._is_scheduled = bool(self._visits)
        if self._is_scheduled:
            self._call_soon(self._step)

    def _visit(self, agent: Agent) -> None:
        """Check the rights of an agent's leases, and compute its deadlines again."""
        pulse = agent.pulse
        assert pulse is not None, "`forget` cancels the visit"
        for instance_id, lease in list(pulse.leases.items()):
            until_ms = self._rights.until_ms(lease.author, agent.name) if lease.is_held else inf
            if until_ms:
                lease.rights_until_ms = min(lease.rights_until_ms, until_ms)
                agent.note_heartbeat(instance_id, lease.seen_ms)
            else:
                # The sender may not manage this agent, so its last KEEPALIVE does not count.
                self._detach(agent, pulse, instance_id, lease.previous_ms)
        if agent.roster is not None:
            agent.roster.due_ms = 0  # it may have another primary
        self._refresh(agent)


def _silent_ms(agent: Agent, pulse: Pulse) -> int:
    """Return the time at which the agent will have missed too many heartbeats."""
    since_ms = max(pulse.beat_ms, agent.last_seen_ms, pulse.resumed_ms)
    silent_ms = (
        agent.offline_ms
        if agent.offline_ms != NEVER_MS
        else since_ms + HEARTBEATS_MISSED_MAX * pulse.gap_ms
    )
    if max(pulse.beat_ms, agent.seen_ms) < pulse.loaded_ms:
        return min(silent_ms, pulse.resumed_ms + _RESUMED_MS_MAX)
    # the deadlines move only after the commit of a change
    return max(silent_ms, pulse.beat_ms + 1000 * HEARTBEATS_MISSED_MAX)


def _row_of(agent: Agent, pulse: Pulse, now_ms: int) -> PulseRow:
    """Return the row to store. A running agent's row has no times, so heartbeats write nothing."""
    leases = {instance_id: lease.key for instance_id, lease in pulse.leases.items()}
    if now_ms < _silent_ms(agent, pulse):
        return PulseRow(leases)
    return PulseRow(leases, agent.seen_ms, pulse.resumed_ms, pulse.learned_interval_ms)
