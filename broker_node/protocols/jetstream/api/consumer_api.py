"""The handlers of the requests that concern consumers.

They run on the leader of the stream, after grants.py has authorized the request. A handler decodes
and checks the body, lets ../consumers/ do the work, and replies. If it raises an error, routes.py
replies. A callback that runs later must call `request.fail` itself.
"""

import secrets
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Literal

import msgspec

from broker_node.core import Request
from broker_node.protocols.jetstream.api.acks import on_ack, pull_from
from broker_node.protocols.jetstream.api.calls import ParsedSubject, record, respond
from broker_node.protocols.jetstream.api.stream_gets import run_scan
from broker_node.protocols.jetstream.consumers.consumer import Consumer
from broker_node.protocols.jetstream.consumers.consumer_config import (
    ConsumerConfig,
    Count,
    check_config,
    parse_config,
    parse_time_ms,
    read_body,
)
from broker_node.protocols.jetstream.consumers.consumers import Consumers
from broker_node.protocols.jetstream.consumers.pull import PullSender
from broker_node.protocols.jetstream.consumers.push import PushSender
from broker_node.protocols.jetstream.consumers.scheduling import Work, advance, as_scan
from broker_node.protocols.jetstream.streams.config import fields_in
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import CONSUMER_WAITING_MAX
from mq9.errors import Mq9Error

_NAMES_PAGE: Final = 1024  # as in nats-server
_LIST_PAGE: Final = 256
# The size of the configurations in a page, so that it fits into one message.
_PAGE_BYTES: Final = internal_bound("reply.jetstream.consumer_api.page_bytes", 512 * 1024, least=64)
_INFO_ROWS: Final = 10  # to describe a consumer takes as long as to read so many rows


class _Create(msgspec.Struct):
    """The body of CONSUMER.CREATE."""

    stream_name: str | None = None
    config: dict[str, Any] | None = None
    action: Literal["", "create", "update"] | None = None
    pedantic: bool | None = None


class _Page(msgspec.Struct):
    """The body of CONSUMER.NAMES and CONSUMER.LIST."""

    offset: Count | None = None


class _Pause(msgspec.Struct):
    """The body of CONSUMER.PAUSE."""

    pause_until: str | None = None


class _Reset(msgspec.Struct):
    """The body of CONSUMER.RESET."""

    seq: Count | None = None


class _Unpin(msgspec.Struct):
    """The body of CONSUMER.UNPIN."""

    group: str | None = None


def _consumers(request: Request, call: ParsedSubject) -> Consumers:
    return request.partition.parts[Streams].find(call.stream).consumers


def _check_empty(request: Request) -> None:
    if request.payload and fields_in(request.payload):
        raise JetStreamError(400, 10038, "expected an empty request payload")


def _run(request: Request, consumers: Consumers, steps: Work, then: Callable[[], None]) -> None:
    """Run the steps, at once if they are few, and call `then` directly after the last one."""

    def rest(last: Callable[[], None]) -> Work:
        yield from as_scan(steps)
        last()

    has_more = advance(steps)
    if not has_more:
        then()
        return
    audit = request.partition.audit
    run_scan(request, consumers.stream, rest(then if audit is None else audit.bind(then)))


def _when_current(request: Request, consumers: Consumers, then: Callable[[], None]) -> None:
    """Call `then` when the consumers count all messages that were stored before the request."""

    def on_current() -> None:
        try:
            if consumers.stream.is_closed:
                raise consumers.stream.closed_error()
            then()
        except Mq9Error as failure:
            request.fail(failure)

    if consumers.changes.waiting >= CONSUMER_WAITING_MAX:
        then()  # its numbers are those of the last round
    else:
        consumers.changes.then(on_current)


def _info(consumer: Consumer) -> dict[str, Any]:
    """Return the consumer's info with the fields that name users.

    The monitoring port does not show these fields.
    """
    info = consumer.info()
    if consumer.partition.mailboxes.access.has_grants():
        consumer.sender.check_rights()
        to = consumer.config.deliver_subject.encode()
        refusal = ""
        if to and "push_bound" not in info:
            refusal = consumer.stream.host.outlet.streams.refusal(to)
        fields = {
            "created_by": consumer.record.account,
            "stopped": next(iter(consumer.stopped.values()), refusal),
        }
        info |= {name: value for name, value in fields.items() if value}
    return info


def _respond_with_info(
    request: Request, consumer: Consumer, failure: Mq9Error | None = None, **more: object
) -> None:
    """Reply when the number of pending messages is known."""

    def on_filled(failure: Mq9Error | None) -> None:
        try:
            if failure is not None:
                raise failure
            request.partition.check_open()
            respond(request, _info(consumer.owner.find(consumer.name)) | more)
        except Mq9Error as raised:
            request.fail(raised)

    if failure is not None:
        request.fail(failure)
    else:
        consumer.when_filled(on_filled)


def on_create(request: Request, call: ParsedSubject) -> None:
    """Create a consumer, or change it."""
    body = read_body(request.payload, _Create)
    if body.stream_name != call.stream:
        raise JetStreamError(400, 10056, "stream name in subject does not match request")
    if body.config is None:
        raise JetStreamError(400, 10078, "consumer config required")
    consumers = _consumers(request, call)
    limits = consumers.stream.config.consumer_limits
    config = parse_config(body.config, limits, is_pedantic=bool(body.pedantic))
    known = consumers.get(call.consumer)
    omits_durable_name = not config.durable_name and body.action != "create"
    if known is not None and known.config.durable_name and omits_durable_name:
        # An update leaves a durable consumer durable.
        config = parse_config(body.config | {"durable_name": known.name}, limits)
    _check_subject(call, config)
    config.name = call.consumer or config.name or secrets.token_hex(6)
    check_config(config, limits)
    if not config.durable_name:
        request.end_execution()  # The consumer may end with its leader, so the next one creates it.
    _run(
        request,
        consumers,
        consumers.check(config),
        partial(_stage_and_record, request, consumers, config, body),
    )


def _stage_and_record(
    request: Request, consumers: Consumers, config: ConsumerConfig, body: _Create
) -> None:
    with consumers.store.commit.atomic():
        _create_or_update(request, consumers, config, body)
        record(request, lambda: _info(consumers.find(config.name)))


def reply_to_repeated_create(request: Request, recorded: bytes) -> None:
    """Reply with the first configuration and the present counts, which were not yet known then."""
    first = msgspec.json.decode(recorded)
    stream = request.partition.parts[Streams].get(first["stream_name"])
    consumer = None if stream is None else stream.consumers.get(first["name"])
    if consumer is None:
        request.respond(recorded)
        return
    reply = partial(_respond_with_info, request, consumer, config=first["config"])
    consumer.owner.store.commit.then(reply)


def _create_or_update(
    request: Request, consumers: Consumers, config: ConsumerConfig, body: _Create
) -> None:
    existing = consumers.get(config.name)
    account = request.account.name
    if existing is None:
        if body.action == "update":
            raise JetStreamError(400, 10149, "consumer does not exist")
        created: Consumer = consumers.create(
            config,
            account,
            request.author,
            lambda failure: _respond_with_info(request, created, failure),
            request.reply_to,
        )
        return
    config.pause_until = existing.config.pause_until  # only CONSUMER.PAUSE changes it
    if body.action == "create" and config != existing.config:
        raise JetStreamError(400, 10148, "consumer already exists")
    author = consumers.next_author(existing, config, request.author)
    consumers.update(
        existing, config, author, lambda failure: _respond_with_info(request, existing, failure)
    )


def _check_subject(call: ParsedSubject, config: ConsumerConfig) -> None:
    """Raise an error unless the subject and the body of a CONSUMER.CREATE agree.

    They must agree because grants of NATS name subjects.
    """
    durable = config.durable_name
    if call.name == "CONSUMER.DURABLE.CREATE" and not durable:
        raise JetStreamError(400, 10018, "consumer expected to be durable but has no durable name")
    if durable and not call.consumer:
        raise JetStreamError(
            400, 10020, "consumer expected to be ephemeral but a durable name was set in request"
        )
    if durable not in ("", call.consumer):
        raise JetStreamError(
            400, 10017, "consumer name in subject does not match durable name in request"
        )
    if call.rest and config.filter_subjects:
        raise JetStreamError(
            400, 10137, "consumer with multiple subject filters cannot use subject based API"
        )
    if call.rest not in (b"", config.filter_subject.encode()):
        raise JetStreamError(400, 10131, "consumer filter in subject does not match request")


def on_info(request: Request, call: ParsedSubject) -> None:
    """Reply with the configuration and the state of a consumer."""
    _check_empty(request)
    consumers = _consumers(request, call)
    _when_current(
        request, consumers, partial(_respond_with_info, request, consumers.find(call.consumer))
    )


def on_delete(request: Request, call: ParsedSubject) -> None:
    """Remove a consumer. Its open requests end."""
    _check_empty(request)
    consumers = _consumers(request, call)
    consumers.remove(
        consumers.find(call.consumer),
        lambda failure: request.fail(failure) if failure else respond(request, {"success": True}),
    )


def on_pause(request: Request, call: ParsedSubject) -> None:
    """Deliver nothing until a time. Without a time, continue now."""
    until = read_body(request.payload, _Pause).pause_until or ""
    consumers = _consumers(request, call)
    consumer = consumers.find(call.consumer)
    consumers.check_control(consumer, request.author)

    def body() -> dict[str, Any]:
        return consumer.pause_state() | consumer.pause_info()

    def done(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
        else:
            respond(request, body())

    config = msgspec.structs.replace(
        consumer.config, pause_until=until if parse_time_ms(until) else ""
    )
    consumers.update(consumer, config, consumer.record.author, done)
    record(request, body)


def on_reset(request: Request, call: ParsedSubject) -> None:
    """Begin again at a sequence; by default at the first message that is not acknowledged."""
    seq = read_body(request.payload, _Reset).seq
    consumers = _consumers(request, call)
    old = consumers.find(call.consumer)
    consumers.check_control(old, request.author)
    if seq:
        _check_reset(consumers, old.config, seq)
        start = seq
    else:
        _, acknowledged = old.unacked.floor()
        start = acknowledged + 1
    consumer: Consumer = consumers.reset(
        old, start, lambda failure: _respond_with_info(request, consumer, failure, reset_seq=start)
    )


def _check_reset(consumers: Consumers, config: ConsumerConfig, seq: int) -> None:
    """Raise 10204 unless the deliver policy of a consumer permits a start at this sequence."""
    is_before_start_time = False
    if config.opt_start_time:
        first = consumers.stream.first_seq()
        last_skipped = consumers.start_after(config)
        is_before_start_time = first <= last_skipped and seq <= last_skipped
    if config.deliver_policy not in ("all", "by_start_sequence", "by_start_time"):
        raise JetStreamError(400, 10204, "invalid reset: not allowed")
    if seq < config.opt_start_seq:
        raise JetStreamError(400, 10204, "invalid reset: below start seq")
    if is_before_start_time:
        raise JetStreamError(400, 10204, "invalid reset: below start time")


def on_unpin(request: Request, call: ParsedSubject) -> None:
    """Let the consumer choose its pinned client again."""
    group = read_body(request.payload, _Unpin).group
    consumer = _consumers(request, call).find(call.consumer)
    if group not in consumer.config.priority_groups or not isinstance(consumer.sender, PullSender):
        raise JetStreamError(400, 10160, "Provided priority group does not exist for this consumer")
    consumer.sender.priorities.unpin("admin")
    respond(request, {})


def on_names(request: Request, call: ParsedSubject) -> None:
    """Reply with one page of consumer names."""
    offset = read_body(request.payload, _Page).offset or 0
    names = _consumers(request, call).names()
    page = names[offset : offset + _NAMES_PAGE]
    respond(
        request,
        {
            "total": len(names),
            "offset": min(offset, len(names)),
            "limit": _NAMES_PAGE,
            "consumers": page,
        },
    )


def on_list(request: Request, call: ParsedSubject) -> None:
    """Reply with one page of consumers, each as in CONSUMER.INFO."""
    offset = read_body(request.payload, _Page).offset or 0
    consumers = _consumers(request, call)
    body: dict[str, Any] = {}
    uncounted: list[tuple[Consumer, dict[str, Any]]] = []

    def list_and_reply() -> None:
        reply = partial(_reply_when_counted, request, consumers, body, uncounted)
        _run(request, consumers, _list(consumers, offset, body, uncounted), reply)

    _when_current(request, consumers, list_and_reply)


def _reply_when_counted(
    request: Request,
    consumers: Consumers,
    body: dict[str, Any],
    uncounted: list[tuple[Consumer, dict[str, Any]]],
    failure: Mq9Error | None = None,
) -> None:
    if failure is not None or consumers.stream.is_closed:
        request.fail(failure or consumers.stream.closed_error())
        return
    while uncounted:
        consumer, info = uncounted[-1]
        if not (consumer.is_filled or consumer.is_closed):
            consumer.when_filled(partial(_reply_when_counted, request, consumers, body, uncounted))
            return
        uncounted.pop()
        if not consumer.is_closed:
            info.update(_info(consumer))
    respond(request, body)


def _list(
    consumers: Consumers,
    offset: int,
    body: dict[str, Any],
    uncounted: list[tuple[Consumer, dict[str, Any]]],
) -> Work:
    """Fill `body` with a page of consumers, in steps.

    `uncounted` gets those that are still searching their pending messages, as after a failover.
    """
    page: list[dict[str, Any]] = []
    body.update(
        total=len(consumers), offset=min(offset, len(consumers)), limit=_LIST_PAGE, consumers=page
    )
    size = 0
    for name in consumers.names()[offset : offset + _LIST_PAGE]:
        consumer = consumers.get(name)
        if consumer is None:  # It was deleted between two steps.
            continue
        size += len(consumer.record.config)
        if page and size > _PAGE_BYTES:
            body["limit"] = len(page)
            return
        page.append(_info(consumer))
        if not consumer.is_filled:
            uncounted.append((consumer, page[-1]))
        yield _INFO_ROWS + consumer.sender.waiting


def on_next(request: Request, call: ParsedSubject) -> None:
    """Ask a pull consumer for messages.

    They, and every status, go to the subscriptions to the reply subject.
    """
    pull_from(_consumers(request, call).find(call.consumer), request, request.payload)


def on_flow_answer(request: Request, call: ParsedSubject) -> None:
    """Pass the answer to a flow control request to its push consumer."""
    sender = _consumers(request, call).find(call.consumer).sender
    if isinstance(sender, PushSender):
        sender.on_flow_answer(call.rest)


HANDLERS: Final[dict[str, Callable[[Request, ParsedSubject], None]]] = {
    "CONSUMER.CREATE": on_create,
    "CONSUMER.DURABLE.CREATE": on_create,
    "CONSUMER.INFO": on_info,
    "CONSUMER.DELETE": on_delete,
    "CONSUMER.PAUSE": on_pause,
    "CONSUMER.RESET": on_reset,
    "CONSUMER.UNPIN": on_unpin,
    "CONSUMER.NAMES": on_names,
    "CONSUMER.LIST": on_list,
    "CONSUMER.MSG.NEXT": on_next,
    "ACK": on_ack,
    "FC": on_flow_answer,
}
