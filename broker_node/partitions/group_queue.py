"""Presents a mailbox as the queue of one consumer group.

An extension that limits or purges the waiting messages uses this, and so needs no cursor and no row
of its own. A message *waits* if the group has not got it yet, or has returned it.
"""

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox, MessageRef
from broker_node.mailbox.reading.waiting import count_waiting, first_waiting, returned_to, withhold
from broker_node.mailbox.state.delivery import DELAYED, Delivery
from broker_node.mailbox.state.fetch_request import FetchParams
from broker_node.mailbox.state.group import Group
from broker_node.partitions.partition import Partition
from broker_node.storage.records import message_size
from mq9.protocol.headers import task_in
from mq9.protocol.message import StoredMessage


class GroupQueue:
    """A view of one group's waiting messages. It has no state; changes go into the open batch."""

    __slots__ = ("_name", "mailbox", "partition")

    def __init__(self, partition: Partition, mailbox: Mailbox, group_name: str) -> None:
        self.partition = partition
        self.mailbox = mailbox
        self._name = group_name

    def create_group(self) -> None:
        """Create the group, so that the mailbox keeps its messages for it from now on."""
        self.partition.groups.create_group(self.mailbox, None, FetchParams(0, self._name))

    def ask_for_capacity(self) -> None:
        """Make the waiting consumers fetch again, so the mailbox's rules learn their capacity."""
        self.partition.fetcher.end_feed_waits(self.mailbox, self._name)

    # --- Reading ----------------------------------------------------------------------------------

    def count(self) -> int:
        """Return the number of waiting messages, including staged ones."""
        return count_waiting(self.partition.groups, self.mailbox, self._name)

    def count_staged(self) -> int:
        """Return the number of new messages whose commit has not returned yet."""
        mailbox = self.mailbox
        return mailbox.last_id - mailbox.visible_id if mailbox.staged_ops else 0

    def first(self, tier: int) -> tuple[Group, Delivery] | None:
        """Return the next waiting message of a tier, without taking it, or None."""
        return first_waiting(self.partition.groups, self.mailbox, self._name, tier)

    def reached_id(self, tier: int) -> int:
        """Return the highest id that the group has got in this tier; 0 if there is no group."""
        group = self.partition.groups.find(self.mailbox, self._name)
        return 0 if group is None else group.tiers[tier].last_delivered_id

    def returned(self) -> list[Delivery]:
        """Return the waiting messages that the group has already reached: see `reached_id`."""
        group = self.partition.groups.find(self.mailbox, self._name)
        return [] if group is None else returned_to(group)

    def read(self, delivery: Delivery) -> StoredMessage | None:
        """Return the message of a delivery, or None if it was deleted or has expired."""
        return self.partition.reader.read(
            self.mailbox, delivery.tier, delivery.msg_id, self.partition.clock.wall_ms()
        )

    # --- Changing ---------------------------------------------------------------------------------

    def withhold(self, group: Group, delivery: Delivery) -> None:
        """Keep a message from the consumers of this group. After a restart, it waits again."""
        withhold(group, delivery)

    def is_withheld(self, group: Group, delivery: Delivery) -> bool:
        """Return whether a withheld message still is so: neither it nor its group was removed."""
        return self.mailbox.has_group(group) and delivery.state == DELAYED

    def skip(self, group: Group, delivery: Delivery) -> None:
        """Acknowledge the message for this group. Other groups keep it."""
        self.partition.groups.stage_changes(self.mailbox, group, group.untrack(delivery.msg_id))

    def discard(self, delivery: Delivery, reason: str) -> bool:
        """Delete a message for all groups, and cancel its task. Returns False if it was gone."""
        partition, mailbox = self.partition, self.mailbox
        tier, msg_id = delivery.tier, delivery.msg_id
        message = self.read(delivery)
        with mailbox.backend.commit.atomic():
            if message is not None:
                task = task_in(message.header)
                if task and partition.is_needed(mailbox, task, msg_id):
                    cancel_reason = f"its queue has removed the message: {reason}"
                    partition.tasks.cancel(mailbox, task, cancel_reason, ignore_result)
                stored = MessageRef(
                    tier, msg_id, message_size(message), message.expires_ms, message.key
                )
                partition.deleter.stage(mailbox, stored)
            partition.deleter.on_deleted(mailbox, MessageRef(tier, msg_id, 0))
            mailbox.after_commit(ignore_result)
        return message is not None
