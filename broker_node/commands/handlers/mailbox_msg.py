"""MAILBOX.MSG.{address}.{priority}: the SEND of the v1 dialect. The priority is optional."""

from __future__ import annotations

from broker_node.commands.content import screen_send
from broker_node.commands.gate import admit_message
from broker_node.commands.handlers.msg_send import store
from broker_node.commands.request import Request, address_in
from broker_node.v1.wire import split_address
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import cleaned
from mq9.protocol.priority import tier_of


def handle(request: Request) -> None:
    """The mq9-* headers are options here too. Reply: `{"msg_id": N}`, once the message is durable."""
    partition = request.partition
    address, priority = split_address(partition.mailboxes, request.client, request.argument)
    mailbox = partition.mailboxes.find(address, request.owner_hash)
    if address != address_in(request.command.scope, request.argument):  # the gate did not know that this mailbox exists
        admit_message(request, address)
    header = request.header
    options = request.options()
    if options.needs_cleaning:
        header = cleaned(header)
    if priority:
        options = options._replace(tier=tier_of(priority))
    if options.task or options.session:
        raise error("INVALID_HEADER", name="mq9-task or mq9-session", reason="use the SEND of the current protocol")
    if request.broker.access.checks is not None:
        screened = screen_send(request, mailbox, options, header, b"")
        if screened is None:
            return
        options, header = screened

    def on_stored(failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
        if duplicate and request.event is not None:
            request.event.set_duplicate(msg_id)
        if failure is not None:
            request.fail(failure)
        else:
            request.respond(b'{"msg_id":%d}' % msg_id)

    store(request, mailbox, options, header, b"", on_stored)
