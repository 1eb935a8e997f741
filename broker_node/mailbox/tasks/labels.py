"""The index of tasks by their *labels*: the msg_id that their caller has chosen, and their tags.

    STEP    mailbox, IDENTITY, msg_id, user         Identity of the latest task with this id
            mailbox, IDENTITY, msg_id, user, task   Identity of an earlier task with this id
            mailbox, TAG, tag, inverse time, task   empty
    EXPIRY  the end of the deduplication window of a deleted task

A task *holds* its msg_id while it is stored, and for the deduplication window after its end, even
if it is deleted. Another task with this id is then a duplicate, or is refused (input_checks.py).
Ids that a client library generates for its own retries are not indexed. Earlier releases let an id
end before its task, so several tasks can have one.

Keys contain only digests of labels and users. The functions that change rows need an atomic block.
See docs/design/tasks.md#search.

If several users share a msg_id, the lookup of a reader of the mailbox gets INVALID_REQUEST.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.mailbox.state.task_record import Labels, Task, TaskRecord
from broker_node.mailbox.tasks.task_store import TaskStore, keep_ms
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, owner_of_ids, pack_u64, without_owner
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.limits import TASK_DEDUP_WINDOW_S
from mq9.errors import error
from mq9.protocol.headers import value

TAG_TIME_BYTES: Final = 8
_USER_BYTES: Final = len(owner_of_ids(""))
_ROW_BYTES: Final = 64  # The estimated size of the row of one label.
_WINDOW_MS: Final = TASK_DEDUP_WINDOW_S * 1000
_OVERDUE_MS: Final = 60_000  # A task that is stored beyond its time holds its id at least so long.
_STEP, _IDENTITY, _TAG = Table.STEP, bytes((StepRow.IDENTITY,)), bytes((StepRow.TAG,))
# These characters are invisible, but `str.strip` does not take them for white space.
_INVISIBLE: Final = "\N{BYTE ORDER MARK}\N{ZERO WIDTH SPACE}"
# The ids of the client libraries consist of a time, a random number and a counter.
_is_generated: Final = re.compile(rb"[12][0-9a-f]{22}0[0-9a-f]{7}").fullmatch


class Identity(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The task that has a msg_id. Stored as a msgpack array: append fields with defaults."""

    task: bytes
    first_id: int  # The id of the first message, or the negated delay id.
    until_ms: int = 0  # If not 0, the task is deleted, and holds the id until this time.
    input_digests: bytes = b""  # Of the first input; empty if it is not compared.


_decode: Final = msgspec.msgpack.Decoder(Identity).decode
_encode: Final = msgspec.msgpack.Encoder().encode


@lru_cache(maxsize=1)  # One SEND asks several times.
def is_chosen(idempotency_id: bytes) -> bool:
    """Whether an application has chosen this id, and not its client library."""
    return bool(idempotency_id) and not _is_generated(without_owner(idempotency_id))


def normalized_label(label: bytes) -> bytes:
    """Return a label in the form in which labels are compared.

    Spreadsheets and web pages add invisible characters around an id.
    """
    if label.isascii():
        return label
    text = label.decode(errors="surrogateescape")
    return text.strip().strip(_INVISIBLE).strip().encode(errors="surrogateescape")


def id_in_header(opening: TaskOpening, header: bytes) -> bytes:
    """Return the idempotency id of a stored first message, with its owner."""
    msg_id, author = value(header, "mq9-msg-id"), opening.author
    return owner_of_ids(author.name) + msg_id if msg_id and author is not None else msg_id


# --- Keys -----------------------------------------------------------------------------------------


def identity_prefix(mailbox: Mailbox, msg_id: bytes) -> bytes:
    """Return the prefix of the IDENTITY keys of all users with this id."""
    return _identity_key(mailbox.id, msg_id)[:-_USER_BYTES]


def tag_prefix(mailbox: Mailbox, tag: bytes) -> bytes:
    """Return the prefix of the keys of a tag. The newest task is first."""
    return pack_u64(mailbox.id) + _TAG + blake2b(normalized_label(tag), digest_size=16).digest()


def freed_tag(parent: bytes) -> bytes:
    """Return the tag of the children that a snapshot of this parent has replaced.

    It cannot be the tag of a client, because those contain no comma.
    """
    return b"," + parent


@lru_cache(maxsize=1)  # One SEND needs the key twice.
def _identity_key(mailbox: int, idempotency_id: bytes) -> bytes:
    msg_id = without_owner(idempotency_id)
    user = idempotency_id.removesuffix(msg_id).ljust(_USER_BYTES, b"\0")
    return (
        pack_u64(mailbox)
        + _IDENTITY
        + blake2b(normalized_label(msg_id), digest_size=16).digest()
        + user
    )


def _tag_keys(mailbox: Mailbox, task: Task, labels: Labels) -> list[bytes]:
    inverse_time = (1 << 64) - 1 - task.record.created_ms  # The newest task sorts first.
    end = pack_u64(inverse_time) + task.id
    tags = [*labels.tag_list, freed_tag(labels.freed_by)] if labels.freed_by else labels.tag_list
    return [tag_prefix(mailbox, tag) + end for tag in tags]


# --- Reading --------------------------------------------------------------------------------------


def read_identity(mailbox: Mailbox, key: bytes) -> Identity | None:
    """Return the latest value of an IDENTITY row, durable or not."""
    row = read_row(mailbox, _STEP, key)
    return None if row is None else _decode(verified_payload(key, row))


def identity_of(mailbox: Mailbox, idempotency_id: bytes) -> Identity | None:
    """Return the latest task of one user with this id."""
    if not idempotency_id:
        return None
    return read_identity(mailbox, _identity_key(mailbox.id, idempotency_id))


def holder_of(mailbox: Mailbox, idempotency_id: bytes, now_ms: int) -> Identity | None:
    """Return the task that holds this id, so that a new one would be a duplicate."""
    found = identity_of(mailbox, idempotency_id)
    return found if found is not None and held_for_ms(mailbox, found, now_ms) else None


def held_for_ms(mailbox: Mailbox, identity: Identity, now_ms: int) -> int:
    """Return 0 if a task does not hold its id, and otherwise when to ask again."""
    record = _record_of(mailbox, identity)
    if record is None:
        return max(0, identity.until_ms - now_ms)
    may_be_open = not record.has_ended or record.moved_to
    if may_be_open:
        return _WINDOW_MS
    # A client can delete the task at any time, so the answer covers one window at most.
    left_ms = record.updated_ms + max(_WINDOW_MS, keep_ms(mailbox)) - now_ms
    return min(left_ms, _WINDOW_MS) if left_ms > 0 else _OVERDUE_MS


def tasks_of_all_users(mailbox: Mailbox, msg_id: bytes, limit: int) -> list[bytes]:
    """Return the latest task of each user with this id, reading up to `limit` rows."""
    prefix = identity_prefix(mailbox, msg_id)
    keys = mailbox.backend.store.keys(_STEP, prefix, prefix + b"\xff", limit)
    staged = [
        key for table, key in mailbox.staged.rows if table is _STEP and key.startswith(prefix)
    ]
    # The key of an earlier task begins with that of the user's latest one.
    latest_keys = {key[: len(prefix) + _USER_BYTES] for key in (*keys, *staged)}
    found = [read_identity(mailbox, key) for key in latest_keys]
    return [each.task for each in found if each is not None and not each.until_ms]


def _record_of(mailbox: Mailbox, identity: Identity | None) -> TaskRecord | None:
    """Return the latest record of the task with this identity, unless it is deleted."""
    if identity is None or identity.until_ms:
        return None
    staged = mailbox.staged.tasks.get(identity.task)
    return TaskStore.read_record(mailbox, identity.task) if staged is None else staged.record


# --- Changing -------------------------------------------------------------------------------------


def add_labels(
    mailbox: Mailbox,
    task: Task,
    *,
    idempotency_id: bytes,
    tags: bytes,
    first_id: int,
    input_digests: bytes = b"",
) -> None:
    """Index a task that has no labels yet. The caller then stages it."""
    record = task.record
    # A held task has no message that would lead a repeated SEND to it.
    is_indexed = bool(idempotency_id) if record.quarantine else is_chosen(idempotency_id)
    has_identity = is_indexed and not (record.task_group or record.cleanup_of)
    if not (has_identity or tags):
        return
    labels = Labels(idempotency_id if has_identity else b"", tags)
    keys = _tag_keys(mailbox, task, labels) if tags else []
    for key in keys:
        mailbox.backend.commit.batch.put(_STEP, key, with_checksum(key, b""))
    if has_identity:
        identity = Identity(task.id, first_id, input_digests=input_digests)
        _claim(mailbox, _identity_key(mailbox.id, idempotency_id), identity, record)
    size = len(labels.idempotency_id) + len(tags) + _ROW_BYTES * (len(keys) + has_identity)
    record.relabel(labels, size)
    mailbox.resize(size)


def missing_tags(task: Task, tags: Iterable[bytes]) -> list[bytes]:
    """Return the tags among these that the task does not have."""
    present = (task.record.labels or Labels()).tag_list
    return [tag for tag in tags if tag not in present]


def add_tags(mailbox: Mailbox, task: Task, tags: Iterable[bytes]) -> None:
    """Give an existing task further tags. The caller then stages it."""
    added, record = missing_tags(task, tags), task.record
    old = record.labels or Labels()
    new = msgspec.structs.replace(old, tags=b",".join([*old.tag_list, *added]))
    for key in _tag_keys(mailbox, task, Labels(tags=b",".join(added))):
        mailbox.backend.commit.batch.put(_STEP, key, with_checksum(key, b""))
    size = len(new.tags) - len(old.tags) + _ROW_BYTES * len(added)
    record.relabel(new, size)
    mailbox.resize(size)


def label_as_freed(mailbox: Mailbox, task: Task, parent: bytes) -> None:
    """Tag a subtask without a node, so that the erasure of its parent still finds it.

    The caller then stages the task.
    """
    record = task.record
    labels = msgspec.structs.replace(record.labels or Labels(), freed_by=parent)
    record.relabel(labels, 0)
    key = _tag_keys(mailbox, task, labels)[-1]
    mailbox.backend.commit.batch.put(_STEP, key, with_checksum(key, b""))


def _claim(mailbox: Mailbox, key: bytes, identity: Identity, record: TaskRecord) -> None:
    """Index a task under an id that another task may have.

    Of two tasks with one id, the open one is the latest, or else the newer one.
    """
    latest = identity
    other = read_identity(mailbox, key)
    other_record = _record_of(mailbox, other)
    if other is not None and other_record is not None:
        earlier = other
        if _precedence(other_record) > _precedence(record):
            earlier, latest = identity, other
        _put(mailbox, key + earlier.task, earlier)
    _put(mailbox, key, latest)


def _precedence(record: TaskRecord) -> tuple[bool, int]:
    return not record.has_ended, record.created_ms


def _put(mailbox: Mailbox, key: bytes, identity: Identity | None) -> None:
    stage_rows(
        mailbox, {(_STEP, key): None if identity is None else with_checksum(key, _encode(identity))}
    )


def check_rerun(mailbox: Mailbox, task: Task) -> None:
    """Raise INVALID_REQUEST if a retry would open a second task with the same id."""
    labels = task.record.labels
    if labels is None:
        return
    latest = _record_of(mailbox, identity_of(mailbox, labels.idempotency_id))
    if latest is not None and not latest.has_ended:
        raise error("INVALID_REQUEST", reason="another task with the same msg_id is open")


def on_rerun(mailbox: Mailbox, task: Task) -> None:
    """Make an earlier task that is open again the latest one with its id."""
    if task.record.labels is None:
        return
    key = _identity_key(mailbox.id, task.record.labels.idempotency_id)
    if (earlier := read_identity(mailbox, key + task.id)) is not None:
        _put(mailbox, key + task.id, None)
        _claim(mailbox, key, earlier, task.record)


def remove_labels(mailbox: Mailbox, task: Task, labels: Labels, now_ms: int) -> None:
    """Remove a deleted task from the index. It holds its id until the window ends."""
    for key in _tag_keys(mailbox, task, labels):
        mailbox.backend.commit.batch.delete(_STEP, key)
    if not labels.idempotency_id:
        return
    key = _identity_key(mailbox.id, labels.idempotency_id)
    until_ms = task.record.updated_ms + _WINDOW_MS
    latest = read_identity(mailbox, key)
    if latest is None or latest.task != task.id:
        _put(mailbox, key + task.id, None)
    elif until_ms <= now_ms:
        _put(mailbox, key, None)
    else:
        _put(mailbox, key, msgspec.structs.replace(latest, until_ms=until_ms))
        mailbox.backend.put_expiry(until_ms, ExpiryKind.IDENTITY, key)


def expire_identity(mailbox: Mailbox, key: bytes, now_ms: int) -> None:
    """Delete the row of a deleted task, unless a new task has taken it over."""
    found = read_identity(mailbox, key)
    if found is not None and 0 < found.until_ms <= now_ms:
        _put(mailbox, key, None)
