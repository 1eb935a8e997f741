"""`GroupQueue`: a mailbox as the queue of one consumer group, for an extension that limits or purges the waiting messages.

A message *waits* if the group has not got it yet, or has returned it. The extension needs no cursor and no row for this.
"""

from __future__ import annotations

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox, MessageRef
from broker_node.mailbox.reading.delivery import DELAYED, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import FetchParams
from broker_node.mailbox.reading.waiting import count_waiting, first_waiting, returned_to, withhold
from broker_node.partitions.partition import Partition
from broker_node.storage.records import message_size
from mq9.protocol.headers import task_in
from mq9.protocol.message import StoredMessage


class GroupQueue:
    """It has no state of its own. Its changes are in the open batch of the mailbox."""

    __slots__ = ("_name", "mailbox", "partition")

    def __init__(self, partition: Partition, mailbox: Mailbox, group_name: str) -> None:
        self.partition = partition
        self.mailbox = mailbox
        self._name = group_name

    def create_group(self) -> None:
        """From now on, the mailbox keeps its messages for this group."""
        self.partition.groups.create_group(self.mailbox, None, FetchParams(0, self._name))

    def ask_for_room(self) -> None:
        """The waiting consumers fetch again, and so tell their room to the rules of the mailbox."""
        self.partition.fetcher.end_feed_waits(self.mailbox, self._name)

    # --- Reading --------------------------------------------------------------------------------------------------

    def count(self) -> int:
        """The number of waiting messages, with the staged ones."""
        return count_waiting(self.partition.groups, self.mailbox, self._name)

    def count_staged(self) -> int:
        """The number of new messages whose commit has not returned yet."""
        mailbox = self.mailbox
        return mailbox.last_id - mailbox.visible_id if mailbox.staged_ops else 0

    def first(self, tier: int) -> tuple[Group, Delivery] | None:
        """The next message of a tier. It continues to wait."""
        return first_waiting(self.partition.groups, self.mailbox, self._name, tier)

    def reached_id(self, tier: int) -> int:
        """The group has got no later message of this tier."""
        group = self.partition.groups.find(self.mailbox, self._name)
        return 0 if group is None else group.tiers[tier].last_delivered_id

    def returned(self) -> list[Delivery]:
        """The waiting messages up to `reached_id`."""
        group = self.partition.groups.find(self.mailbox, self._name)
        return [] if group is None else returned_to(group)

    def read(self, delivery: Delivery) -> StoredMessage | None:
        """None: the message was deleted, or has expired."""
        return self.partition.reader.read(
            self.mailbox, delivery.tier, delivery.msg_id, self.partition.clock.wall_ms()
        )

    # --- Changing -------------------------------------------------------------------------------------------------

    def withhold(self, group: Group, delivery: Delivery) -> None:
        """No consumer of this group gets the message any more. After a restart, it waits again."""
        withhold(group, delivery)

    def is_withheld(self, group: Group, delivery: Delivery) -> bool:
        """False if the message or its group was removed after `withhold`."""
        return self.mailbox.has_group(group) and delivery.state == DELAYED

    def skip(self, group: Group, delivery: Delivery) -> None:
        """Acknowledge the message for this group. Other groups keep it."""
        self.partition.groups.stage_changes(self.mailbox, group, group.untrack(delivery.msg_id))

    def discard(self, delivery: Delivery, reason: str) -> bool:
        """Delete a message for all groups, and cancel its task. False: it was gone."""
        partition, mailbox = self.partition, self.mailbox
        tier, msg_id = delivery.tier, delivery.msg_id
        message = self.read(delivery)
        with mailbox.backend.commit.atomic():
            if message is not None:
                task = task_in(message.header)
                if task and partition.is_needed(mailbox, task, msg_id):
                    partition.tasks.cancel(
                        mailbox, task, f"its queue has removed the message: {reason}", ignore_result
                    )
                stored = MessageRef(
                    tier, msg_id, message_size(message), message.expires_ms, message.key
                )
                partition.deleter.stage(mailbox, stored)
            partition.deleter.on_deleted(mailbox, MessageRef(tier, msg_id, 0))
            mailbox.after_commit(ignore_result)
        return message is not None
