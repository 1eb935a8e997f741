"""The handlers that create, change, describe, purge and delete one stream.

They run on the leader of the stream, after grants.py has authorized the request. A handler decodes
and checks the body, and lets ../streams/ do the work. `finish` replies when the change is durable.
`HANDLERS` also lists those of stream_gets.py and publish.py.
"""

from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.core import Request, Scan
from broker_node.protocols.jetstream.api.calls import ParsedSubject, record, respond
from broker_node.protocols.jetstream.api.fast_batches import REPLY_END
from broker_node.protocols.jetstream.api.publish import publish
from broker_node.protocols.jetstream.api.stream_gets import (
    filter_of,
    get_directly,
    get_message,
    run_scan,
)
from broker_node.protocols.jetstream.api.wide_conditions import after_search
from broker_node.protocols.jetstream.streams.conditions import pattern_in
from broker_node.protocols.jetstream.streams.config import (
    Sequence,
    StreamConfig,
    fields_in,
    parse_config,
    typed,
)
from broker_node.protocols.jetstream.streams.copy_config import OriginCheck, check_copies
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.errors import (
    JetStreamError,
    bad_request,
    invalid_json,
    stream_not_found,
)
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_headers import options_in
from broker_node.protocols.jetstream.streams.stream_trimmer import Purge
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.common.config.limits import (
    STREAM_INFO_BYTES_MAX,
    STREAM_INFO_ENTRIES_MAX,
    STREAM_PURGES_MAX,
    STREAM_STEP_ROWS,
)
from mq9.errors import Mq9Error


class _Info(msgspec.Struct, forbid_unknown_fields=True):
    """The body of STREAM.INFO."""

    subjects_filter: str = ""
    deleted_details: bool = False
    offset: Sequence = 0


class _Purge(msgspec.Struct, forbid_unknown_fields=True):
    """The body of STREAM.PURGE. It spares the messages from `seq` on, or the last `keep` ones."""

    filter: str = ""
    seq: Sequence = 0
    keep: Sequence = 0


class _Delete(msgspec.Struct, forbid_unknown_fields=True):
    """The body of STREAM.MSG.DELETE."""

    seq: Sequence = 0
    no_erase: bool = False  # the store never overwrites a message


def with_config(
    request: Request, call: ParsedSubject, payload: bytes, then: Callable[[StreamConfig], None]
) -> None:
    """Call `then` with the configuration in `payload`, when its origins are checked."""
    if not payload.strip():
        raise invalid_json("the request has no body")
    config = parse_config(call.stream, payload, is_clustered=request.partition.shard is not None)
    check_copies(config)
    audit = request.partition.audit
    run = audit.bind(partial(then, config)) if audit is not None else partial(then, config)

    def on_checked(failure: Mq9Error | None) -> None:
        try:
            if failure is not None:
                raise failure
            request.partition.check_open()
            run()
        except Mq9Error as raised:
            request.fail(raised)

    OriginCheck(request.broker.parts[Directory], config, request.account.name, on_checked).start()


def finish(request: Request, body: Callable[[], dict[str, Any]], failure: Mq9Error | None) -> None:
    """Reply when a change is durable, or has failed."""
    try:
        if failure is not None:
            request.fail(failure)
        else:
            respond(request, body())
    except Mq9Error as raised:
        request.fail(raised)


def _create(request: Request, call: ParsedSubject) -> None:
    streams = request.partition.parts[Streams]

    def body() -> dict[str, Any]:
        info = streams.info(streams.find(call.stream))
        if request.partition.shard is None:  # as nats-server does without a cluster
            del info["cluster"]
        return info | {"did_create": True}

    done, on_staged = partial(finish, request, body), partial(record, request, body)
    with_config(
        request,
        call,
        request.payload,
        lambda config: streams.create(config, request.account, request.author, done, on_staged),
    )


def _update(request: Request, call: ParsedSubject) -> None:
    streams = request.partition.parts[Streams]

    def body() -> dict[str, Any]:
        return streams.info(streams.find(call.stream))

    done, on_staged = partial(finish, request, body), partial(record, request, body)
    with_config(
        request,
        call,
        request.payload,
        lambda config: streams.update(config, request.author, done, on_staged),
    )


def _delete(request: Request, call: ParsedSubject) -> None:
    if request.payload.strip() not in (b"", b"{}"):
        raise JetStreamError(400, 10038, "expected an empty request payload")
    mailboxes = request.partition.mailboxes
    mailbox = mailboxes.lookup(request.argument)  # also if the stream is corrupt
    if mailbox is None or not mailbox.definition.stream:
        raise stream_not_found()
    mailboxes.remove(mailbox, partial(finish, request, lambda: {"success": True}))


def _info(request: Request, call: ParsedSubject) -> None:
    """Reply with the configuration and the state, and on request with subjects and gaps."""
    stream = request.partition.parts[Streams].find(call.stream)
    asked = typed(fields_in(request.payload), _Info)

    def scan() -> Scan:
        details: dict[str, object] = {}
        total = 0
        if asked.subjects_filter:
            details["subjects"], total = yield from _subjects(stream, asked)
        if asked.deleted_details:
            details["deleted"] = yield from _deleted(stream)
        body = stream.owner.info(stream)
        if stops := stream.find_stops():
            body["stopped"] = stops
        body["state"] |= {name: value for name, value in details.items() if value}
        page = {
            "total": total,
            "offset": min(asked.offset, total),
            "limit": STREAM_INFO_ENTRIES_MAX if total else 0,
        }
        respond(request, page | body)

    run_scan(request, stream, scan())


def _subjects(stream: Stream, asked: _Info) -> Generator[int, None, tuple[dict[str, int], int]]:
    """A scan whose result is a page of subjects with their message counts, and how many match."""
    page: dict[str, int] = {}
    total = size = 0
    for summaries in stream.summaries(filter_of(asked.subjects_filter)):
        for summary in summaries[max(asked.offset - total, 0) :]:
            if len(page) < STREAM_INFO_ENTRIES_MAX and size < STREAM_INFO_BYTES_MAX:
                page[summary.subject.decode("utf-8", "replace")] = summary.total
                size += len(summary.subject)
        total += len(summaries)
        yield STREAM_STEP_ROWS
    return page, total


def _deleted(stream: Stream) -> Generator[int, None, list[int]]:
    """A scan whose result is the missing sequences after the first message."""
    deleted: list[int] = []
    previous = stream.first_seq()
    last = stream.last_seq
    count = min(last - previous + 1 - stream.messages, STREAM_INFO_ENTRIES_MAX)
    while previous < last and len(deleted) < count:
        # After the last message, the gap reaches to the end of the stream.
        seqs = stream.seqs_after(previous, STREAM_STEP_ROWS) or [last + 1]
        for seq in seqs:
            gap = range(previous + 1, seq)
            deleted += gap[: STREAM_INFO_ENTRIES_MAX - len(deleted)]
            previous = seq
        yield STREAM_STEP_ROWS
    return deleted


def _changeable(request: Request, call: ParsedSubject) -> Stream:
    """Return the stream of a request, or raise 10109 if it is sealed."""
    stream = request.partition.parts[Streams].find(call.stream)
    if stream.config.sealed:
        raise JetStreamError(400, 10109, "invalid operation on sealed stream")
    return stream


def _purge(request: Request, call: ParsedSubject) -> None:
    asked = typed(fields_in(request.payload), _Purge)
    if asked.seq and asked.keep:
        raise bad_request()
    stream = _changeable(request, call)
    if stream.config.deny_purge:
        raise JetStreamError(500, 10110, "stream purge not permitted")
    if len(stream.trimmer.waiting) >= STREAM_PURGES_MAX:
        raise JetStreamError(429, 10167, "too many requests")
    last = stream.mailbox.last_id
    until = min(asked.seq - 1, last) if asked.seq else last
    purge = Purge(filter_of(asked.filter), until, asked.keep)
    stream.trimmer.run_queued(
        stream.trimmer.purge(purge),
        partial(finish, request, lambda: {"success": True, "purged": purge.purged}),
    )


def _delete_message(request: Request, call: ParsedSubject) -> None:
    if not request.payload.strip():
        raise bad_request()
    seq = typed(fields_in(request.payload), _Delete).seq
    stream = _changeable(request, call)
    if stream.config.deny_delete:
        raise JetStreamError(500, 10057, "message delete not permitted")
    if seq > stream.mailbox.last_id:
        raise JetStreamError(500, 10057, "stream store EOF")
    if stream.writer.find(seq) is None:
        raise JetStreamError(400, 10043, f"sequence {seq} not found")
    stream.remove((seq,), partial(finish, request, lambda: {"success": True}))


def publish_after_search(request: Request, call: ParsedSubject) -> None:
    """Publish a message whose condition names a subject, after the search that this needs.

    The messages of a batch do not wait here, because they must keep their order.
    """
    options = options_in(request.header)
    pattern = pattern_in(options)
    is_in_batch = b"Nats-Batch-Id" in options or request.reply_to.endswith(REPLY_END)
    if not pattern or is_in_batch:
        publish(request, call)
    else:
        stream = request.partition.parts[Streams].find(call.stream)
        after_search(request, stream, [pattern], partial(publish, request, call), request.size)


HANDLERS: Final[dict[str, Callable[[Request, ParsedSubject], None]]] = {
    "STREAM.CREATE": _create,
    "STREAM.UPDATE": _update,
    "STREAM.DELETE": _delete,
    "STREAM.INFO": _info,
    "STREAM.PURGE": _purge,
    "STREAM.MSG.GET": get_message,
    "STREAM.MSG.DELETE": _delete_message,
    "DIRECT.GET": get_directly,
    "PUBLISH": publish,
}
