"""The field `sends` of MSG.ACK and TASK.UPDATE: messages that are stored together with the request."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.commands.quarantine import admit_then
from broker_node.commands.references import find_input_files, find_object
from broker_node.commands.request import Request
from broker_node.commands.routing.items import ItemRouter, RoutedItem
from broker_node.commands.routing.need import is_for_capability
from broker_node.commands.send_items import has_line_end, headers_block, item_payload
from broker_node.mailbox.model import Mailbox, TaskOpening, Transfer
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
from broker_node.mailbox.writing.sends import without_delay
from mq9.errors import Mq9Error, error
from mq9.limits import SENDS_MAX, TASK_FILES_MAX
from mq9.protocol.address import new_secret, split_token
from mq9.protocol.headers import with_task
from mq9.protocol.requests import SendItem, decode

# in the JSON of a dead letter that returns
_KEPT_HEADERS: Final = (b"mq9-context", b"mq9-schedule", b"mq9-cleanup")


class RedriveRequest(msgspec.Struct):
    """The field of a request that returns a dead letter in `sends`."""

    allow_new: bool | None = None


_redrive_decoder: Final = msgspec.json.Decoder(RedriveRequest)


def commit_with_sends(
    request: Request,
    mailbox: Mailbox,
    items: Sequence[SendItem] | None,
    change: Callable[[Done], None],
    done: Callable[[list[str], Mq9Error | None], None],
    *,
    acknowledged: int = 0,
) -> None:
    """Commit a change together with the messages that its request sends. `done` also gets the ids of the tasks that they open.

    `acknowledged`: the id of a message that can be a dead letter that returns. Raises INVALID_REQUEST, INVALID_HEADER or
    POLICY_VIOLATION.
    """
    request_id = request.request_id()
    # A repeated request needs no checks: it succeeds also if its messages could not be stored a second time.
    if not items or (
        request_id and request.partition.writer.ids.find(mailbox, request_id) is not None
    ):
        request.partition.sends.commit_with(mailbox, (), request_id, change, partial(done, []))
        return
    if len(items) > SENDS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {SENDS_MAX} sends")
    router = ItemRouter(request)

    def on_committed(tasks: list[str], failure: Mq9Error | None) -> None:
        router.close()
        done(tasks, failure)

    def commit(sends: list[NewMessage]) -> None:
        transfers = tuple(
            [transfer for each in sends for transfer in with_copy(request, mailbox, each)]
        )
        opens_task = any(each.opening is not None for each in transfers)
        if acknowledged and (opens_task or any(name in request.payload for name in _KEPT_HEADERS)):
            transfers = request.partition.sends.keep_headers(
                mailbox, acknowledged, transfers, allows_new=_allows_new(request)
            )
        tasks: list[str] = []

        def apply(finish: Done) -> None:
            """Not called if another attempt of the request was faster. Then these tasks do not exist."""
            tasks.extend(
                transfer.opening.task.decode()
                for transfer in transfers
                if transfer.opening is not None
            )
            change(finish)

        is_of_task = not acknowledged
        finish = partial(on_committed, tasks)
        request.partition.sends.commit_with(
            mailbox, transfers, request_id, apply, finish, is_accepted=is_of_task
        )

    def offer(addressed: Sequence[SendItem]) -> None:
        admit_with_objects(
            request,
            [offer_of(SENDS, request, mailbox, item) for item in addressed],
            acknowledged,
            commit,
        )

    if any(map(is_for_capability, items)):
        router.route(items, offer)
    else:
        offer(items)


def _allows_new(request: Request) -> bool:
    return bool(decode(_redrive_decoder, request.payload).allow_new)


def admit_with_objects(
    request: Request,
    offers: list[Offer],
    acknowledged: int,
    then: Callable[[list[NewMessage]], None],
) -> None:
    """Give prepared messages their objects and files, admit them, and call `then`; or reject the request."""
    waiting = [each for each in offers if each.options.reference]
    if waiting and len({each.options.reference for each in waiting}) < len(waiting):
        raise error(
            "OBJECT_NOT_FOUND",
            reason="two messages in sends name it, and it can belong to only one",
        )
    with_files = [each for each in offers if each.options.files]
    if (
        len(with_files) > 1
        and sum(each.options.files.count(b",") + 1 for each in with_files) > TASK_FILES_MAX
    ):
        raise error(
            "INVALID_REQUEST",
            reason=f"the messages in sends have more than {TASK_FILES_MAX} files in mq9-files",
        )
    step = partial(admit_then, request, offers, then)
    for offer in with_files:
        step = partial(find_input_files, request, offer, step)
    _with_objects(request, waiting, acknowledged, step)


def _with_objects(
    request: Request, waiting: list[Offer], acknowledged: int, then: Callable[[], None]
) -> None:
    """Call `then` when each of these messages has its object."""
    if waiting:
        find_object(
            request,
            waiting.pop(),
            acknowledged,
            partial(_with_objects, request, waiting, acknowledged, then),
        )
    else:
        then()


def with_copy(request: Request, mailbox: Mailbox, message: NewMessage) -> list[Transfer]:
    """One message, and its copy if it belongs to a session."""
    if not message.options.session:
        return [message.transfer()]
    lines = b"" if message.opening is None else OF_TASK_LINE % message.opening.task
    copy = copy_for_session(SESSION_COPY, mailbox, message, message.options.session, lines)
    return [message.transfer(), admit(request.partition.mailboxes, copy).transfer()]


def offer_of(origin: Origin, request: Request, mailbox: Mailbox, item: SendItem) -> Offer:
    """The prepared message of an item. Raises an Mq9Error."""
    # a message for a quarantine has the address in a header, and nobody looks for this mailbox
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
        offer.header = with_task(
            without_delay(offer.header) if options.delay_ms else offer.header, task
        )
    return offer
