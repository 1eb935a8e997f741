"""Computes the slot of a request: the slot that its mailbox or agent belongs to."""

import secrets
from typing import Final

from broker_node.commands.request import Request, Scope, address_in
from broker_node.registry.requests import parse_agent
from broker_node.storage.layout import SEQUENCE_BITS, id_in_address, slot_of
from mq9.errors import error
from mq9.protocol.address import public_address
from mq9.protocol.requests import create_decoder, decode

_SLOT_DIGITS_MAX: Final = 5
# Each request is compared with these members, and reading a member of an enum is slow.
_AGENT, _SLOT, _IN_BODY = Scope.AGENT, Scope.SLOT, Scope.IN_BODY


def slot_for(request: Request, slots: int) -> int:
    """Return the slot that a request concerns.

    Raises an Mq9Error if the slot depends on the body of the request, and the body cannot be read.
    """
    scope = request.command.scope
    if scope is _AGENT:
        return slot_of(parse_agent(request.payload, name_only=True).name.encode(), slots)
    if scope is _SLOT:
        return _numbered_slot(request.argument, slots)
    if scope is _IN_BODY:
        name = decode(create_decoder, request.payload).name
        if name is None:
            # Any slot can create a mailbox without a name, with an address that contains the slot.
            # A repetition must reach the same slot.
            given_id = request.given_id()
            return slot_of(given_id, slots) if given_id else secrets.randbelow(slots)
        return slot_of(public_address(name).encode(), slots)
    return slot_of_mailbox(address_in(scope, request.argument), slots)


def slot_hash_for(request: Request) -> int:
    """Return the 32 bits whose remainder is the slot of a request, for any number of slots."""
    return slot_for(request, 1 << 32)


def _numbered_slot(text: bytes, slots: int) -> int:
    """Return the slot that a request names by its number. Raises INVALID_REQUEST."""
    is_number = text.isdigit() and len(text) <= _SLOT_DIGITS_MAX
    if not is_number or int(text) >= slots:
        raise error("INVALID_REQUEST", reason=f"the partition must be 0 to {slots - 1}")
    return int(text)


def slot_of_mailbox(address: bytes, slots: int) -> int:
    """Return the slot of a mailbox: from the id in a generated address, or the hash of a name."""
    mailbox_id = id_in_address(address) if address[:1] == b"$" else None
    if mailbox_id is None:
        return slot_of(address, slots)
    return (mailbox_id >> SEQUENCE_BITS) % slots
