"""Passes the members of a consumer group to its next coordinator, in a planned change of leader.

The old coordinator stores one row per group, and the next one takes it at the first request. The
row has no subscriptions and no assignments, because the names of topics can contain owner tokens.
The members know their partitions, and send their subscriptions again in each rebalance.

Storing every generation would also cover crashes, but a restored backup would then wait for members
that are long gone.
"""

from typing import Final

import msgspec

from broker_node.core import Partition, Table, ignore_result, verified_payload, with_checksum
from broker_node.protocols.kafka.groups import Group, GroupName, Member, MemberOwner
from broker_node.protocols.kafka.offset_keys import kafka_members_key, kafka_members_range
from mq9.common.config.limits import KAFKA_MEMBERS_MAX


class StoredMember(msgspec.Struct, array_like=True, frozen=True):
    """A `Member`. It is a msgpack array: only append fields, with defaults."""

    id: str
    account: str
    instance: str
    protocols: list[str]
    session_s: float
    rebalance_s: float


class StoredGroup(msgspec.Struct, array_like=True, frozen=True):
    """The row of a `Group`. It is a msgpack array: only append fields, with defaults."""

    stored_ms: int
    kind: str
    protocol: str
    generation: int
    is_stable: bool
    members: list[StoredMember]

    def alive(self, now_ms: int) -> list[StoredMember]:
        """Return the members whose session has not expired since the hand-over."""
        return [each for each in self.members if now_ms < self.stored_ms + each.session_s * 1000]


_groups: Final = msgspec.msgpack.Decoder(StoredGroup)
_NO_CONNECTION: Final = -1  # The member has joined through a connection to another coordinator.


def store_members(slot: int, name: GroupName, group: Group) -> None:
    """Stage the row of a group whose partition is about to close."""
    members = [
        StoredMember(
            each.id,
            each.owner.account,
            each.instance,
            list(each.protocols),
            each.session_s,
            each.rebalance_s,
        )
        for each in group.members.values()
        if each.knows_id  # Otherwise it joins under a new id, and the group would wait for this one.
    ]
    now_ms = group.partition.clock.wall_ms()
    row = StoredGroup(
        now_ms, group.kind, group.protocol, group.generation, group.is_stable, members
    )
    key, commit = kafka_members_key(slot, *name), group.partition.durable.commit
    commit.batch.put(Table.KAFKA_OFFSET, key, with_checksum(key, msgspec.msgpack.encode(row)))
    commit.then(ignore_result)


def take_members(slot: int, name: GroupName, group: Group) -> None:
    """Fill a new group from its row, if it has one, and delete the row."""
    key, partition = kafka_members_key(slot, *name), group.partition
    row = partition.durable.store.get(Table.KAFKA_OFFSET, key)
    if row is None:
        return
    _delete(partition, key)
    stored = _groups.decode(verified_payload(key, row))
    alive = stored.alive(partition.clock.wall_ms())
    if not alive:
        return
    group.kind, group.protocol, group.generation = stored.kind, stored.protocol, stored.generation
    for each in alive:
        group.members[each.id] = Member(
            each.id,
            MemberOwner(_NO_CONNECTION, each.account),
            session_s=each.session_s,
            rebalance_s=each.rebalance_s,
            protocols=dict.fromkeys(each.protocols, b""),
            deadline_s=group.now_s() + each.session_s,
            instance=each.instance,
            assignment=None,
            knows_id=True,
        )
    group.resume(is_stable=stored.is_stable and len(alive) == len(stored.members))


def delete_abandoned(partition: Partition, slot: int) -> None:
    """Delete the rows of a slot for which no member has come within its session."""
    store = partition.durable.store
    for key, row in store.scan(Table.KAFKA_OFFSET, *kafka_members_range(slot), KAFKA_MEMBERS_MAX):
        if not _groups.decode(verified_payload(key, row)).alive(partition.clock.wall_ms()):
            _delete(partition, key)


def _delete(partition: Partition, key: bytes) -> None:
    partition.durable.commit.batch.delete(Table.KAFKA_OFFSET, key)
    partition.durable.commit.then(ignore_result)
