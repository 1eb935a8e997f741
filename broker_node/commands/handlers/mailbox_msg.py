"""MAILBOX.MSG.{address}.{priority}: the SEND of the v1 dialect. The priority is optional."""

from msgspec.structs import replace

from broker_node.commands.gate import authorize_message
from broker_node.commands.handlers.msg_send import store
from broker_node.commands.quarantine import admit_or_hold
from broker_node.commands.request import Request, address_in
from broker_node.mailbox.writing.admission import V1, Offer, prepare
from broker_node.mailbox.writing.writer import DELAYED_ID
from broker_node.v1.wire import split_address
from mq9.errors import Mq9Error
from mq9.protocol.priority import tier_of


def handle(request: Request) -> None:
    """Reply: `{"msg_id": N}`, once the message is durable. The mq9-* headers are options."""
    partition = request.partition
    address, priority = split_address(partition.mailboxes, request.client, request.argument)
    mailbox = partition.mailboxes.find(address, request.owner_hash)
    # The gate took the last token for a priority, but it can be part of a mailbox's name.
    if address != address_in(request.command.scope, request.argument):
        authorize_message(request, address)
    offer = Offer(
        V1,
        mailbox,
        mailbox.address,
        request.header,
        b"",
        request.payload,
        author=request.author,
        request=request,
    )
    options = prepare(partition.mailboxes, offer)
    if priority:
        offer.options = replace(options, tier=tier_of(priority))
    message = admit_or_hold(request, offer)
    if message is None:
        return

    def on_stored(failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
        if options.delay_ms:  # This dialect has no delay ids.
            msg_id = max(msg_id, DELAYED_ID)
        if duplicate and request.event is not None:
            request.event.set_duplicate(msg_id)
        if failure is not None:
            request.fail(failure)
        else:
            request.respond(b'{"msg_id":%d}' % msg_id)

    store(request, mailbox, message, on_stored)
