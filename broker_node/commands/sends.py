"""The field `sends` of MSG.ACK and TASK.UPDATE: messages that are stored together with the request."""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from broker_node.commands.content import Outgoing, screen_sends
from broker_node.commands.references import find_object
from broker_node.commands.request import Request, id_owner
from broker_node.mailbox.mailboxes import Done
from broker_node.mailbox.model import Mailbox, TaskOpening, Transfer
from broker_node.mailbox.writing.sends import copy_for_session, without_delay
from mq9.access.principal import Author
from mq9.errors import Mq9Error, error
from mq9.features import ATTEMPT_LIMITS, DELAY_IDS
from mq9.limits import HEADERS_BYTES_MAX, SENDS_MAX
from mq9.protocol.address import new_secret, split_token
from mq9.protocol.headers import NEW_TASK, NO_OPTIONS, cleaned, parse_send_headers, with_task, without_object
from mq9.protocol.replies import BASE64, TEXT
from mq9.protocol.requests import SendItem

_is_header: Final = re.compile(r"[!-9;-~]+: [^\r\n]*").fullmatch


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

    `acknowledged`: the id of a message that can be a dead letter with a context. Raises INVALID_REQUEST, INVALID_HEADER or
    POLICY_VIOLATION.
    """
    request_id = request.request_id()
    # A repeated request needs no checks: it succeeds also if its messages could not be stored a second time.
    if not items or (request_id and request.partition.writer.ids.find(mailbox, request_id) is not None):
        request.partition.sends.commit_with(mailbox, (), request_id, change, partial(done, []))
        return
    if len(items) > SENDS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {SENDS_MAX} sends")

    def commit(sends: list[Outgoing]) -> None:
        transfers = tuple([transfer for each in sends for transfer in _with_copy(each)])
        if acknowledged and b"mq9-context" in request.payload:
            transfers = request.partition.sends.keep_context(mailbox, acknowledged, transfers)
        tasks: list[str] = []

        def apply(finish: Done) -> None:
            """Not called if another attempt of the request was faster. Then these tasks do not exist."""
            tasks.extend(transfer.opening.task.decode() for transfer in transfers if transfer.opening is not None)
            change(finish)

        request.partition.sends.commit_with(mailbox, transfers, request_id, apply, partial(done, tasks))

    sends = [_parse(item, request.author) for item in items]
    if any(each.options.task and each.options.delay_ms for each in sends):
        request.partition.check_level(DELAY_IDS, "delayed tasks")
    if any(any(each.options.attempts) for each in sends):
        request.partition.check_level(ATTEMPT_LIMITS, "limits of attempts")
    screen = partial(screen_sends, request, mailbox, then=commit) if request.broker.access.checks is not None else commit
    _with_objects(request, mailbox, sends, acknowledged, screen)


def _with_objects(
    request: Request, mailbox: Mailbox, sends: list[Outgoing], acknowledged: int, then: Callable[[list[Outgoing]], None]
) -> None:
    """Call `then` when each message by reference has its object."""
    waiting = [index for index, each in enumerate(sends) if each.options.reference]
    if len({sends[index].options.reference for index in waiting}) < len(waiting):
        raise error("OBJECT_NOT_FOUND", reason="two messages in sends name it, and it can belong to only one")

    def find_next() -> None:
        if waiting:
            find_object(request, mailbox, sends[waiting[-1]].message, sends[waiting[-1]].options, acknowledged, on_found)
        else:
            then([_without_object(each) if each.options.reference and each.message.link is None else each for each in sends])

    def on_found(message: Transfer, beginning: bytes) -> None:
        index = waiting.pop()
        sends[index] = sends[index]._replace(message=message, beginning=beginning)
        find_next()

    find_next()


def _without_object(repeated: Outgoing) -> Outgoing:
    """The broker does not check the reference of a duplicate, and its session still gets a copy."""
    message = replace(repeated.message, header=without_object(repeated.message.header))
    return Outgoing(message, repeated.options._replace(reference=b""))


def _with_copy(outgoing: Outgoing) -> list[Transfer]:
    """One message, and its copy if it belongs to a session."""
    message, options = outgoing.message, outgoing.options
    return [message, copy_for_session(options.session, message.address, message, options)] if options.session else [message]


def _parse(item: SendItem, author: Author | None) -> Outgoing:
    address, _ = split_token(item.to.encode())
    header = headers_block(item.headers)
    options = parse_send_headers(header) if header else NO_OPTIONS
    if options.needs_cleaning:
        header = cleaned(header)
    if options.context_bytes:
        raise error("INVALID_HEADER", name="mq9-context", reason="not possible in `sends`; use a SEND")
    if options.task_group:
        raise error("INVALID_HEADER", name="mq9-task-group", reason="not possible in `sends`; use a SEND")
    opening = None
    if options.task == NEW_TASK:
        task = new_secret()
        opening = TaskOpening(task, options.session, options.alternatives, options.start_within_ms, author=author)
        header = with_task(without_delay(header) if options.delay_ms else header, task)
    elif options.task:
        raise error("INVALID_HEADER", name="mq9-task", reason="`sends` can open new tasks, and nothing else")
    message = Transfer(
        address, header, b"", item_payload(item), options.tier, options.key, options.delay_ms, options.ttl_ms, options.tags,
        id_owner(author) + options.idempotency_id if options.idempotency_id else b"", opening,
        account=author.name if author is not None else "",
    )  # fmt: skip
    return Outgoing(message, options)


def item_payload(item: SendItem) -> bytes:
    """The payload of a message. Raises INVALID_REQUEST."""
    if item.encoding in (None, TEXT):
        return item.payload.encode()
    if item.encoding == BASE64:
        try:
            return base64.b64decode(item.payload, validate=True)
        except (binascii.Error, ValueError):
            raise error("INVALID_REQUEST", reason="a payload in sends is not base64") from None
    raise error("INVALID_REQUEST", reason="encoding must be text or base64")


def payload_bytes(item: SendItem) -> int:
    """The size of the payload of a message."""
    return len(item.payload) * 3 // 4 if item.encoding == BASE64 else len(item.payload.encode())


def headers_block(headers: dict[str, str] | None) -> bytes:
    """The NATS header block with these headers; empty if there are none. Raises INVALID_REQUEST."""
    if not headers:
        return b""
    lines = [f"{name}: {value}" for name, value in headers.items()]
    if not all(map(_is_header, lines)):
        raise error("INVALID_REQUEST", reason="a header in sends contains an invalid character")
    header = "\r\n".join(["NATS/1.0", *lines, "", ""]).encode()
    if len(header) > HEADERS_BYTES_MAX:
        raise error("INVALID_REQUEST", reason=f"the headers of a message in sends are longer than {HEADERS_BYTES_MAX} bytes")
    return header
