"""The field `sends` of MSG.ACK and TASK.UPDATE: messages that commit together with the request.

Either the change of the request and all its messages are stored, or none of them. So everything
that can reject a message happens first. All stages but the second can wait for another broker, so
they are a chain of callbacks:

1. An item for a capability gets its address (routing/items.py).
2. Each item becomes an `Offer` (`offer_of`).
3. The offers get their objects and files, and pass `admit` (`admit_with_objects`).
4. A dead letter that returns gets its audience (returned_letters.py).
5. The admitted messages become transfers, which mailbox/operations/sends.py stages with the change.
"""

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from broker_node.base.callbacks import Done
from broker_node.commands.quarantine import admit_then
from broker_node.commands.references import find_input_files, find_object
from broker_node.commands.request import Request
from broker_node.commands.returned_letters import ReturnedLetters, redrive_fields
from broker_node.commands.routing.items import ItemRouter, RoutedItem
from broker_node.commands.routing.need import is_for_capability
from broker_node.commands.send_items import has_line_end, headers_block, item_payload
from broker_node.mailbox.model import Mailbox, TaskOpening, Transfer
from broker_node.mailbox.operations.sends import without_delay
from broker_node.mailbox.reading.ack_processor import Ack
from broker_node.mailbox.tasks.copies import OF_TASK_LINE
from broker_node.mailbox.writing.admission import (
    SENDS,
    SESSION_COPY,
    NewMessage,
    Offer,
    Origin,
    admit,
    copy_for_session,
    prepare,
)
from mq9.common.config.limits import SENDS_MAX, TASK_FILES_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.address import new_secret, split_token
from mq9.protocol.headers import with_task
from mq9.protocol.requests import SendItem
from mq9.protocol.unknown_headers import find_unknown

# A dead letter that returns to its origin keeps these headers. If the JSON of a request contains
# none of their names, the dead letter need not be read for them.
_KEPT_HEADERS: Final = (b"mq9-context", b"mq9-schedule", b"mq9-cleanup")


_PASSED_ON: Final = dataclasses.replace(SENDS, is_request=False)


def commit_with_sends(
    request: Request,
    mailbox: Mailbox,
    items: Sequence[SendItem] | None,
    change: Callable[[Done], None],
    done: Callable[[list[str], Mq9Error | None], None],
    *,
    ack: Ack | None = None,
) -> None:
    """Commit a change together with the messages that its request sends.

    `done` also gets the ids of the tasks that the messages open. `ack` is None for an update of a
    task. If it acknowledges dead letters, the items can return them: see returned_letters.py.

    Raises INVALID_REQUEST, INVALID_HEADER or POLICY_VIOLATION.
    """
    request_id = request.request_id()
    # A repeated request skips all checks: it must succeed even if its messages would be rejected
    # by now. `commit_with` recognizes its id, and changes nothing.
    if not items or (
        request_id and request.partition.writer.ids.find(mailbox, request_id) is not None
    ):
        request.partition.sends.commit_with(mailbox, (), request_id, change, partial(done, []))
        return
    if len(items) > SENDS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {SENDS_MAX} sends")
    router = ItemRouter(request)
    acknowledged = ack.msg_ids[-1] if ack else 0
    letters = ReturnedLetters(request, mailbox, ack)

    def on_committed(tasks: list[str], failure: Mq9Error | None) -> None:
        router.close()
        done(tasks, failure)

    def commit(messages: list[NewMessage]) -> None:
        transfers = tuple(
            [transfer for message in messages for transfer in with_copy(request, mailbox, message)]
        )
        if acknowledged and _may_return_dead_letter(request, mailbox, transfers):
            allows_new = bool(redrive_fields(request).allow_new)
            transfers = request.partition.sends.keep_headers(
                mailbox, acknowledged, transfers, allows_new=allows_new
            )
        opened_tasks: list[str] = []

        def stage(staged: Done) -> Callable[[], None]:
            # This does not run if another attempt of the request was faster. The tasks of this
            # attempt then never exist, so the reply must not name them.
            opened_tasks.extend(each.opening.task.decode() for each in transfers if each.opening)
            letters.check_stored()
            change(staged)
            return letters.stage_deletions

        is_sent_by_task = not acknowledged  # An open task may use the overdraft.
        finish = partial(on_committed, opened_tasks)
        request.partition.sends.commit_with(
            mailbox, transfers, request_id, stage, finish, is_accepted=is_sent_by_task
        )

    def admit_items(addressed: Sequence[SendItem]) -> None:
        offers = [_offer_in_sends(request, mailbox, item, acknowledged) for item in addressed]
        admit_with_objects(request, offers, acknowledged, partial(letters.address, commit))

    if any(map(is_for_capability, items)):
        router.route(items, admit_items)
    else:
        admit_items(items)


def _offer_in_sends(request: Request, mailbox: Mailbox, item: SendItem, acknowledged: int) -> Offer:
    """Return `offer_of` an item, which may pass on the unknown headers of the acknowledged message.

    Earlier releases have stored such messages, and a redrive must be able to return them.
    """
    try:
        return offer_of(SENDS, request, mailbox, item)
    except Mq9Error as failure:
        if failure.code != "INVALID_HEADER" or not acknowledged:
            raise
        if not find_unknown(request.partition.sends.stored_header(mailbox, acknowledged)):
            raise
        return offer_of(_PASSED_ON, request, mailbox, item)


def _may_return_dead_letter(
    request: Request, mailbox: Mailbox, transfers: tuple[Transfer, ...]
) -> bool:
    """Return whether an ACK may return a dead letter that has a task or headers to keep."""
    if any(transfer.opening is not None for transfer in transfers):
        return True
    access = request.partition.mailboxes.access
    if access.checks is not None:
        lines = filter(None, [access.checks.line_for(each.address) for each in transfers])
        if any(line.can_hold_tasks and mailbox.address in line.quarantines for line in lines):
            return True
    return any(name in request.payload for name in _KEPT_HEADERS)


def admit_with_objects(
    request: Request,
    offers: list[Offer],
    acknowledged: int,
    then: Callable[[list[NewMessage]], None],
) -> None:
    """Give prepared messages their objects and files, admit them, and call `then` with the result.

    A failure raises an Mq9Error or, after a wait, rejects the request.
    """
    with_object = [offer for offer in offers if offer.options.reference]
    if with_object and len({offer.options.reference for offer in with_object}) < len(with_object):
        raise error(
            "OBJECT_NOT_FOUND",
            reason="two messages in sends name it, and it can belong to only one",
        )
    with_files = [offer for offer in offers if offer.options.files]
    if len(with_files) > 1:  # `find_input_files` applies the limit to a single message.
        file_count = sum(offer.options.files.count(b",") + 1 for offer in with_files)
        if file_count > TASK_FILES_MAX:
            raise error(
                "INVALID_REQUEST",
                reason=f"the messages in sends have more than {TASK_FILES_MAX} files in mq9-files",
            )

    # The chain of callbacks is built from its end. It runs as: objects, files, admission.
    next_step = partial(admit_then, request, offers, then)
    for offer in with_files:
        next_step = partial(find_input_files, request, offer, next_step)
    _find_objects(request, with_object, acknowledged, next_step)


def _find_objects(
    request: Request, remaining: list[Offer], acknowledged: int, then: Callable[[], None]
) -> None:
    """Give the remaining messages their objects, one after the other, and call `then`."""
    if not remaining:
        then()
        return
    offer = remaining.pop()
    find_others = partial(_find_objects, request, remaining, acknowledged, then)
    find_object(request, offer, acknowledged, find_others)


def with_copy(request: Request, mailbox: Mailbox, message: NewMessage) -> list[Transfer]:
    """Return the transfer of a message, followed by that of its copy if it has a session."""
    if not message.options.session:
        return [message.transfer()]
    lines = b"" if message.opening is None else OF_TASK_LINE % message.opening.task
    copy = copy_for_session(SESSION_COPY, mailbox, message, message.options.session, lines)
    return [message.transfer(), admit(request.partition.mailboxes, copy).transfer()]


def offer_of(origin: Origin, request: Request, mailbox: Mailbox, item: SendItem) -> Offer:
    """Return the prepared message for an item of `sends`. Raises an Mq9Error."""
    # A message that goes to a quarantine carries its address in a header line. Nobody looks that
    # mailbox up, so no later step would reject a line end.
    if has_line_end(item.to):
        raise error("INVALID_ADDRESS", reason="an address in sends contains a line end")
    address, author = split_token(item.to.encode())[0], request.author
    offer = Offer(
        origin,
        mailbox,
        address,
        headers_block(item.headers),
        b"",
        item_payload(item),
        author=author,
        request=request,
    )
    if isinstance(item, RoutedItem):
        offer.choice, offer.is_upload_in_source = item.choice, True
    options = prepare(request.partition.mailboxes, offer)
    if options.task:
        task = new_secret()
        offer.opening = TaskOpening(
            task,
            options.session,
            options.alternatives,
            options.start_within_ms,
            author=author,
            is_by_grant=True,
            choice=offer.choice,
        )
        header = without_delay(offer.header) if options.delay_ms else offer.header
        offer.header = with_task(header, task)
    return offer
