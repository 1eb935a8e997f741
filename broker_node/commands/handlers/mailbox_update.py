"""MAILBOX.UPDATE.{address}: change how a mailbox delivers its messages. Not in the published protocol."""

from __future__ import annotations

from broker_node.commands.delivery_options import with_options
from broker_node.commands.handlers import mailbox_info
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from mq9.errors import Mq9Error, error
from mq9.protocol.requests import UpdateRequest, decode, update_decoder


def handle(request: Request) -> None:
    """Reply: that of MAILBOX.INFO, once the change is durable."""
    partition, mailbox = request.partition, request.mailbox()
    body = decode(update_decoder, request.payload)
    _check_unchanged(mailbox, body)
    definition = with_options(mailbox.definition, request, body, mailbox.address, is_owner=bool(request.owner_hash))

    def on_durable(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
            return
        partition.fetcher.wake(mailbox)  # a higher limit can permit deliveries
        partition.dead_letters.on_updated(mailbox)
        mailbox_info.reply(request, mailbox)

    partition.mailboxes.update(mailbox, definition, on_durable)


def _check_unchanged(mailbox: Mailbox, body: UpdateRequest) -> None:
    """Without an error, the client would rely on the new value, for example that the mailbox keeps all messages."""
    definition = mailbox.definition
    for name, wanted, present in (
        ("ttl", body.ttl, definition.ttl_s),
        ("desc", body.desc, definition.desc),
        ("public", body.public, definition.public),
        ("storage", "disk" if body.storage == "lmdb" else body.storage, definition.storage),
        ("task_keep", body.task_keep, definition.task_keep_s),
        ("retention", body.retention, mailbox.shown_retention),
        ("group_keep", body.group_keep, definition.group_keep_s),
    ):
        if wanted and wanted != present:  # an empty value is what many clients send for an absent field
            raise error("INVALID_REQUEST", reason=f"{name} of a mailbox cannot change: only MAILBOX.CREATE sets it")
