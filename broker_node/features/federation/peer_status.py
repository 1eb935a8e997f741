"""PEER.STATUS: the links to other clusters, and the messages that wait for them."""

from functools import partial

from msgspec.structs import asdict

from broker_node.core import Need, Request, spawn
from broker_node.features.federation.federation import Federation
from mq9.common.config.peer_status import BlockedMailbox
from mq9.errors import Mq9Error
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, cluster, peers}`, with the sums of all brokers."""
    if Federation not in request.broker.parts:
        request.respond(success(cluster="", peers=[]))
        return
    federation = request.broker.parts[Federation]
    federation.refresh_status()
    # An address can be a secret, so the grant for the monitoring does not show it.
    refusal = request.refusal((Need("manage", b"$peers"),))
    if refusal is None:
        spawn(federation.blocked(), partial(_reply, request, federation))
    else:
        _reply(request, federation, [])


def _reply(
    request: Request, federation: Federation, blocked: list[BlockedMailbox] | Mq9Error
) -> None:
    if isinstance(blocked, Mq9Error):
        request.reply_error(blocked)
        return
    peers = {each.name: asdict(each) for each in federation.status()}
    for mailbox in blocked:
        cluster = mailbox.mail_address.rpartition("@")[2]
        if cluster in peers:
            peers[cluster].setdefault("blocked", []).append(mailbox)
    request.respond(success(cluster=federation.names.own.decode(), peers=list(peers.values())))
