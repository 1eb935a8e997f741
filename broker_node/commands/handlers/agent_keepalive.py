"""AGENT.KEEPALIVE: one heartbeat for all instances in a lease.

This command is not in the published protocol.
"""

from typing import Final

import msgspec

from broker_node.commands.registrants import lease_key, tie_to_connection
from broker_node.commands.request import Request
from broker_node.registry.pulses import Renewal
from mq9.protocol.replies import OK, success
from mq9.protocol.requests import decode


class KeepaliveRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of AGENT.KEEPALIVE."""

    lease: str = ""


_decoder: Final = msgspec.json.Decoder(KeepaliveRequest)


def handle(request: Request) -> None:
    """Reply: `{error, agents}`, without `agents` if a shard has not replied."""

    def on_renewed(count: int | None) -> None:
        request.respond(OK if count is None else success(agents=count))

    key = lease_key(request, decode(_decoder, request.payload).lease)
    renewal = Renewal(key, request.author, tie_to_connection(request, key))
    request.broker.cluster.keep_alive(renewal, request.account.name, on_renewed)
    # A single server has replied by now. In a cluster, the request waits for all leaders.
    request.is_forwarded = True
