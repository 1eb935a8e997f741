"""PEER.PURGE: delete the messages that wait in the outbox for one mailbox of a peer."""

from typing import Final

import msgspec

from broker_node.core import Request, spawn
from broker_node.features.federation.addresses import check_name
from broker_node.features.federation.federation import Federation
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class PeerPurgeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of PEER.PURGE."""

    mail_address: str | None = None


_decoder: Final = msgspec.json.Decoder(PeerPurgeRequest)


def handle(request: Request) -> None:
    """Reply: `{error, removed}`, once the deletion is durable in all slots."""
    address = (decode(_decoder, request.payload).mail_address or "").encode()
    if Federation not in request.broker.parts:
        raise error("INVALID_REQUEST", reason="this broker has no peers")
    federation = request.broker.parts[Federation]
    name, _, cluster = address.rpartition(b"@")
    # The status also has the clusters that have left --peers, while messages wait for them.
    if cluster.decode() not in {each.name for each in federation.status()}:
        raise error("INVALID_ADDRESS", reason="write MAILBOX@CLUSTER, with the name of a peer")
    check_name(name)
    if request.event is not None:
        request.event.target = address

    def reply(result: int | Mq9Error) -> None:
        if isinstance(result, Mq9Error):
            request.reply_error(result)
        else:
            request.respond(success(removed=result))

    spawn(federation.backlogs.purge(address), reply)
