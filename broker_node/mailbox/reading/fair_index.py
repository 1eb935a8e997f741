"""The FAIR_KEY rows: which fair key a message has, and which messages a fair key has.

Each message with `mq9-fair-key` has two empty rows, which are stored and deleted in the same commit
as the message:

    by id    mailbox u64 | tier u8         | msg_id u64 | digest
    by key   mailbox u64 | tier + TIERS u8 | digest     | msg_id u64

A row by id begins with the key of its MESSAGE row. So a group finds the messages of a key without
reading a message, even in an archive. All groups share the rows.
"""

from hashlib import blake2b
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.snapshots import being_replaced
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, mailbox_range, message_key, pack_u64, tier_range
from broker_node.storage.records import with_checksum
from mq9.protocol.headers import lines

NO_KEY: Final = b""  # Takes the place of the digest for a message without a fair key.

_DIGEST_BYTES: Final = 16
_ID_END: Final = len(message_key(0, 0, 0))
_LAST_ID: Final = 1 << 63
_fair_key: Final = lines("mq9-fair-key").search


def digest_in(header: bytes) -> bytes:
    """Return the digest of the fair key in a header block, or NO_KEY."""
    found = _fair_key(header)
    key = found[2].rstrip(b" \t") if found is not None else b""
    return blake2b(key, digest_size=_DIGEST_BYTES).digest() if key else NO_KEY


def last_fair_ids(mailbox: Mailbox) -> tuple[int, ...]:
    """Return, for each tier, an id after which no message has a fair key.

    The tuple is empty if no message of the mailbox has one. It is cached in the mailbox.
    """
    if mailbox.hints.fair_ids is None:
        store = mailbox.backend.store
        tiers = range(TIERS) if store.keys(Table.FAIR_KEY, *mailbox_range(mailbox.id), 1) else ()
        rows = [
            store.last(Table.FAIR_KEY, *tier_range(mailbox.id, tier, 0, _LAST_ID)) for tier in tiers
        ]
        mailbox.hints.fair_ids = tuple(_id_in(row[0]) if row is not None else 0 for row in rows)
    return mailbox.hints.fair_ids


def has_keys_after(mailbox: Mailbox, tier: int, msg_id: int) -> bool:
    """Whether a later message of the tier may have a fair key."""
    last_ids = last_fair_ids(mailbox)
    return bool(last_ids) and last_ids[tier] > msg_id


# --- Changes --------------------------------------------------------------------------------------


def stage_key(mailbox: Mailbox, tier: int, msg_id: int, digest: bytes) -> None:
    """Put the rows of a new message into the open batch."""
    last_ids = last_fair_ids(mailbox) or (0,) * TIERS
    mailbox.hints.fair_ids = (*last_ids[:tier], msg_id, *last_ids[tier + 1 :])
    for key in _row_keys(mailbox, tier, msg_id, digest):
        mailbox.backend.commit.batch.put(Table.FAIR_KEY, key, with_checksum(key, b""))


def stage_key_removal(mailbox: Mailbox, tier: int, msg_id: int, digest: bytes) -> None:
    """Delete the rows of a message with the open batch, if it has a fair key."""
    if digest and has_keys_after(mailbox, tier, msg_id - 1):
        for key in _row_keys(mailbox, tier, msg_id, digest):
            mailbox.backend.commit.batch.delete(Table.FAIR_KEY, key)


def _row_keys(mailbox: Mailbox, tier: int, msg_id: int, digest: bytes) -> tuple[bytes, bytes]:
    by_id = message_key(mailbox.id, tier, msg_id) + digest
    by_key = _prefix(mailbox, tier, digest) + pack_u64(msg_id)
    return by_id, by_key


def _prefix(mailbox: Mailbox, tier: int, digest: bytes) -> bytes:
    return pack_u64(mailbox.id) + bytes((tier + TIERS,)) + digest


def _id_in(key: bytes) -> int:
    """Return the message id in the key of a MESSAGE row, or of a row by id."""
    return int.from_bytes(key[_ID_END - 8 : _ID_END])


# --- Queries, of stored messages only -------------------------------------------------------------


def _replaced(mailbox: Mailbox, tier: int, after_id: int) -> dict[int, bytes]:
    """Return the digests of visible messages whose rows a staged replacement may have removed."""
    replaced = being_replaced(mailbox, tier, after_id, mailbox.visible_id)
    return {msg_id: digest_in(message.header) for msg_id, message in replaced}


def digest_of(mailbox: Mailbox, tier: int, msg_id: int) -> bytes:
    """Return the digest of the fair key of a stored message, or NO_KEY."""
    if not has_keys_after(mailbox, tier, msg_id - 1):
        return NO_KEY
    if old := mailbox.staged.replaced.get(msg_id):
        return digest_in(old.message.header)
    keys = mailbox.backend.store.keys(
        Table.FAIR_KEY, *tier_range(mailbox.id, tier, msg_id - 1, msg_id), 1
    )
    return keys[0][_ID_END:] if keys else NO_KEY


def ids_after(mailbox: Mailbox, tier: int, after_id: int, limit: int) -> list[int]:
    """Return the ids of the next visible messages of a tier, with or without a key."""
    keys = mailbox.store.keys(
        Table.MESSAGE, *tier_range(mailbox.id, tier, after_id, mailbox.visible_id), limit
    )
    msg_ids = [int.from_bytes(key[-8:]) for key in keys]
    if not mailbox.staged.replaced:
        return msg_ids
    return sorted({*msg_ids, *_replaced(mailbox, tier, after_id)})[:limit]


def digests_after(
    mailbox: Mailbox, tier: int, after_id: int, limit: int
) -> list[tuple[int, bytes]]:
    """Like `ids_after`, but return each id with its digest or NO_KEY."""
    stored = _stored_digests(mailbox, tier, after_id, limit)
    if not mailbox.staged.replaced:
        return stored
    return sorted((dict(stored) | _replaced(mailbox, tier, after_id)).items())[:limit]


def _stored_digests(
    mailbox: Mailbox, tier: int, after_id: int, limit: int
) -> list[tuple[int, bytes]]:
    keys = mailbox.store.keys(
        Table.MESSAGE, *tier_range(mailbox.id, tier, after_id, mailbox.visible_id), limit
    )
    if not keys:
        return []
    rows = mailbox.backend.store.keys(
        Table.FAIR_KEY, *tier_range(mailbox.id, tier, after_id, _id_in(keys[-1])), 2 * limit
    )
    digests = {row[:_ID_END]: row[_ID_END:] for row in rows}
    return [(int.from_bytes(key[-8:]), digests.get(key, NO_KEY)) for key in keys]


def ids_of_key(mailbox: Mailbox, tier: int, digest: bytes, after_id: int, limit: int) -> list[int]:
    """Return the ids of the next visible messages of a tier that have this fair key."""
    prefix = _prefix(mailbox, tier, digest)
    start, stop = prefix + pack_u64(after_id + 1), prefix + pack_u64(mailbox.visible_id + 1)
    msg_ids = [
        int.from_bytes(key[-8:])
        for key in mailbox.backend.store.keys(Table.FAIR_KEY, start, stop, limit)
    ]
    if not mailbox.staged.replaced:
        return msg_ids
    msg_ids += [each for each, own in _replaced(mailbox, tier, after_id).items() if own == digest]
    return sorted(set(msg_ids))[:limit]


def id_before(mailbox: Mailbox, tier: int, after_id: int, msg_id: int) -> int:
    """Return an id from `after_id` on, with no message of the tier between it and `msg_id`.

    It becomes the lower bound of an acknowledged range. Without an archive, it is the lowest such
    id, so that the range can join the one before it.
    """
    if mailbox.archive is not None or msg_id - 1 == after_id:
        return msg_id - 1
    if mailbox.staged.replaced and (kept := being_replaced(mailbox, tier, after_id, msg_id - 1)):
        after_id, _ = kept[-1]
    row = mailbox.backend.store.last(
        Table.MESSAGE, *tier_range(mailbox.id, tier, after_id, msg_id - 1)
    )
    return after_id if row is None else _id_in(row[0])
