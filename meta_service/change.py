"""The view of the cluster, one change to it, and the invariants that every change must keep.

A rule changes copies that a `Change` hands out. The state machine takes the copies over after the
rule has returned and the invariants hold (`check`), so a command that is refused or fails changes
nothing.

Each slot has a record, but rules change only the record of the first slot in a shard.
`Change.finish` copies it to the other slots of that shard.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from meta_service.api.shards import shard_of, shards_in
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.versions import runs_of
from mq9.common.config.features import STORED_VIEWS
from mq9.common.config.limits import META_RUNS_MAX

# A restored service does not know which epochs, versions and incarnations it has given out since
# its backup. It skips this many, so that it uses none of them again.
SKIPPED_NUMBERS: Final = 1000


@dataclass(slots=True)
class View:
    """Brokers, slots and configuration. The messages in it are never changed, only replaced."""

    config: meta.ClusterConfig = field(default_factory=meta.ClusterConfig)
    brokers: dict[str, meta.Broker] = field(default_factory=dict)
    slots: dict[int, meta.Slot] = field(default_factory=dict)
    # By shard: the last committed position that its leader has reported. Watchers do not get these.
    marks: dict[int, meta.LogPosition] = field(default_factory=dict)

    @property
    def is_bootstrapped(self) -> bool:
        return bool(self.config.cluster_id)

    def shards(self) -> list[meta.Slot]:
        """Return the first slot of each shard, in slot order."""
        return sorted(shards_in(self.slots.values()), key=lambda slot: slot.slot)

    def runs(self) -> list[meta.ViewVersion]:
        """Return the runs of changes that this view contains (meta_service/api/versions.py)."""
        return runs_of(self.config, self.brokers.values(), self.slots.values())

    def is_serving(self, broker: str) -> bool:
        """Whether the broker is known and not fenced."""
        return broker in self.brokers and self.brokers[broker].state != meta.FENCED

    def has_session(self, broker: str, incarnation: int) -> bool:
        """Whether this incarnation of the broker is the one that serves."""
        return self.is_serving(broker) and self.brokers[broker].incarnation == incarnation

    def can_stay_leader(self, shard: meta.Slot, broker: str) -> bool:
        """Whether a replica serves, and is neither being removed nor drained."""
        is_leaving = broker in shard.removing or self.brokers[broker].drain
        return not is_leaving and self.is_serving(broker)


class RuleBroken(Exception):
    """A faulty rule would break an invariant. The state machine logs this, and changes nothing."""


class Refused(Exception):
    """The present state does not allow the command."""

    def __init__(self, outcome: meta.Outcome, text: str) -> None:
        super().__init__(text)
        self.outcome = outcome


class Change:
    """The copies that one command changes."""

    def __init__(self, view: View, rev: int, run: int = 0) -> None:
        """`run` is the id of the meta process that has proposed the command."""
        self.before = view
        self.rev = rev
        self.run = run
        self.config_after: meta.ClusterConfig | None = None
        self.brokers: dict[str, meta.Broker] = {}
        self.slots: dict[int, meta.Slot] = {}
        self.marks: dict[int, meta.LogPosition] = {}
        self.forgotten: list[str] = []  # names of removed brokers
        # The shards whose new leader was elected by a comparison of logs (elections.py).
        self.compared: set[int] = set()
        # Records taken from a broker's view (learning.py). `check` uses them as the old state.
        self.learned: dict[int, meta.Slot] = {}
        self.shortened: set[int] = set()  # slots whose new leader may lack committed entries
        self.may_lose_data = False  # new slots have no data, and an operator may give data up

    def config(self) -> meta.ClusterConfig:
        """Return the copy of the configuration that the rule may change."""
        if self.config_after is None:
            self.config_after = meta.ClusterConfig()
            self.config_after.CopyFrom(self.before.config)
            self.config_after.mod_rev = self.rev
        return self.config_after

    def _peek_config(self) -> meta.ClusterConfig:
        return self.config_after or self.before.config

    def has_feature(self, level: int) -> bool:
        """Whether the cluster has reached a feature level, with the changes so far."""
        return self._peek_config().feature_level >= level

    def version(self) -> meta.ViewVersion:
        """Return the version of this change; empty below the feature level STORED_VIEWS."""
        if not self.run or not self.has_feature(STORED_VIEWS):
            return meta.ViewVersion()
        runs = self._peek_config().runs
        if not runs:
            number = 1
        elif runs[-1].run == self.run:
            number = runs[-1].number
        else:
            number = runs[-1].number + 1  # Another process proposes, so a new run begins.
        return meta.ViewVersion(number=number, run=self.run, rev=self.rev)

    def stamp(self, field: meta.ViewVersion) -> None:
        """Set a field of a changed message to the version of this change, if it has one."""
        version = self.version()
        if version.number:
            field.CopyFrom(version)

    def peek_broker(self, name: str) -> meta.Broker | None:
        """Return a broker with the changes so far. The caller must not change it."""
        return self.brokers.get(name) or self.before.brokers.get(name)

    def broker(self, name: str) -> meta.Broker:
        """Return the copy of a broker that the rule may change. Raises Refused if it is unknown."""
        if name not in self.brokers:
            if name not in self.before.brokers:
                raise Refused(meta.INVALID, f"there is no broker {name}")
            self.brokers[name] = meta.Broker()
            self.brokers[name].CopyFrom(self.before.brokers[name])
            self.brokers[name].mod_rev = self.rev
        return self.brokers[name]

    def peek_slot(self, number: int) -> meta.Slot:
        """Return the record of the slot's shard, with the changes so far.

        The caller must not change it. Raises Refused if there is no such slot.
        """
        slot = self.slots.get(number) or self.before.slots.get(number)
        if slot is None:
            raise Refused(meta.INVALID, f"there is no slot {number}")
        return self.peek_slot(number - slot.slots_before) if slot.slots_before else slot

    def slot(self, number: int) -> meta.Slot:
        """Return the copy of the shard's record that the rule may change. It has a new `ver`."""
        before = self.peek_slot(number)
        number = before.slot
        if number not in self.slots:
            self.slots[number] = meta.Slot()
            self.slots[number].CopyFrom(before)
            self.slots[number].mod_rev = self.rev
            self.slots[number].ver += 1
        return self.slots[number]

    def slot_at(self, number: int, epoch: int, ver: int) -> meta.Slot:
        """Like `slot`, but raise Refused STALE if the shard has another epoch or version."""
        slot = self.peek_slot(number)
        if (slot.epoch, slot.ver) != (epoch, ver):
            raise Refused(meta.STALE, f"slot {number} is at epoch {slot.epoch}, version {slot.ver}")
        return self.slot(number)

    def finish(self) -> None:
        """Add what follows from the rule's changes: versions, and the other slots of each shard."""
        for slot in self.slots.values():
            before = self.before.slots.get(slot.slot)
            if before is None or slot.epoch != before.epoch:
                self.stamp(slot.epoch_began)
        self._list_run()
        self._copy_to_shards()

    def _list_run(self) -> None:
        """At the first change of a run, list it, and record where the previous run has ended."""
        version, listed = self.version(), self._peek_config().runs
        has_changed = self.config_after is not None or self.brokers or self.slots
        is_listed = bool(listed) and listed[-1].number == version.number
        if has_changed and version.number and not is_listed:
            self.set_runs([*self.before.runs(), version])

    def set_runs(self, runs: list[meta.ViewVersion]) -> None:
        """Replace the list of runs."""
        config = self.config()
        config.ClearField("runs")
        config.runs.extend(runs[-META_RUNS_MAX:])

    def _copy_to_shards(self) -> None:
        """Give the other slots of each changed shard the state of the first one."""
        for first in shards_in(self.slots.values()):
            for place, number in enumerate(shard_of(first)[1:], 1):
                copy = self.slots[number] = meta.Slot()
                copy.CopyFrom(first)
                copy.slot = number
                copy.slots_before = place
                copy.slots_after = first.slots_after - place

    def is_serving(self, name: str) -> bool:
        """Whether the broker is known and not fenced."""
        broker = self.peek_broker(name)
        return broker is not None and broker.state != meta.FENCED

    def has_session(self, name: str, incarnation: int) -> bool:
        """Whether the broker is in this incarnation and not fenced."""
        broker = self.peek_broker(name)
        return (
            broker is not None and broker.incarnation == incarnation and broker.state != meta.FENCED
        )

    def check_session(self, name: str, incarnation: int) -> None:
        """Raises Refused STALE if the broker does not have this session."""
        if not self.has_session(name, incarnation):
            raise Refused(meta.STALE, f"{name} has no session {incarnation}")


def start_epoch(slot: meta.Slot, leader: str, hold_ms: int = 0) -> None:
    """Give the slot a new epoch with this leader. An empty name leaves it without one."""
    slot.primary = leader
    slot.epoch += 1
    slot.ClearField("reports")
    # If the previous leader was elected early, it may still hold deliveries because of the leader
    # before it.
    slot.hold_ms = max(hold_ms, slot.hold_ms) if hold_ms else 0


def start_epoch_by_data(change: Change, slot: meta.Slot, leader: str) -> None:
    """Elect a broker that has restarted with its data.

    The meta service may have been restored since the last such election. Then a broker that is
    still off can have entries in the next epochs, and two different entries must never have the
    same epoch and offset.
    """
    version = change.version()
    if version.number and slot.used.run != version.run:
        slot.epoch += SKIPPED_NUMBERS
    start_epoch(slot, leader)
    change.stamp(slot.used)


def holders(slot: meta.Slot) -> list[str]:
    """Return the brokers that have stored every committed entry of the slot."""
    return [*slot.isr, *slot.eligible]


def check(change: Change) -> None:
    """Check the invariants of the slots that a command changed. Raises RuleBroken.

    docs/design/meta-service.md#guarantees has their numbers.
    """
    for number, after in sorted(change.slots.items()):
        before = change.learned.get(number) or change.before.slots.get(number) or meta.Slot()
        first_slot = number - after.slots_before
        is_clean = not change.may_lose_data and first_slot not in change.compared
        for invariant, holds in _invariants(before, after, is_clean=is_clean).items():
            if not holds:
                raise RuleBroken(f"{invariant}; slot {number} before: {before}; after: {after}")


def _invariants(before: meta.Slot, after: meta.Slot, *, is_clean: bool) -> Mapping[str, bool]:
    """Return whether each invariant holds, by the text that describes its violation.

    A change is clean if it must rely on the in-sync set alone: it neither follows a comparison of
    logs nor may lose data.
    """
    is_same_leader = before.primary == after.primary
    is_new_leader = bool(after.primary) and not is_same_leader
    old_holders, isr = set(holders(before)), set(after.isr)
    replicas = {*after.replicas, *after.adding}
    elects_from_outside = is_new_leader and after.primary not in before.isr
    drops_all_holders = bool(before.isr) and old_holders.isdisjoint(isr)
    return {
        "I2: another leader in the same epoch": is_same_leader or after.epoch > before.epoch,
        "I2: an epoch or version went back": after.epoch >= before.epoch and after.ver > before.ver,
        "I2: a leader outside the in-sync set": not after.primary or after.primary in isr,
        "I4: a leader that was not in sync": not (is_clean and elects_from_outside),
        "I4: no member of the in-sync set is left": not (is_clean and drops_all_holders),
        "I4: an eligible replica that was no holder, or is in sync": (
            set(after.eligible) <= old_holders - isr
        ),
        "I4: a leader without data": not after.primary or not after.lost_disk,
        "replicas without an in-sync set, or a member that is no replica": (
            set(holders(after)) <= replicas and bool(isr) == bool(replicas)
        ),
    }
