"""ACCESS.CHECK: tell a gateway who a client is, and whether it may send to a mailbox.

This command is not in the published protocol.
"""

from typing import Final

import msgspec

from broker_node.commands.request import Permission, Request
from broker_node.mailbox.model import HIDDEN_PREFIX
from mq9.errors import error
from mq9.nats.subjects import is_valid_publication
from mq9.protocol.address import public_address
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class CheckRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ACCESS.CHECK, which has at most one of these fields."""

    mail_address: str = ""  # As in other commands, a tenant's prefix is added to it.
    full_address: str = ""  # It names the same mailbox for all clients.


_decoder: Final = msgspec.json.Decoder(CheckRequest)


def handle(request: Request) -> None:
    """Reply: `{error, user, tenant}`, and for an address also `full_address` and `may_send`.

    The mailbox need not exist.
    """
    body, access = decode(_decoder, request.payload), request.client.access
    fields: dict[str, object] = {
        "user": access.author.name if access is not None else "",
        "tenant": request.prefix[:-1],  # The prefix ends with a dot.
    }
    if address := public_address(body.full_address or body.mail_address).encode():
        if (body.full_address and body.mail_address) or not is_valid_publication(address):
            raise error(
                "INVALID_REQUEST", reason="write one address, in mail_address or in full_address"
            )
        fields |= {"full_address": address.decode(), "may_send": _may_send(request, address)}
    request.respond(success(**fields))


def _may_send(request: Request, address: bytes) -> bool:
    """Return whether a grant permits a small message with the normal priority."""
    if request.client.access is None:
        return True
    decision = request.client.access.decide(Permission.SEND, address)
    if not decision.is_permitted or address.startswith(HIDDEN_PREFIX):
        return False
    return not decision.is_conditional or decision.is_ever_permitted(0, "normal")
