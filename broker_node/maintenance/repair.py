"""Accepts the loss in a corrupt data directory.

broker_node/storage/repair.py does the work, but cannot know which mailboxes assign their own ids.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

from msgspec.msgpack import decode

from broker_node.mailbox.model import Definition
from broker_node.protocols.jetstream.streams.config import stored_config
from broker_node.storage.repair import Repair, accept_loss


def repair_directory(directory: Path) -> Repair:
    """Return the findings, and the folder that keeps the corrupt files, if there were any."""
    return accept_loss(directory.absolute(), _id_owners)


def _id_owners(definitions: Iterable[bytes]) -> Iterator[int]:
    """Yield the mailboxes that assign ids: all except mirrors, which use those of their origin."""
    for payload in definitions:
        definition = decode(payload, type=Definition)
        is_mirror = definition.stream and stored_config(definition.stream).mirror is not None
        if not is_mirror:
            yield definition.mailbox
