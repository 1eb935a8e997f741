"""Finds where a cluster stores the mailbox that an operator has named."""

from broker_node.storage.layout import SEQUENCE_BITS, id_in_address, slot_of


def id_in(address: str) -> int | None:
    """Return the id in an address of the form `$mailboxes.ID`, or None for other addresses."""
    return id_in_address(address.encode())


def slot_number(address: str, slots: int) -> int:
    """Return the slot of a mailbox, in a cluster with this number of slots."""
    mailbox_id = id_in(address)
    return slot_of(address.encode(), slots) if mailbox_id is None else mailbox_id >> SEQUENCE_BITS
