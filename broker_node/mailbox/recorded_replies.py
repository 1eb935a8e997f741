"""The first replies to changes with a request id, which a repetition of the change gets again.

    STEP    slot and 0, REPLY, name   a nonce, and the encrypted reply
    EXPIRY  the end of the deduplication window

The rows belong to a slot, so they outlast their mailbox, and follow a split or a merge. A reply can
contain an owner token, of which the store otherwise has only the hash. So the name of a row and
the key of its encryption both derive from the request, which is not stored.
See docs/design/replies.md.
"""

import secrets
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final
from weakref import WeakValueDictionary

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from broker_node.base.holdings import holds
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import StorageBackend
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, reply_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.errors import Mq9Error

_NAME_BYTES: Final = 16
_SECRET_BYTES: Final = 32
_NONCE_BYTES: Final = 12


@dataclass(slots=True, weakref_slot=True, eq=False)
class Execution:
    """One run of a request with an id. Only its request may keep a reference to it."""

    key: bytes  # of its STEP row
    secret: bytes
    is_recorded: bool = False


def new_execution(slot_hash: int, slots: int, *identity: bytes) -> Execution:
    """Return a run of the request that these parts identify. The derivation must never change."""
    parts = msgspec.msgpack.encode(identity)
    digest = blake2b(parts, digest_size=_NAME_BYTES + _SECRET_BYTES).digest()
    name = slot_hash.to_bytes(4) + digest[:_NAME_BYTES]
    return Execution(reply_key(name, slots), digest[_NAME_BYTES:])


@holds(for_requests="_staged")
class RecordedReplies:
    """Stores the replies of one partition, and knows which requests are still running."""

    def __init__(self, mailboxes: Mailboxes) -> None:
        # By key. The references are weak, because a request can be dropped with its connection.
        self.running: WeakValueDictionary[bytes, Execution] = WeakValueDictionary()
        self._mailboxes = mailboxes
        self._window_ms = 1000 * mailboxes.settings.dedup_window_s
        self._staged: dict[bytes, bytes] = {}  # The replies whose commit has not returned, by key.

    def find(self, execution: Execution) -> bytes | None:
        """Return the reply of an earlier run, which may not be committed yet."""
        key = execution.key
        if key in self._staged:
            return self._staged[key]
        for backend in (self._mailboxes.durable, self._mailboxes.memory):
            if (row := backend.store.get(Table.STEP, key)) is not None:
                content = verified_payload(key, row)
                nonce, encrypted = content[:_NONCE_BYTES], content[_NONCE_BYTES:]
                return AESGCM(execution.secret).decrypt(nonce, encrypted, None)
        return None

    def stage(self, execution: Execution, reply: bytes, backend: StorageBackend) -> None:
        """Add a reply to the open batch, unless even the reserve of the store is used up.

        The change goes ahead in that case too, because it may be the deletion that frees the disk.
        """
        mailboxes, key = self._mailboxes, execution.key
        execution.is_recorded = True
        if not mailboxes.capacity.has_storage_overdraft(backend, "", len(reply)):
            return
        nonce = secrets.token_bytes(_NONCE_BYTES)
        content = nonce + AESGCM(execution.secret).encrypt(nonce, reply, None)
        backend.commit.batch.put(Table.STEP, key, with_checksum(key, content))
        until_ms = mailboxes.clock.wall_ms() + self._window_ms
        backend.put_expiry(until_ms, ExpiryKind.REPLY, key)
        self._staged[key] = reply
        backend.commit.then(self._on_committed, key)

    def _on_committed(self, _: Mq9Error | None, key: bytes) -> None:
        del self._staged[key]
