"""Changes the rosters of agents, and their rows.

Several processes, its *instances*, can run one agent. Each has its own card, and the agent shows
the card of the *primary*: the newest instance that runs, preferring available ones. So a deployment
shows its new card at once, and a rollback shows the old one again.

An agent with one instance has no roster and no instance rows. The roster is created when a second
instance appears, and dissolved when one is left. An instance that misses its heartbeats *lapses*:
it loses its card, but keeps its place for a while, so that it does not become the newest by
registering again.

After each change, the registry calls `settle`, and registers the card that it returns.
docs/design/liveness.md#instances has the rules.

With several instances, each has a row with its registration, which counts for the quota. So a
rollback restores the older card without a request. Only the report of the primary is stored.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from broker_node.registry.agents import Agent, AgentTable
from broker_node.registry.clients import Presence
from broker_node.registry.commits import Commit
from broker_node.registry.pauses import Pauses
from broker_node.registry.records import InstanceRow, Registration, Report, instance_key, pack
from broker_node.registry.requests import AgentBody
from broker_node.registry.roster import (
    FIRST_PLACE,
    UNNAMED,
    Instance,
    Roster,
    instance_of,
    label_in,
    stored_label,
)
from broker_node.registry.rows import is_repeated, read_instance, read_report, read_roster
from broker_node.storage.interface import Store, Table
from mq9.common.config.limits import AGENT_INSTANCES_MAX
from mq9.errors import Mq9Error, error


class AgentChange(NamedTuple):
    """A change of one agent."""

    agent: Agent
    commit: Commit
    now_ms: int
    staged: Registration | None  # its newest registration, if this is not active yet

    @property
    def sole_id(self) -> str:
        """The id of the only instance of an agent without a roster."""
        return self.agent.instance if self.staged is None else instance_of(self.staged)

    def write(self, key: bytes, record: Struct | None) -> int:
        """Stage a row of the agent, or its removal. Returns its size."""
        value = b"" if record is None else pack(key, record)
        if value:
            self.commit.batch.put(Table.AGENT, key, value)
        else:
            self.commit.batch.delete(Table.AGENT, key)
        self.agent.writes += 1
        self.commit.then(self._on_written)
        return len(value)

    def _on_written(self, _failure: Mq9Error | None) -> None:
        self.agent.writes -= 1

    def then(self, done: Callable[..., None], *args: Any) -> None:
        """Call `done` when the agent's changes are durable, or at once if it has none.

        This avoids an empty commit, which in a cluster is a write too.
        """
        if self.agent.writes or self.staged is not None:
            self.commit.then(done, *args)
        else:
            done(None, *args)


class Instances:
    """The instances of the agents that this broker leads."""

    def __init__(
        self,
        table: AgentTable,
        store: Store,
        *,
        pauses: Pauses,
        default_heartbeat_s: int,
        current: Callable[[str], Registration | None],
    ) -> None:
        """`current` returns the newest accepted registration of a name."""
        self.limit = AGENT_INSTANCES_MAX  # for each agent
        self._table = table
        self._store = store
        self._pauses = pauses
        self._heartbeat_s = default_heartbeat_s
        self._current = current

    def summary(self, body: AgentBody) -> dict[str, Any]:
        """Return the fields about instances in the reply to this REGISTER."""
        if not label_in(body.fields, "instance"):
            return {}
        agent = self._table.by_name.get(body.name)
        if agent is None or agent.roster is None:
            return {"instances": 1}
        program = label_in(body.fields, "program")
        others = sorted({each.program for each in agent.roster.registered} - {"", program})
        fields: dict[str, Any] = {"instances": agent.instance_count}
        if program and others:
            fields["other_programs"] = others
        return fields

    # --- Requests ---------------------------------------------------------------------------------

    def register(
        self,
        change: AgentChange,
        card: Registration,
        current: Registration | None,
        presence: Presence,
    ) -> bool:
        """Record a REGISTER. Return whether its card becomes the agent's. Raises LIMIT_EXCEEDED."""
        agent, instance_id = change.agent, instance_of(card)
        # With a new owner, the cards of earlier instances must never return.
        if current is None or current.owner_hash != card.owner_hash:
            self._dissolve(change)
            return True
        if not instance_id:
            self._replace_card(change, card)
            return True
        roster = agent.roster
        if roster is None:
            if change.sole_id in ("", instance_id):
                return True
            roster = self._create_roster(change, current)
        instance = self._admit(change, roster, instance_id)
        instance.seen_ms, instance.presence = change.now_ms, presence
        if not is_repeated(card, self._card_of(agent, instance)):
            self._write(change, instance, card)
        self._lapse_silent(change, roster)
        if roster.primary is not instance:
            return False
        roster.shown = instance
        return True

    def reporter(self, change: AgentChange, body: AgentBody) -> Instance | None:
        """Return the instance that a REPORT renews, or None if the agent needs no roster.

        Raises AGENT_NOT_FOUND if the instance has no card, which makes its client register again.
        """
        roster, instance_id = change.agent.roster, label_in(body.fields, "instance")
        if roster is None:
            is_another = bool(instance_id) and change.sole_id not in ("", UNNAMED, instance_id)
            if not is_another:
                return None
            current = self._current(change.agent.name)
            if current is None:
                return None
            roster = self._create_roster(change, current)
        instance = roster.by_id.get(instance_id or UNNAMED)
        if instance is not None and instance.has_card:
            return instance
        if not instance_id:
            return roster.primary
        if instance is None:
            self._write(change, self._add(change, roster, instance_id, is_newest=False), None)
            self._update_table(change, roster)
        raise error("AGENT_NOT_FOUND")

    def renew(
        self, change: AgentChange, instance: Instance, report: Report, presence: Presence
    ) -> bool:
        """Record the REPORT of an instance. Return whether its status or intervals have changed.

        If they have not, the report needs no row, and affects no other instance.
        """
        instance.seen_ms = change.agent.last_seen_ms = change.now_ms
        if not instance.presence.is_connected:
            instance.presence = presence
        is_same = (
            instance.status == report.status
            and instance.heartbeat_s == report.heartbeat_s
            and instance.ttl_s == report.ttl_s
        )
        if not is_same and (card := self._card_of(change.agent, instance)) is not None:
            self._write(change, instance, _as_reported(card, report))
        instance.program = stored_label(report, "program") or instance.program
        change.agent.run_until(self._end_ms(change.agent, instance, change.now_ms))
        return not is_same

    def unregister(self, change: AgentChange, body: AgentBody, presence: Presence) -> bool:
        """End the instance that an UNREGISTER means, and return True if another one runs.

        False means that the whole agent ends. Raises AGENT_NOT_FOUND for an unknown instance.
        """
        roster, instance_id = change.agent.roster, label_in(body.fields, "instance")
        if body.fields.get("release") is True:
            return False
        known = [change.sole_id or instance_id] if roster is None else roster.by_id
        if instance_id and instance_id not in known:
            raise error("AGENT_NOT_FOUND")
        if roster is None:
            return False
        instance = roster.by_id.get(instance_id) or roster.on_connection(presence)
        if instance is None and body.has_name and body.mailbox:
            instance = roster.shown
        if instance is None or self._running(change, roster) <= {instance}:
            return False
        self._remove(change, roster, instance)
        return True

    def stop(self, change: AgentChange, body: AgentBody, current: Registration) -> bool:
        """Mark an ending agent as stopped, if routing should keep its card. Return whether it did.

        Routing keeps the card if the agent's program has ended, because it will probably start
        again.
        """
        if current.is_temporary:
            return False
        agent = change.agent
        is_older_client = body.has_name and bool(body.mailbox) and change.now_ms < agent.offline_ms
        has_instance_id = change.sole_id not in ("", UNNAMED)
        is_program = has_instance_id and (is_older_client or "instance" in body.fields)
        is_active = self._table.registered(agent.name) is agent
        has_capacity = is_active and self._table.stopped.has_capacity(agent.account)
        if not (is_program and has_capacity and current.ttl_s):
            return False
        self._dissolve(change)
        self._table.stop(agent, change.now_ms)
        return True

    # --- Consequences -----------------------------------------------------------------------------

    def settle(self, change: AgentChange) -> Registration | None:
        """Let silent instances lapse. Return the primary's card if the agent shows another one."""
        agent, roster, card = change.agent, change.agent.roster, None
        if roster is None or agent.is_stopped:
            return None
        self._lapse_silent(change, roster)
        while (primary := roster.primary) is not None and primary is not roster.shown:
            card = self._card_of(agent, primary)
            if card is None:  # its row is corrupt
                self._write(change, primary, None)
            else:
                roster.shown, agent.presence = primary, primary.presence
                card = replace(card, updated_ms=max(card.updated_ms, primary.seen_ms))
        if len(roster.by_id) > 1:
            self._update_table(change, roster)
        else:
            self._dissolve(change)
        return card

    def runs_until_ms(self, agent: Agent, roster: Roster, now_ms: int) -> int:
        """Return when the last instance lapses without a further sign of life."""
        return max((self._end_ms(agent, each, now_ms) for each in roster.registered), default=0)

    def _end_ms(self, agent: Agent, instance: Instance, now_ms: int) -> int:
        since_ms = max(instance.since_ms, agent.leased_ms(instance.id))
        if agent.pulse is not None and agent.pulse.is_running:
            since_ms = max(since_ms, self._pauses.resumed_ms(since_ms))
        return instance.runs_until_ms(self._heartbeat_s, now_ms, since_ms)

    def _running(self, change: AgentChange, roster: Roster) -> set[Instance]:
        return {
            each
            for each in roster.registered
            if self._end_ms(change.agent, each, change.now_ms) > change.now_ms
        }

    def _lapse_silent(self, change: AgentChange, roster: Roster) -> None:
        """Take the cards of silent instances, and remove those that have been silent for long."""
        kept = self._running(change, roster)
        if not kept:
            # The agent still needs a card, so the instance that it shows stays.
            kept = {each for each in roster.registered if each is roster.shown}
        for instance in [each for each in roster.by_id.values() if each not in kept]:
            if instance.forgotten_ms <= change.now_ms:
                self._remove(change, roster, instance)
            elif instance.has_card:
                self._write(change, instance, None)

    def _update_table(self, change: AgentChange, roster: Roster) -> None:
        """Tell the table the size of the rows, and when `settle` is due."""
        ends = [self._end_ms(change.agent, each, change.now_ms) for each in roster.registered]
        ends += [each.forgotten_ms for each in roster.by_id.values() if not each.has_card]
        roster.due_ms = min((end_ms for end_ms in ends if end_ms > change.now_ms), default=0)
        self._table.set_roster(change.agent, roster)

    # --- Members ----------------------------------------------------------------------------------

    def _create_roster(self, change: AgentChange, current: Registration) -> Roster:
        """Create a roster with the agent's only instance, because a second one has appeared."""
        agent, is_active = change.agent, change.staged is None
        if is_active:
            seen_ms, loaded_ms = agent.last_seen_ms, agent.expected_since_ms
        else:
            seen_ms, loaded_ms = current.updated_ms, 0
        first = Instance(
            change.sole_id,
            FIRST_PLACE,
            seen_ms=seen_ms,
            loaded_ms=loaded_ms,
            presence=agent.presence,
        )
        roster = agent.roster = Roster({first.id: first}, shown=first)
        report = read_report(self._store, agent.key) if is_active else None
        self._write(change, first, current if report is None else _as_reported(current, report))
        if report is not None:
            first.program = stored_label(report, "program") or first.program
        return roster

    def _admit(self, change: AgentChange, roster: Roster, instance_id: str) -> Instance:
        """Return the instance for a REGISTER. A new one becomes the newest."""
        instance = roster.by_id.get(instance_id)
        if instance is not None and instance_id == UNNAMED:  # it may be another process
            self._remove(change, roster, instance)
            instance = None
        return instance or self._add(change, roster, instance_id, is_newest=True)

    def _add(
        self, change: AgentChange, roster: Roster, instance_id: str, *, is_newest: bool
    ) -> Instance:
        """Add an instance. In a full roster, it replaces the oldest lapsed one."""
        if len(roster.by_id) >= self.limit:
            lapsed = [each for each in roster.by_id.values() if not each.has_card]
            if not lapsed:
                raise error("LIMIT_EXCEEDED", reason=f"{self.limit} instances run this agent")
            self._remove(change, roster, min(lapsed, key=lambda each: each.since_ms))
        return roster.add(instance_id, change.now_ms, is_newest=is_newest)

    def _replace_card(self, change: AgentChange, card: Registration) -> None:
        """Give the shown instance a card from a client that is no instance itself."""
        roster = change.agent.roster
        if roster is None or roster.shown is None or not self._running(change, roster):
            self._dissolve(change)
        else:
            self._write(change, roster.shown, replace(card, heartbeat_s=roster.shown.heartbeat_s))

    def _dissolve(self, change: AgentChange) -> None:
        """Delete the roster of an agent and its rows, if it has one."""
        if (roster := change.agent.roster) is not None:
            for instance in list(roster.by_id.values()):
                self._remove(change, roster, instance)
            self._table.set_roster(change.agent, None)

    # --- Rows -------------------------------------------------------------------------------------

    def _card_of(self, agent: Agent, instance: Instance) -> Registration | None:
        row = instance.staged or read_instance(self._store, agent.key, instance.place)
        return row.card if row is not None else None

    def _write(self, change: AgentChange, instance: Instance, card: Registration | None) -> None:
        row = instance.staged = InstanceRow(instance.id, instance.place, card)
        instance.apply(card, change.write(instance_key(change.agent.key, instance.place), row))
        change.commit.then(self._on_stored, change, instance, row)

    def _remove(self, change: AgentChange, roster: Roster, instance: Instance) -> None:
        del roster.by_id[instance.id]
        change.write(instance_key(change.agent.key, instance.place), None)
        change.commit.then(self._on_stored, change, instance, None)

    def _on_stored(
        self,
        failure: Mq9Error | None,
        change: AgentChange,
        instance: Instance,
        row: InstanceRow | None,
    ) -> None:
        if instance.staged is row:
            instance.staged = None
        if failure is not None and not change.agent.gone:
            # The roster in memory is ahead of the store, so return to the stored one.
            self._table.set_roster(change.agent, read_roster(self._store, change.agent.key))
            change.agent.expect_instances(change.now_ms)


def _as_reported(card: Registration, report: Report) -> Registration:
    return replace(card, status=report.status, heartbeat_s=report.heartbeat_s, ttl_s=report.ttl_s)
