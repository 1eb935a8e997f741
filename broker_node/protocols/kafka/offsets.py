"""The committed offsets of consumer groups on disk.

The rows belong to the slot of the group's name, so a cluster replicates them with this slot.
Besides its offsets, each group has one row with its last `_Use`. These rows list the groups of a
slot, for their limits and for `delete_unused`. offset_keys.py has the keys.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from broker_node.core import (
    STREAM_PREFIX,
    Done,
    OwningTenant,
    Partition,
    Table,
    TenantItem,
    TenantItems,
    ignore_result,
    pack_u64,
    slots_of,
    unpack_u64,
    verified_payload,
    wait,
    with_checksum,
)
from broker_node.protocols.kafka.offset_keys import (
    kafka_group_key,
    kafka_group_range,
    kafka_offset_key,
    kafka_range_of_use,
    kafka_use_key,
    kafka_use_range,
    unpack_kafka_offset_key,
)
from mq9.access.tenants import stream_prefixes
from mq9.common.base.shares import has_capacity
from mq9.common.config.limits import (
    KAFKA_GROUPS_PER_SLOT_MAX,
    KAFKA_GROUPS_PER_USER_MAX,
    KAFKA_OFFSETS_KEPT_DAYS,
    KAFKA_OFFSETS_PER_GROUP_MAX,
)
from mq9.errors import error

_DAY_MS: Final = 86_400_000
_DAY_BITS: Final = 32

Place = tuple[str, int]  # a topic and the number of its partition


class Offset(msgspec.Struct, array_like=True, frozen=True):
    """The row of an offset. It is a msgpack array: only append fields, with defaults."""

    offset: int
    metadata: str = ""
    day: int = 0  # of the commit, counted from 1970
    group: str = ""  # The key has only a digest of this name. Earlier releases have not stored it.


class _Use(NamedTuple):
    """The last use of a group. Its row is one number, with the payer above `_DAY_BITS`."""

    day: int  # counted from 1970
    # The `_digest` of the account that has created the group, and pays for its place. It is empty
    # without an account, and in the rows of earlier releases.
    payer: str


_offsets: Final = msgspec.msgpack.Decoder(Offset)


class StoredOffsets:
    """The offsets of one group.

    A user's group *inherits* the offsets that were stored under its name without a user: before
    access control began, or by an earlier release. In each partition, it continues from such an
    offset until it has committed its own. Inherited offsets have their own last use.
    """

    def __init__(
        self, partition: Partition, slot: int, group: str, user: str, account: str = ""
    ) -> None:
        """Open the offsets of a user's group.

        `user` is a part of the keys, so two users can have groups with the same name. It is empty
        without access control. A new group counts in the share that `account` has of the groups of
        the slot.
        """
        self._partition = partition
        self._slot = slot
        self._group = group.encode()
        self._user = user.encode()
        self._account = account
        self._store = partition.durable.store

    def find(self, places: Iterable[Place]) -> dict[Place, Offset]:
        """The offsets of these partitions. Those without an offset are missing."""
        places = list(places)
        found: dict[Place, Offset] = {}
        for user in self._users():
            keys = [self._key(place, user) for place in places]
            rows = self._store.get_many((Table.KAFKA_OFFSET, key) for key in keys)
            for place, key, row in zip(places, keys, rows, strict=True):
                if row is not None:
                    found[place] = _offsets.decode(verified_payload(key, row))
        return found

    def all(self) -> dict[Place, Offset]:
        """Return all offsets of the group."""
        found: dict[Place, Offset] = {}
        for user in self._users():
            found |= self._of_user(user)
        return found

    def _users(self) -> list[bytes]:
        """Return the users under which the group can have offsets. The last one has precedence."""
        return [b"", self._user] if self._user else [b""]

    def _of_user(self, user: bytes) -> dict[Place, Offset]:
        start_stop = kafka_group_range(self._slot, self._group, user)
        offsets = {}
        for key, row in self._store.scan(
            Table.KAFKA_OFFSET, *start_stop, KAFKA_OFFSETS_PER_GROUP_MAX
        ):
            topic, number = unpack_kafka_offset_key(key)
            offsets[topic.decode(), number] = _offsets.decode(verified_payload(key, row))
        return offsets

    async def commit(self, offsets: Mapping[Place, Offset]) -> None:
        """Store these offsets, and return when they are durable. Raises an Mq9Error."""
        self._partition.check_open()
        self._make_space(offsets)
        commit = self._partition.durable.commit
        self._stage_uses(may_create=True)
        for place, offset in offsets.items():
            key = self._key(place)
            row = msgspec.structs.replace(offset, day=self._today())
            commit.batch.put(
                Table.KAFKA_OFFSET, key, with_checksum(key, msgspec.msgpack.encode(row))
            )
        await wait(commit.then)

    def keep(self) -> None:
        """Record that the group is in use, so that its offsets do not expire."""
        self._partition.check_open()
        if self._stage_uses(may_create=False):
            self._partition.durable.commit.then(ignore_result)

    def _key(self, place: Place, user: bytes | None = None) -> bytes:
        topic, number = place
        if user is None:
            user = self._user
        return kafka_offset_key(self._slot, self._group, topic.encode(), number, user)

    def _make_space(self, offsets: Mapping[Place, Offset]) -> None:
        """Raise LIMIT_EXCEEDED if there are too many groups or offsets.

        A full group first loses its old offsets, for example those of removed mailboxes.
        """
        known = self._of_user(self._user)
        if known.keys() >= offsets.keys():
            return
        if not known:
            self._check_groups()
        excess = len(known.keys() | offsets.keys()) - KAFKA_OFFSETS_PER_GROUP_MAX
        if excess <= 0:
            return
        oldest_day = self._today() - KAFKA_OFFSETS_KEPT_DAYS
        old = [
            place
            for place, offset in known.items()
            if offset.day < oldest_day and place not in offsets
        ]
        if len(old) < excess:
            raise error(
                "LIMIT_EXCEEDED", reason=f"{KAFKA_OFFSETS_PER_GROUP_MAX} offsets of one group"
            )
        for place in old:
            self._partition.durable.commit.batch.delete(Table.KAFKA_OFFSET, self._key(place))

    def _check_groups(self) -> None:
        """Raise LIMIT_EXCEEDED if the slot, or the user in it, has too many groups."""
        slot_max = KAFKA_GROUPS_PER_SLOT_MAX
        user_max = KAFKA_GROUPS_PER_USER_MAX if self._user else slot_max
        used = self._count_groups(b"", slot_max)
        is_user_full = self._count_groups(self._user, user_max) >= user_max
        if is_user_full or not has_capacity(_digest(self._account), slot_max, used, self._payers()):
            raise error("LIMIT_EXCEEDED", reason="groups of Kafka clients")

    def _count_groups(self, user: bytes, limit: int) -> int:
        """Count a user's groups in the slot, up to `limit`. The empty user stands for all."""
        return len(self._store.keys(Table.KAFKA_OFFSET, *kafka_use_range(self._slot, user), limit))

    def _payers(self) -> Iterator[str]:
        """The accounts that have created the groups in the slot."""
        for key, row in self._store.scan(
            Table.KAFKA_OFFSET, *kafka_use_range(self._slot), KAFKA_GROUPS_PER_SLOT_MAX
        ):
            yield _unpack_use(verified_payload(key, row)).payer

    def _today(self) -> int:
        return self._partition.clock.wall_ms() // _DAY_MS

    def _stage_uses(self, *, may_create: bool) -> bool:
        """Renew all offsets that the group needs, and return whether this has staged a row."""
        is_staged = self._stage_use(self._user, may_create=may_create)
        if self._must_renew_inherited():
            is_staged |= self._stage_use(b"", may_create=False)
        return is_staged

    def _must_renew_inherited(self) -> bool:
        """Whether a partition has only an inherited offset, which nobody has renewed today.

        Each heartbeat asks this, so the day is checked before any offsets are read.
        """
        if not self._user:
            return False
        key = self._key_of_use(b"")
        row = self._store.get(Table.KAFKA_OFFSET, key)
        if row is None or _unpack_use(verified_payload(key, row)).day >= self._today():
            return False
        return not self._places(b"") <= self._places(self._user)

    def _places(self, user: bytes) -> set[tuple[bytes, int]]:
        """Return the topics and partitions in which a user has an offset."""
        keys = _offset_keys(self._partition, self._key_of_use(user))
        return set(map(unpack_kafka_offset_key, keys))

    def _key_of_use(self, user: bytes) -> bytes:
        return kafka_use_key(kafka_group_key(self._slot, self._group, user))

    def _stage_use(self, user: bytes, *, may_create: bool) -> bool:
        """Stage today as the last use of a user's offsets, and return whether this was needed."""
        key = self._key_of_use(user)
        row = self._store.get(Table.KAFKA_OFFSET, key)
        today = self._today()
        if row is None:
            payer = _digest(self._account)
            is_due = may_create
        else:
            day, payer = _unpack_use(verified_payload(key, row))
            is_due = day < today
        if is_due:
            use = _pack_use(_Use(today, payer))
            self._partition.durable.commit.batch.put(
                Table.KAFKA_OFFSET, key, with_checksum(key, use)
            )
        return is_due


def _digest(account: str) -> str:
    """32 bits that identify an account in the row with the last use of a group."""
    return blake2b(account.encode(), digest_size=4).hexdigest() if account else ""


def _pack_use(use: _Use) -> bytes:
    payer = int(use.payer, 16) if use.payer else 0
    return pack_u64((payer << _DAY_BITS) | use.day)


def _unpack_use(row: bytes) -> _Use:
    payer, day = divmod(unpack_u64(row), 1 << _DAY_BITS)
    return _Use(day, f"{payer:08x}" if payer else "")


def stored_names(partition: Partition, slot: int, user: str) -> Iterator[str]:
    """Yield the name of each of a user's groups with offsets in a slot, or "" if it is unknown.

    The caller can pause between two groups. Raises an Mq9Error.
    """
    store = partition.durable.store
    uses = kafka_use_range(slot, user.encode())
    for use_key in store.keys(Table.KAFKA_OFFSET, *uses, KAFKA_GROUPS_PER_SLOT_MAX):
        partition.check_open()
        start, stop = kafka_range_of_use(use_key)
        rows = store.scan(Table.KAFKA_OFFSET, start, stop, KAFKA_OFFSETS_PER_GROUP_MAX)
        names = (_offsets.decode(verified_payload(key, row)).group for key, row in rows)
        name = next(filter(None, names), "")
        is_of_user = kafka_group_key(slot, name.encode(), user.encode()) == start
        yield name if is_of_user else ""


def delete_unused(partition: Partition, slot: int) -> None:
    """Delete the offsets of the groups of a slot that nobody has used for some days."""
    durable = partition.durable
    oldest_day = partition.clock.wall_ms() // _DAY_MS - KAFKA_OFFSETS_KEPT_DAYS
    for use_key, row in durable.store.scan(
        Table.KAFKA_OFFSET, *kafka_use_range(slot), KAFKA_GROUPS_PER_SLOT_MAX
    ):
        if _unpack_use(verified_payload(use_key, row)).day >= oldest_day:
            continue
        _delete(partition, [*_offset_keys(partition, use_key), use_key], ignore_result)


def state_of(partition: Partition, tenant: OwningTenant) -> TenantItems:
    """The offsets for the mailboxes and streams of a tenant, by group."""
    store = partition.durable.store
    topics = (
        tenant.prefix.encode(),
        *(STREAM_PREFIX + each.encode() for each in stream_prefixes(tenant.name)),
    )
    for slot in slots_of(partition):
        for use_key in store.keys(
            Table.KAFKA_OFFSET, *kafka_use_range(slot), KAFKA_GROUPS_PER_SLOT_MAX
        ):
            keys = _offset_keys(partition, use_key)
            owned = [key for key in keys if unpack_kafka_offset_key(key)[0].startswith(topics)]
            if not owned:
                yield None
                continue
            if owned == keys:  # The group ends with its last offsets.
                owned.append(use_key)
            yield TenantItem("Kafka groups", partial(_delete, partition, owned))
        yield None


def _offset_keys(partition: Partition, use_key: bytes) -> list[bytes]:
    """Return the keys of all offsets of the group with this key of its last use."""
    start, stop = kafka_range_of_use(use_key)
    return partition.durable.store.keys(
        Table.KAFKA_OFFSET, start, stop, KAFKA_OFFSETS_PER_GROUP_MAX
    )


def _delete(partition: Partition, keys: list[bytes], done: Done) -> None:
    for key in keys:
        partition.durable.commit.batch.delete(Table.KAFKA_OFFSET, key)
    partition.durable.commit.then(done)
