"""Attaches schedules to a broker."""

from typing import ClassVar, Final

from broker_node.core import (
    Broker,
    Command,
    Effect,
    Extension,
    KeyRules,
    Partition,
    Permission,
    Repeat,
    Scope,
    SlotChange,
    Table,
)
from broker_node.features.schedules import (
    schedule_list,
    schedule_pause,
    schedule_remove,
    schedule_run,
    schedule_set,
)
from broker_node.features.schedules.places import SchedulePlaces
from broker_node.features.schedules.schedules import Schedules
from broker_node.features.schedules.store import entry_key_with


class ScheduleExtension(Extension):
    """Adds the SCHEDULE commands, and lets each partition run the schedules of its mailboxes."""

    commands: ClassVar = {
        (b"SCHEDULE", b"SET"): Command(
            schedule_set.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.RECORDED,
        ),
        (b"SCHEDULE", b"LIST"): Command(
            schedule_list.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.READ,
        ),
        (b"SCHEDULE", b"PAUSE"): Command(
            schedule_pause.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.RECORDED,
        ),
        (b"SCHEDULE", b"REMOVE"): Command(
            schedule_remove.handle,
            Scope.ADDRESS,
            Permission.MANAGE,
            repeat=Repeat.ALWAYS,
            effect=Effect.RECORDED,
        ),
        (b"SCHEDULE", b"RUN"): Command(
            schedule_run.handle, Scope.ADDRESS, Permission.MANAGE, effect=Effect.RECORDED
        ),
    }
    counters: ClassVar = {
        "schedule_failures": "Scheduled runs that could not send their message.",
        "schedule_runs": "Scheduled runs that sent their message.",
        "schedule_skips": "Times that a schedule left out one or more runs.",
    }
    gauges: ClassVar = {
        "schedules_skipping": "Schedules that have skipped three runs or more for one open task."
    }

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        self._places = broker.parts.add(SchedulePlaces())

    def open(self, partition: Partition) -> Schedules:
        schedules = Schedules(
            partition.writer, partition.sends, self._places, partition.tasks.store.find
        )
        partition.reclaimer.before_deletion[Table.SCHEDULE] = schedules.store.stage_removal
        return schedules

    def measure(self, gauge: str) -> float:  # there is only one
        partitions = self.broker.cluster.partitions()
        return sum(each.parts[Schedules].count_skipping() for each in partitions)

    @classmethod
    def key_rules(cls, change: SlotChange) -> KeyRules:
        return {Table.SCHEDULE: lambda key: [entry_key_with(key, change.new_id)]}


EXTENSION: Final = ScheduleExtension
