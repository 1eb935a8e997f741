"""The stream with the retained messages of MQTT: one message for each subject.

It has no subjects, and the JetStream API does not show it: the broker of each MQTT client checks
the grants for each topic, and then sends these requests (broker_node/protocols/mqtt/retained.py).
The first retained message creates it.
"""

from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.core import NO_ACCOUNT, Done, Offer, Origin, Port, Request, Result, Scan, admit
from broker_node.protocols.jetstream.api.calls import (
    ALWAYS_ANSWERED,
    READ_PREFIX,
    RETAIN_PREFIX,
    RETAINED_STREAM,
    ParsedSubject,
)
from broker_node.protocols.jetstream.api.stream_gets import run_scan
from broker_node.protocols.jetstream.streams.config import StreamConfig
from broker_node.protocols.jetstream.streams.retained_space import (
    RetainedSpace,
    with_account,
    without_account,
)
from broker_node.protocols.jetstream.streams.storing import check_capacity, store
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_reader import SubjectSummary
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.common.config.limits import MQTT_RETAINED_PAGE_BYTES, STREAM_STEP_ROWS
from mq9.errors import Mq9Error, from_reply
from mq9.nats.frames import Publish


class Read(msgspec.Struct, array_like=True):
    """The request for one page of retained messages.

    Append fields with defaults, never reorder or remove.
    """

    patterns: list[bytes]
    position: bytes = b""  # no subject before it


class Page(msgspec.Struct, array_like=True):
    """The reply to `Read`. It can be empty although more messages follow."""

    messages: list[tuple[bytes, bytes, bytes]] = []  # subject, header and payload
    position: bytes | None = None  # of the next page


_RETAINED: Final = Origin(
    name="a stream", permits=None, grant=None, policy="request", is_clean=True
)
# A template for the time to live in seconds, and the subject.
_RETAIN: Final = RETAIN_PREFIX + RETAINED_STREAM.encode() + b".%d.%b"
_READ: Final = READ_PREFIX + RETAINED_STREAM.encode()
_PAGE: Final = msgspec.msgpack.Decoder(Page)
_AFTER_ALL: Final = b"\xff"  # topics are UTF-8
_CODES_OF_NUMBERS: Final = {
    10002: "LIMIT_EXCEEDED",
    10008: "UNAVAILABLE",
    10023: "STORAGE_FULL",
    10077: "LIMIT_EXCEEDED",
}


# --- The broker of the client ---------------------------------------------------------------------


def retain(port: Port, message: Publish, ttl_s: int, done: Done) -> None:
    """Replace the retained message of a subject, or remove it if the payload is empty.

    The caller has checked the grant `publish`.
    """
    request = Publish(
        _RETAIN % (ttl_s, message.subject), ALWAYS_ANSWERED, message.header, message.payload
    )
    port.submit(request, lambda _, reply: done(failure_in(reply)))


def read_page(port: Port, asked: Read, done: Result[Page]) -> None:
    """Request one page of retained messages. The caller checks the grant for each message."""
    request = Publish(_READ, ALWAYS_ANSWERED, b"", msgspec.msgpack.encode(asked))
    port.submit(
        request,
        lambda _, reply: done(failure_in(reply) or _PAGE.decode(reply)),
        ends_with_client=True,
    )


def failure_in(reply: bytes) -> Mq9Error | None:
    """The error in a reply of JetStream.

    An empty reply means that the stream does not exist any more, which is no error.
    """
    if not reply.startswith(b"{") or b'"error":{' not in reply:
        return None
    found = msgspec.json.decode(reply).get("error")
    if not found:
        return None
    if found["code"] == HTTPStatus.FORBIDDEN:
        return from_reply("FORBIDDEN", found["description"])
    code = _CODES_OF_NUMBERS.get(found["err_code"], "INVALID_REQUEST")
    return from_reply(code, found["description"])


# --- The broker that leads the stream -------------------------------------------------------------


def _stream(request: Request) -> Stream:
    """Return the stream of retained messages, and stage its creation if it does not exist."""
    streams = request.partition.parts[Streams]
    if streams.get(RETAINED_STREAM) is None:
        config = StreamConfig(
            RETAINED_STREAM, "retained messages of MQTT", max_msgs_per_subject=1, allow_msg_ttl=True
        )
        # A stream without subjects waits for no reservation, so it is staged or refused at once.
        failures: list[Mq9Error | None] = []
        streams.create(config, NO_ACCOUNT, None, failures.append)
        for failure in failures:
            if failure is not None:
                raise failure
    return streams.find(RETAINED_STREAM)


def _retain(request: Request, call: ParsedSubject) -> None:
    """Handle the request of `retain`."""
    ttl_s, _, subject = call.rest.partition(b".")
    if not request.payload:
        stream = request.partition.parts[Streams].get(RETAINED_STREAM)
        if stream is None:
            request.finish(None)
        else:
            last = stream.writer.summary(subject)[0]
            stream.remove([last] if last else [], request.finish)
        return
    stream = _stream(request)
    offer = Offer(
        _RETAINED,
        stream.mailbox,
        stream.mailbox.address,
        header=request.header,
        reply=b"",
        payload=request.payload,
        author=request.author,
        request=request,
    )
    new = admit(request.partition.mailboxes, offer)
    new = replace(new, header=with_account(new.header, request.account.name))
    message = stream.record_of(subject, new, int(ttl_s))
    space = RetainedSpace.of(stream)
    space.check(message, request.partition.mailboxes.quotas.remaining(request.account, "bytes"))
    check_capacity(stream, message, b"")
    store(stream, message, {}, lambda failure, _: request.finish(failure))


def _read(request: Request, _: ParsedSubject) -> None:
    """Handle the request of `read_page`."""
    asked = msgspec.msgpack.decode(request.payload, type=Read)
    stream = request.partition.parts[Streams].get(RETAINED_STREAM)
    if stream is None:
        request.respond(msgspec.msgpack.encode(Page()))
    else:
        run_scan(request, stream, _send_page(request, stream, asked))


def _send_page(request: Request, stream: Stream, asked: Read) -> Scan:
    wanted = Filter(asked.patterns)
    summaries, position = _candidates(stream, wanted, asked.position)
    page = Page([], position)
    size = 0
    for summary in summaries:
        if size >= MQTT_RETAINED_PAGE_BYTES:
            page.position = summary.subject
            break
        if wanted.matches(summary.subject) and (message := stream.read(summary.last)) is not None:
            page.messages.append(
                (summary.subject, without_account(message.header), message.payload)
            )
            size += len(summary.subject) + len(message.header) + len(message.payload)
    request.respond(msgspec.msgpack.encode(page))
    yield len(summaries) + 1


def _candidates(
    stream: Stream, wanted: Filter, position: bytes
) -> tuple[list[SubjectSummary], bytes | None]:
    """The subjects that one step reads, and the position of the next step.

    It skips the branches in which nothing can match.
    """
    found: list[SubjectSummary] = []
    for start in wanted.starts():
        if position >= start + _AFTER_ALL:  # Earlier pages have covered this branch.
            continue
        if len(found) >= STREAM_STEP_ROWS:
            return found, start
        is_whole_subject = start.endswith(b"\0")
        branch = Filter([start[:-1] if is_whole_subject else start + b">"])
        summaries, following = stream.summaries_from(branch, position)
        found += summaries
        if following is None:
            continue
        if summaries:
            possible = min(_next_possible(each, summaries[-1].subject) for each in wanted.patterns)
            following = max(following, possible)
        return found, following
    return found, None


def _next_possible(pattern: bytes, subject: bytes) -> bytes:
    """Return the position at which a search continues after `subject`.

    The pattern matches nothing between `subject` and the result.
    """
    branch = b""
    for wanted, token in zip([*pattern.split(b"."), _AFTER_ALL], subject.split(b"."), strict=False):
        if wanted == b">":
            break
        if wanted not in (b"*", token):
            # The next match is the wanted token itself, below it, or after this whole branch.
            places = branch + wanted, branch + wanted + b".", branch + _AFTER_ALL
            return next(place for place in places if place > subject)
        branch += token + b"."
    return subject


HANDLERS: Final[dict[str, Callable[[Request, ParsedSubject], None]]] = {
    "MQTT.RETAIN": _retain,
    "MQTT.READ": _read,
}
