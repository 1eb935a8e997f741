"""Remembers the objects of the archive that a reader has found missing or corrupt.

Health pages and metrics show them until the object is back, or its messages are deleted.

A missing object stops its readers, because it may come back. Only an operator's purge deletes its
messages, after a new download has failed in the same way. The list of missing objects is in memory,
and the next reader renews it after a restart.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from broker_node.storage.layout import unpack_message_key

log = logging.getLogger("mq9.archive")

_REMEMBERED_MAX: Final = 1000  # A lost bucket must not fill the memory, or the log.


class MissingObject(NamedTuple):
    """An object that the store of --archive does not have, or has with another content."""

    url: str
    # The store of --archive lacks the object, but its first location did not reply.
    may_exist_elsewhere: bool


class MissingObjects:
    """The missing objects of one broker, by the key of their block, longest unchecked first."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, MissingObject] = {}

    def add(self, key: bytes, missing: MissingObject, problem: str) -> None:
        """Note the result of a download."""
        is_new = self.by_key.pop(key, None) is None
        if len(self.by_key) >= _REMEMBERED_MAX:
            del self.by_key[next(iter(self.by_key))]
        elif is_new:
            log.error("damaged object %s: %s; %s", missing.url, problem, _remedy(key, missing))
        self.by_key[key] = missing

    def keep_only(self, has_block: Callable[[bytes], object]) -> None:
        """Forget the objects whose messages were deleted, or have moved to other brokers."""
        self.by_key = {key: each for key, each in self.by_key.items() if has_block(key)}

    @property
    def problem(self) -> str:
        """What an operator must know; empty if no object is missing."""
        if not self.by_key:
            return ""
        remedy = _remedy(*min(self.by_key.items()))
        return f"the archive lacks objects ({len(self.by_key)}), which the log names; {remedy}"


def _remedy(key: bytes, missing: MissingObject) -> str:
    mailbox_id, _, _ = unpack_message_key(key)
    kind = "unreachable" if missing.may_exist_elsewhere else "missing"
    return (
        "restore each object, or give up its messages with "
        f"`mq9 mailbox purge ADDRESS --what {kind}`; "
        f"`mq9 mailbox info '$mailboxes.{mailbox_id}'` shows the address"
    )
