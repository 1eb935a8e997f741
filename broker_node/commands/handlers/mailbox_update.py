"""MAILBOX.UPDATE.{address}: change how a mailbox delivers and keeps its messages.

This command is not in the published protocol.
"""

from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.commands.delivery_options import with_options
from broker_node.commands.handlers import mailbox_info
from broker_node.commands.handlers.mailbox_create import check_retention, parse_task_keep
from broker_node.commands.request import Request
from broker_node.mailbox.model import Definition, Mailbox
from broker_node.mailbox.tasks.keep_changes import begin_keep_change
from mq9.errors import Mq9Error, NotFound, error
from mq9.protocol.replies import success
from mq9.protocol.requests import UpdateRequest, decode, update_decoder

# This `task_keep` restores the default. 0 changes nothing, as many clients send it for no value.
_DEFAULT_KEEP: Final = -1
_raw_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def handle(request: Request) -> None:
    """Reply: that of MAILBOX.INFO, once the change is durable."""
    partition, mailbox = request.partition, request.mailbox()
    body = _read_body(request, mailbox)
    _check_unchanged(mailbox, body)
    definition = with_options(
        _with_retention(mailbox, body),
        request,
        body,
        mailbox.address,
        is_owner=bool(request.owner_hash),
    )
    if body.renew and definition.ttl_s:
        expires_ms = partition.clock.wall_ms() + 1000 * definition.ttl_s
        definition = replace(definition, expires_ms=expires_ms)

    has_new_lease = definition.ack_wait_ms != mailbox.definition.ack_wait_ms
    has_new_keep = definition.task_keep_s != mailbox.definition.task_keep_s

    def on_durable(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
            return
        if has_new_lease:
            partition.fetcher.on_lease_changed(mailbox)
        partition.fetcher.wake(mailbox)  # A higher limit can permit deliveries.
        partition.dead_letters.on_updated(mailbox)
        partition.retention.on_released(mailbox)
        mailbox_info.reply(request, mailbox)

    with mailbox.backend.commit.atomic():
        partition.mailboxes.update(mailbox, definition, on_durable)
        if has_new_keep:
            begin_keep_change(mailbox, partition.clock.wall_ms())
        if request.execution is not None:
            # Recorded replies count for no quota, so they must not grow with the number of groups.
            request.record(success(**mailbox_info.description(request, mailbox) | {"groups": []}))


def reply_again(request: Request, recorded: bytes) -> None:
    """Reply to a repetition with the first description, and with the present groups."""
    fields = msgspec.json.decode(recorded)
    with suppress(NotFound):
        fields["groups"] = request.partition.groups.summaries(request.mailbox())
    request.respond(msgspec.json.encode(fields))


def _read_body(request: Request, mailbox: Mailbox) -> UpdateRequest:
    """Decode the body, which may be a whole reply of MAILBOX.INFO with some changed values."""
    fields = decode(_raw_fields, request.payload)
    if "created_at" in fields:
        shown = {"error", *mailbox_info.description(request, mailbox)}
        for name in shown.difference(UpdateRequest.__struct_fields__):
            fields.pop(name, None)
    return decode(update_decoder, msgspec.json.encode(fields))


def _with_retention(mailbox: Mailbox, body: UpdateRequest) -> Definition:
    """Return the mailbox's definition with the `retention` and `task_keep` of the body."""
    definition = mailbox.definition
    if body.retention and body.retention != mailbox.shown_retention:
        check_retention(body.retention, has_archive=definition.archive)
        if mailbox.rules is not None:
            raise error(
                "INVALID_REQUEST",
                reason="retention of this mailbox cannot change: its protocol relies on it",
            )
        definition = replace(definition, retention=body.retention)
    if body.task_keep and body.task_keep != definition.task_keep_s:
        task_keep_s = 0 if body.task_keep == _DEFAULT_KEEP else parse_task_keep(body.task_keep)
        definition = replace(definition, task_keep_s=task_keep_s)
    return definition


def _check_unchanged(mailbox: Mailbox, body: UpdateRequest) -> None:
    """Reject a new value for a field that cannot change.

    Without an error, the client would rely on that value, such as a longer time to live.
    """
    definition = mailbox.definition
    for name, wanted, present in (
        ("ttl", body.ttl, definition.ttl_s),
        ("desc", body.desc, definition.desc),
        ("public", body.public, definition.public),
        ("storage", "disk" if body.storage == "lmdb" else body.storage, definition.storage),
        ("group_keep", body.group_keep, definition.group_keep_s),
    ):
        # Many clients send an empty value for an absent field.
        if wanted and wanted != present:
            raise error(
                "INVALID_REQUEST",
                reason=f"{name} of a mailbox cannot change: only MAILBOX.CREATE sets it",
            )
