"""The slot of a request: where its mailbox or agent belongs."""

from __future__ import annotations

import secrets
from typing import Final

from broker_node.commands.request import Request, Scope, address_in
from broker_node.registry.requests import parse_agent
from broker_node.storage.layout import SEQUENCE_BITS, id_in_address, slot_of
from mq9.errors import error
from mq9.protocol.address import public_address
from mq9.protocol.requests import create_decoder, decode

_SLOT_DIGITS_MAX: Final = 5


def slot_for(request: Request, slots: int) -> int:
    """The slot that a request concerns.

    Raises an Mq9Error if the slot depends on the body of the request, and the body cannot be read.
    """
    scope = request.command.scope
    if scope is Scope.AGENT:
        return slot_of(parse_agent(request.payload, name_only=True).name.encode(), slots)
    if scope is Scope.SLOT:
        slot = (
            int(request.argument)
            if request.argument.isdigit() and len(request.argument) <= _SLOT_DIGITS_MAX
            else slots
        )
        if slot >= slots:
            raise error("INVALID_REQUEST", reason=f"the partition must be 0 to {slots - 1}")
        return slot
    if scope is Scope.IN_BODY:
        name = decode(create_decoder, request.payload).name
        # Any slot can create a mailbox without a name: it generates an address that belongs to the slot.
        return (
            secrets.randbelow(slots)
            if name is None
            else slot_of(public_address(name).encode(), slots)
        )
    return slot_of_mailbox(address_in(scope, request.argument), slots)


def slot_of_mailbox(address: bytes, slots: int) -> int:
    """The slot of a mailbox. The address of a mailbox without a name contains it."""
    number = id_in_address(address) if address[:1] == b"$" else None
    return slot_of(address, slots) if number is None else (number >> SEQUENCE_BITS) % slots
