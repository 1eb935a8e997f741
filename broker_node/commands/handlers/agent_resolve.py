"""AGENT.RESOLVE: find the address for a text that is an address, or the name of an agent.

This command is not in the published protocol.
"""

from typing import Final

import msgspec

from broker_node.commands.names import resolve
from broker_node.commands.request import Permission, Request
from broker_node.commands.visibility import may_find
from mq9.common.config.limits import AGENT_NAME_BYTES_MAX
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class ResolveRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of AGENT.RESOLVE."""

    name: str = ""
    wait: bool | None = None  # Only a broker with peers reads it: see federation/agent_names.py.


_decoder: Final = msgspec.json.Decoder(ResolveRequest)


def handle(request: Request) -> None:
    """Reply: `{error, mail_address}`."""
    name = decode(_decoder, request.payload).name
    if not 0 < len(name.encode()) <= AGENT_NAME_BYTES_MAX:
        raise error("INVALID_REQUEST", reason=f"name needs 1 to {AGENT_NAME_BYTES_MAX} bytes")

    def on_resolved(address: str) -> None:
        if address and _may_know(request, name, address):
            request.respond(success(mail_address=address))
        else:
            request.fail(error("MAILBOX_NOT_FOUND", name=name))

    resolve(request.broker, name, on_resolved, request.fail, request.prefix)


def _may_know(request: Request, name: str, address: str) -> bool:
    """Return whether the client has any right for the mailbox, or may find or manage its agent."""
    access = request.client.access
    rights = [(each, address) for each in Permission]
    if address != name:
        if may_find(access, name):
            return True
        rights.append((Permission.MANAGE, f"$agents.{name}"))
    return access is None or any(
        access.decide(each, where.encode()).is_permitted for each, where in rights
    )
