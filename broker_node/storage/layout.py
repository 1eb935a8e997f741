"""The keys of the rows. The order of the keys is the order in which the broker reads the rows.

All numbers are big endian, because LMDB compares bytes. A mailbox id is
`slot u16 << 48 | sequence`. Therefore all rows of a slot are neighbors in every table, and a broker
copies a slot to another broker as a few ranges. No mailbox has the sequence 0, so that id is free
for rows that belong to the slot itself.

    mailbox definition   MAILBOX   slot u16 | address
    message              MESSAGE   mailbox u64 | tier u8 | msg_id u64
    expiring row         EXPIRY    slot u16 | time_ms u64 | kind u8 | target
    ...                  (`Table` in interface.py and the functions here define the others)

A broker outside a cluster passes None as the slot. It reclaims the rows of all slots together, so
its EXPIRY keys have slot 0. A range is (start, stop), and does not include `stop`. The `unpack_`
functions for keys raise DATA_DAMAGED.
"""

import re
import struct
from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b
from typing import Final
from zlib import crc32

from broker_node.storage.interface import Table
from mq9.common.config.limits import SLOTS
from mq9.errors import error
from mq9.protocol.address import OWN_LETTERS

TIERS: Final = 4  # critical, urgent, normal, low
SEQUENCE_BITS: Final = 48
# The kind in an IDS key is a set of flags. OF_SHARD: the row has ids of all slots of the shard that
# begins at its scope. _IS_DIGEST: the key has the digest of the start of the ids.
OF_SHARD: Final = 4
_IS_DIGEST: Final = 1
FORMAT_KEY: Final = b"format"  # META: see format.py
# META: u64 last mailbox sequence, u64 number of mailboxes; see sequence_key
SEQUENCE_KEY: Final = b"mailbox_sequence"

_ID_ADDRESS: Final = re.compile(rb"\$mailboxes\.([0-9]{1,19})").fullmatch
_U16: Final = struct.Struct(">H")
_U64: Final = struct.Struct(">Q")
_U32: Final = struct.Struct(">I")
_EXPIRY: Final = struct.Struct(">HQB")
_EXPIRY_STOP: Final = struct.Struct(">HQ")
_MESSAGE: Final = struct.Struct(">QBQ")
_DELAYED: Final = struct.Struct(">QQQ")
_ACKED: Final = struct.Struct(">QIBQ")
_DELIVERY: Final = struct.Struct(">QIQ")
_TASK_ROW: Final = struct.Struct(">BBQ")
_TRANSFER: Final = struct.Struct(">HBHQ")
_IDS: Final = struct.Struct(">QB")
_AUDIT: Final = struct.Struct(">HQ")
_DIGEST_BYTES: Final = 16
_DEDUP_ID_BYTES_MAX: Final = 64  # Longer idempotency ids are stored as digests.
_OWNER: Final = b"\2"  # Begins idempotency ids with an owner. Clients cannot send this character.
_OWNER_BYTES: Final = 13

pack_u64 = _U64.pack
message_key = _MESSAGE.pack  # (mailbox, tier, msg_id)
delayed_key = _DELAYED.pack  # (mailbox, due_ms, sequence)
delay_id_key = struct.Struct(">QQ").pack  # (mailbox, id of a delayed message)
acked_key = _ACKED.pack  # (mailbox, group, tier, low)
delivery_key = _DELIVERY.pack  # (mailbox, group, msg_id)
transfer_key = _TRANSFER.pack  # (slot, direction, other slot, number)
step_key = struct.Struct(">QBQQ").pack  # (mailbox, kind, list, number)
audit_key = _AUDIT.pack  # (slot, offset)
archive_key = _MESSAGE.pack  # (mailbox, tier, last msg_id)
# ARCHIVE key of the empty row that each mailbox with an archive has
archive_mailbox_key = _U64.pack

# Where the id of a mailbox begins in the keys of a table. Other tables have no id in their keys.
ID_POSITIONS: Final = {
    **dict.fromkeys(
        (
            Table.STATE,
            Table.MESSAGE,
            Table.KEY,
            Table.DEDUP,
            Table.DELAYED,
            Table.GROUP,
            Table.ACKED,
            Table.TRASH,
            Table.DELIVERY,
            Table.TASK,
            Table.TASK_ORDER,
            Table.ARCHIVE,
            Table.IDS,
            Table.SCHEDULE,
            Table.FAIR_KEY,
            Table.TASK_GROUP,
            Table.DELAY_ID,
            Table.WEBHOOK,
            Table.SUBJECT,
            Table.CONSUMER,
            Table.OBJECT,
            Table.STEP,
        ),
        0,
    ),
    Table.EXPIRY: _EXPIRY.size,
}


class ExpiryKind(IntEnum):
    """The kind of `target` in an EXPIRY key. The numbers are on disk: append, never renumber."""

    MESSAGE = 1  # mailbox u64 | tier u8 | msg_id u64
    MAILBOX = 2  # mailbox u64 | slot u16 | address
    DEDUP = 3  # the DEDUP key
    TASK = 4  # mailbox u64 | task id
    IDS = 5  # the IDS key
    TASK_GROUP = 8  # mailbox u64 | id of the task group
    DELAYED = 9  # the DELAY_ID key
    UPLOAD = 10  # mailbox u64 | digest of an object
    PARTS = 11  # the OBJECT key of the first part that is not deleted yet
    ALARM = 12  # mailbox u64: see `PartitionPart.on_alarm`
    STEPS = 13  # the STEP key of the first row that is not deleted yet | number u64 of the last one
    TOMBSTONE = 14  # mailbox u64 | task id
    OPENED = 15  # the STEP key
    KEEP_CHANGE = 16  # the TASK_ORDER key of the next task that gets a new time
    PIN = 17  # the STEP key
    IDENTITY = 18  # the STEP key
    SWEEP = 19  # the STEP key
    FORMER_SETTINGS = 22  # the STEP key
    REPLY = 23  # the STEP key


class TaskRow(IntEnum):
    """The kind in a TASK key. The numbers are on disk: append, never renumber."""

    RECORD = 0
    RESULT = 1
    SNAPSHOT = 2
    EVENT = 3
    OUTPUT = 4
    INPUT = 5
    TRACEBACK = 6
    NODE = 7
    HELD_INPUT = 8
    ANSWER = 9
    DESCENDANT_ANSWER = 10


class TaskGroupRow(IntEnum):
    """The kind in a TASK_GROUP key, which has the form of a TASK key.

    The numbers are on disk: append, never renumber.
    """

    RECORD = 0
    MEMBER = 1
    END = 2
    NAME = 3
    QUESTION = 4
    UNUSED = 5  # see mailbox/unused.py
    SUBTASK_QUESTION = 6


class StepRow(IntEnum):
    """The kind in a STEP key. The numbers are on disk: append, never renumber."""

    STEP = 0  # this kind and the next two: see mailbox/tasks/step_log.py
    SIGNAL = 1
    SIGNAL_ID = 2
    CONTINUED = 3  # see mailbox/reading/continued.py
    SUBTASK = 4  # see mailbox/tasks/subtasks.py
    TOKEN_KEY = 5  # the key with which a mailbox encrypts the tokens of its tasks
    LEDGER = 6  # this kind and the next three: see mailbox/tasks/ledger.py
    RANKED = 7
    LATEST_TURN = 8
    TOMBSTONE = 9
    OPENED = 10  # see mailbox/writing/opened_tasks.py
    PIN = 11  # of a slot, and not of a mailbox: see mailbox/routing/pins.py
    IDENTITY = 12  # this kind and the next: see mailbox/tasks/labels.py
    TAG = 13
    SWEEP = 14  # see mailbox/tasks/copies.py
    HELD = 15  # see mailbox/reading/held_places.py
    OPEN_TURNS = 20  # see mailbox/tasks/turn_queue.py
    FORMER_SETTINGS = 22  # of a slot, like PIN: see mailbox/former_settings.py
    REPLY = 23  # of a slot too: see mailbox/recorded_replies.py
    ASKING = 24  # this kind and the next: see mailbox/tasks/question_index.py
    NEW_QUESTIONS = 25


class Direction(IntEnum):
    """The direction in a TRANSFER key. The numbers are on disk: append, never renumber."""

    OUT = 0  # a message on its way to the other slot
    # the number of the latest message that was sent to the other slot; the number in the key is 0
    LAST_OUT = 1
    LAST_IN = 2  # the same for messages from the other slot


def _unpack(form: struct.Struct, key: bytes) -> tuple[int, ...]:
    try:
        return form.unpack(key)
    except struct.error:
        raise error("DATA_DAMAGED", reason=f"key {key.hex()} has the wrong length") from None


def unpack_message_key(key: bytes) -> tuple[int, int, int]:
    """Return (mailbox, tier, msg_id) of a MESSAGE key."""
    mailbox, tier, msg_id = _unpack(_MESSAGE, key)
    return mailbox, tier, msg_id


def unpack_delayed_key(key: bytes) -> tuple[int, int, int]:
    """Return (mailbox, due_ms, sequence) of a DELAYED key."""
    mailbox, due_ms, sequence = _unpack(_DELAYED, key)
    return mailbox, due_ms, sequence


def unpack_acked_key(key: bytes) -> tuple[int, int, int, int]:
    """Return (mailbox, group, tier, low) of an ACKED key."""
    mailbox, group, tier, low = _unpack(_ACKED, key)
    if tier >= TIERS:
        raise error("DATA_DAMAGED", reason=f"key {key.hex()} has a priority that does not exist")
    return mailbox, group, tier, low


def unpack_delivery_key(key: bytes) -> tuple[int, int, int]:
    """Return (mailbox, group, msg_id) of a DELIVERY key."""
    mailbox, group, msg_id = _unpack(_DELIVERY, key)
    return mailbox, group, msg_id


def unpack_transfer_key(key: bytes) -> tuple[int, int, int, int]:
    """Return (slot, direction, other slot, number) of a TRANSFER key."""
    slot, direction, other, number = _unpack(_TRANSFER, key)
    return slot, direction, other, number


def unpack_audit_key(key: bytes) -> tuple[int, int]:
    """Return (slot, offset) of an AUDIT key."""
    slot, offset = _unpack(_AUDIT, key)
    return slot, offset


def slot_of(name: bytes, slots: int = SLOTS) -> int:
    """Return the slot of a mailbox address or agent name.

    The own dead letters of a mailbox are in its slot, so that one commit can change both.
    """
    return crc32(name.removesuffix(OWN_LETTERS)) % slots


def mailbox_key(address: bytes, slot: int | None = None) -> bytes:
    """Return the MAILBOX key of an address. A cluster passes `slot`, as it need not have SLOTS."""
    return _U16.pack(slot_of(address) if slot is None else slot) + address


agent_key = mailbox_key  # AGENT and AGENT_VECTOR keys have the same form, with the agent name


def pin_key(slot: int, name: bytes, kind: int = StepRow.PIN) -> bytes:
    """Return the STEP key of a pin, or of another row of a slot.

    `slot` is the slot of the name, also on a single server.
    """
    return _IDS.pack(slot << SEQUENCE_BITS, kind) + name


def reply_key(name: bytes, slots: int = SLOTS) -> bytes:
    """Return the STEP key of a recorded reply.

    `name` begins with the u32 hash that selects the slot of its request, for any number of slots.
    """
    return pin_key(_U32.unpack_from(name)[0] % slots, name, StepRow.REPLY)


def name_in_pin_key(key: bytes) -> bytes:
    """Return the name in a key from `pin_key`."""
    return key[_IDS.size :]


def account_key(name: str, slot: int | None) -> bytes:
    """Return an ACCOUNT key. It has a digest, because a name may be longer than an LMDB key."""
    return _U16.pack(slot or 0) + blake2b(name.encode(), digest_size=_DIGEST_BYTES).digest()


def sequence_key(slot: int | None) -> bytes:
    """Return the META key of the mailbox counters of one slot or, for None, of all slots."""
    return SEQUENCE_KEY if slot is None else SEQUENCE_KEY + _U16.pack(slot)


def slot_range(slot: int | None) -> tuple[bytes, bytes]:
    """Return the range of all rows of a slot, in every table but META. None is all slots."""
    return (b"", b"\xff" * 9) if slot is None else (_U16.pack(slot), _U16.pack(slot + 1))


def shard_range(shard: range | None) -> tuple[bytes, bytes]:
    """Return the range of all rows of a shard, in every table but META. None is all slots."""
    return slot_range(None) if shard is None else (_U16.pack(shard.start), _U16.pack(shard.stop))


def mailbox_id(address: bytes, sequence: int, slot: int | None = None) -> int:
    """Return the id of the mailbox with this `sequence`. `slot` is as for `mailbox_key`."""
    return (slot_of(address) if slot is None else slot) << SEQUENCE_BITS | sequence


def id_in_address(address: bytes) -> int | None:
    """Return the id in `$mailboxes.ID`, with which an operator removes a mailbox; else None."""
    match = _ID_ADDRESS(address)
    return int(match[1]) if match else None


def compaction_key(mailbox: int, mq9_key: bytes) -> bytes:
    """Return a KEY key. It has a digest, because a user's key may be longer than an LMDB key."""
    return _U64.pack(mailbox) + blake2b(mq9_key, digest_size=_DIGEST_BYTES).digest()


def dedup_key(mailbox: int, idempotency_id: bytes) -> bytes:
    """Return the DEDUP key of a row with one id.

    Short ids stay as they are, so that ids with a common prefix share pages, which makes commits
    cheaper. The byte after the mailbox is 0 for an id, and 1 for a digest.
    """
    if len(idempotency_id) <= _DEDUP_ID_BYTES_MAX:
        return _U64.pack(mailbox) + b"\0" + idempotency_id
    return _U64.pack(mailbox) + b"\1" + blake2b(idempotency_id, digest_size=_DIGEST_BYTES).digest()


def ids_scope(slot: int | None) -> int:
    """Return the first number in the IDS keys of the rows that all mailboxes of a slot share."""
    return (slot or 0) << SEQUENCE_BITS


def ids_key(scope: int, start: bytes, kind: int = 0) -> bytes:
    """Return the IDS key of the row for all ids that consist of `start` and one more character.

    `scope` is a mailbox, or the result of `ids_scope`. `kind` is 0 or OF_SHARD.
    """
    if len(start) <= _DEDUP_ID_BYTES_MAX:
        return _IDS.pack(scope, kind) + start
    return _IDS.pack(scope, kind | _IS_DIGEST) + blake2b(start, digest_size=_DIGEST_BYTES).digest()


def moved_ids_key(key: bytes, scope: int, kind: int = 0) -> bytes:
    """Return the IDS key with the same start as `key`, in another scope."""
    digest_flag = key[_U64.size] & _IS_DIGEST
    return _IDS.pack(scope, kind | digest_flag) + key[_IDS.size :]


def start_in_ids_key(key: bytes) -> bytes:
    """Return the start of the ids in an IDS key, or b"" if the key has only its digest."""
    return b"" if key[_U64.size] & _IS_DIGEST else key[_IDS.size :]


def ids_range(scope: int, kind: int = 0) -> tuple[bytes, bytes]:
    """Return the range of all keys from `ids_key` with these arguments, digests included."""
    return _IDS.pack(scope, kind), _IDS.pack(scope, kind + _IS_DIGEST + 1)


def shared_ids_key(mailbox: int, start: bytes) -> bytes:
    """Return the DEDUP key of the row for all ids that consist of `start` and one more character.

    The byte after the mailbox is 2 for a start, and 3 for a digest.
    """
    if len(start) <= _DEDUP_ID_BYTES_MAX:
        return _U64.pack(mailbox) + b"\2" + start
    return _U64.pack(mailbox) + b"\3" + blake2b(start, digest_size=_DIGEST_BYTES).digest()


def is_shared_ids(key: bytes) -> bool:
    """Whether this is a key from `shared_ids_key`, and not from `dedup_key`."""
    return key[_U64.size] >= 2


@lru_cache(1024)
def owner_of_ids(user: str) -> bytes:
    """Return the prefix for the idempotency ids of a user, which keeps them apart from others."""
    return _OWNER + blake2b(user.encode(), digest_size=_OWNER_BYTES - 1).digest()


def has_owner(idempotency_id: bytes) -> bool:
    """Whether the id, or the start of one, belongs to a user."""
    return idempotency_id.startswith(_OWNER)


def without_owner(idempotency_id: bytes) -> bytes:
    """Return an idempotency id as its client has sent it."""
    return idempotency_id[_OWNER_BYTES:] if idempotency_id.startswith(_OWNER) else idempotency_id


def ownerless_ids_ranges(
    scope: int, kind: int = 0
) -> tuple[tuple[bytes, bytes], tuple[bytes, bytes]]:
    """Return the two ranges of the IDS rows that may contain ids without an owner.

    The second one includes all digests, because a digest does not show its owner.
    """
    start, stop = ids_range(scope, kind)
    return (start, start + _OWNER), (start + b"\3", stop)


def archive_content_key(mailbox: int, tier: int, last_id: int) -> bytes:
    """Return the ARCHIVE key of the content of a block.

    Its tier is higher by TIERS, so that the small rows with the blocks of a tier are neighbors.
    """
    return _MESSAGE.pack(mailbox, tier + TIERS, last_id)


def unused_object_key(slot: int | None, due_ms: int, url: str) -> bytes:
    """Return the ARCHIVE key of an object that no block needs, and that is deleted at `due_ms`."""
    return _U64.pack((slot or 0) << SEQUENCE_BITS) + _U64.pack(due_ms) + url.encode()


def unused_objects_range(slot: int | None, now_ms: int) -> tuple[bytes, bytes]:
    """Return the range of the rows from `unused_object_key` that are due."""
    prefix = _U64.pack((slot or 0) << SEQUENCE_BITS)
    return prefix, prefix + _U64.pack(now_ms + 1)


def object_in_key(key: bytes) -> str:
    """Return the URL in a key from `unused_object_key`."""
    return key[2 * _U64.size :].decode()


def group_key(mailbox: int, name: bytes) -> bytes:
    """Return the GROUP key of the consumer group `name`."""
    return _U64.pack(mailbox) + name


def purged_key(mailbox: int) -> bytes:
    """Return the SUBJECT key of the row that hides purged messages: see purged.py."""
    return _U64.pack(mailbox) + b"\0\1"


def expiry_key(slot: int, time_ms: int, kind: int, target: bytes) -> bytes:
    """Return the EXPIRY key of the row `target`, whose form depends on the kind."""
    return _EXPIRY.pack(slot, time_ms, kind) + target


def unpack_expiry_key(key: bytes) -> tuple[int, int, bytes]:
    """Return (time_ms, kind, target) of an EXPIRY key."""
    _, time_ms, kind = _unpack(_EXPIRY, key[: _EXPIRY.size])
    return time_ms, kind, key[_EXPIRY.size :]


def expired_range(slot: int, now_ms: int) -> tuple[bytes, bytes]:
    """Return the range of the EXPIRY rows of a slot whose time has come by `now_ms`."""
    return _U16.pack(slot), _EXPIRY_STOP.pack(slot, now_ms + 1)


def compaction_value(tier: int, msg_id: int) -> bytes:
    """Return the payload of a KEY row."""
    return bytes((tier,)) + _U64.pack(msg_id)


def unpack_compaction_value(payload: bytes) -> tuple[int, int]:
    """Return (tier, msg_id) from the payload of a KEY row."""
    return payload[0], _U64.unpack_from(payload, 1)[0]


def unpack_u64(payload: bytes) -> int:
    """Return the number in eight bytes, such as the payload of a DEDUP, ACKED or sequence row."""
    return _unpack(_U64, payload)[0]


def mailbox_range(mailbox: int) -> tuple[bytes, bytes]:
    """Return the range of all rows of a mailbox, in every table whose keys begin with its id."""
    return _U64.pack(mailbox), _U64.pack(mailbox + 1)


def tier_range(mailbox: int, tier: int, after_id: int, until_id: int) -> tuple[bytes, bytes]:
    """Return the range of the messages of a tier with after_id < msg_id <= until_id."""
    return _MESSAGE.pack(mailbox, tier, after_id + 1), _MESSAGE.pack(mailbox, tier, until_id + 1)


def acked_range(mailbox: int, group: int) -> tuple[bytes, bytes]:
    """Return the range of the ACKED rows of a group."""
    prefix = _U64.pack(mailbox)
    return prefix + _U32.pack(group), prefix + _U32.pack(group + 1)


def task_key(mailbox: int, task: bytes, kind: int, generation: int = 0) -> bytes:
    """Return a TASK key. `generation` numbers the rows of a kind.

    A zero byte ends the task id. Ids contain none, so the rows of different tasks never mix.
    """
    return _U64.pack(mailbox) + task + _TASK_ROW.pack(0, kind, generation)


def task_range(mailbox: int, task: bytes) -> tuple[bytes, bytes]:
    """Return the range of all TASK rows of a task."""
    prefix = _U64.pack(mailbox) + task
    return prefix + b"\0", prefix + b"\1"


def unpack_task_order_key(key: bytes) -> tuple[int, bytes]:
    """Return (updated_ms, task) of a TASK_ORDER key."""
    return (1 << 64) - 1 - _unpack(_U64, key[8:16])[0], key[16:]


def task_order_key(mailbox: int, updated_ms: int, task: bytes) -> bytes:
    """Return a TASK_ORDER key. The time is inverted, so that the latest change is the first row."""
    return _U64.pack(mailbox) + _U64.pack((1 << 64) - 1 - updated_ms) + task
