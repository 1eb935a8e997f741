"""The way from the subject of a JetStream request to its handler, and back for its errors.

A request that names a stream becomes a `Command` about the mailbox `$js.NAME`. So it finds the
leader of its slot as an mq9 command does. There, `_run` calls the handler. If anything raises an
error on the way, `_reject` replies.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from broker_node.core import STREAM_PREFIX, Command, Effect, Repeat, Request, Route, Scope
from broker_node.core.streams import JS_API_PREFIX
from broker_node.protocols.jetstream.api import account_api, consumer_api, retained, stream_api
from broker_node.protocols.jetstream.api.calls import (
    ACK_AND_PULL,
    COMMAND_NAME_PREFIX,
    KINDS,
    ParsedSubject,
    encode,
    name_of,
    parse,
    respond_encoded,
)
from broker_node.protocols.jetstream.snapshots import restore, snapshot
from broker_node.protocols.jetstream.streams.api_levels import check_required_level
from broker_node.protocols.jetstream.streams.conditions import OTHER_SUBJECT
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.errors import JetStreamError, bad_request, converted
from broker_node.protocols.jetstream.streams.subjects import JS_PUBLISH_PREFIX
from mq9.errors import Mq9Error
from mq9.nats.encoder import NO_RESPONDERS

_HANDLERS: Final[dict[str, Callable[[Request, ParsedSubject], None]]] = {
    **account_api.HANDLERS,
    **stream_api.HANDLERS,
    **consumer_api.HANDLERS,
    **retained.HANDLERS,
    "STREAM.SNAPSHOT": snapshot.on_snapshot,
    "STREAM.RESTORE": restore.on_restore,
}
_EFFECTS: Final = {
    **dict.fromkeys(
        ("STREAM.INFO", "CONSUMER.INFO", "CONSUMER.NAMES", "CONSUMER.LIST"), Effect.READ
    ),
    **dict.fromkeys(
        ("STREAM.MSG.GET", "DIRECT.GET", "CONSUMER.MSG.NEXT", "FC", "MQTT.READ"), Effect.COMMITTED
    ),
    # A broker repeats these changes, and a second run could undo the change of another client.
    **dict.fromkeys(
        (
            "STREAM.CREATE",
            "STREAM.UPDATE",
            "CONSUMER.CREATE",
            "CONSUMER.DURABLE.CREATE",
            "CONSUMER.PAUSE",
        ),
        Effect.RECORDED,
    ),
}
_REPLIES_AGAIN: Final[dict[str, Callable[[Request, bytes], None]]] = dict.fromkeys(
    ("CONSUMER.CREATE", "CONSUMER.DURABLE.CREATE"), consumer_api.reply_to_repeated_create
)
_NOT_FOUND: Final = (10059, 10014)  # the stream, the consumer
_UNAVAILABLE: Final = 10008
_MESSAGE_ID: Final = b"\r\nNats-Msg-Id:"
_BATCH_ID: Final = b"\r\nNats-Batch-Id:"
_CONDITION: Final = b"\r\nnats-expected-last-"


def resolve(subject: bytes, payload: bytes = b"") -> Route:
    """The route of a subject that begins with `$JS.`.

    An unknown subject gets a command that rejects it.
    """
    call = parse(subject)
    command = _COMMANDS[call.name]
    if call.name == "ACK" and payload.startswith(ACK_AND_PULL):
        # An ACK can be repeated, but a pull cannot.
        command = command._replace(repeat=Repeat.NEVER)
    return Route(subject, command, STREAM_PREFIX + call.stream.encode() if call.stream else b"")


def publication_route(stream: bytes, subject: bytes, header: bytes) -> Route:
    """The route of a message for a stream."""
    command = _REPEATABLE_PUBLISH if header and _is_repeatable(header) else _PUBLISH
    return Route(b"%b%b.%b" % (JS_PUBLISH_PREFIX, stream, subject), command, STREAM_PREFIX + stream)


def _is_repeatable(header: bytes) -> bool:
    """Whether a publication can safely be repeated.

    A stream recognises a message by its id. But with a condition or in a batch, a stored message
    could be reported as rejected.
    """
    message_id = header.partition(_MESSAGE_ID)[2].partition(b"\r\n")[0]
    return bool(message_id.strip()) and _CONDITION not in header.lower() and _BATCH_ID not in header


def _run(name: str, request: Request) -> None:
    """Call the handler of a request. `name` is its key in KINDS."""
    handler = _HANDLERS.get(name)
    if handler is None:
        raise bad_request(f"mq9 does not support {request.subject.decode(errors='replace')}")
    if request.header and name != "PUBLISH":
        check_required_level(request.header)
    elif request.header and OTHER_SUBJECT in request.header:
        handler = stream_api.publish_after_search
    call = parse(request.subject)
    if call.consumer == snapshot.NO_CONSUMER and name == "ACK":
        handler = snapshot.on_confirmed
    handler(request, call)
    has_no_reply = name in {"CONSUMER.MSG.NEXT", "FC"} or (name == "ACK" and not request.reply_to)
    if has_no_reply:
        request.end()


def _reject(request: Request, failure: Mq9Error) -> None:
    """Reply with an error, in the form in which clients expect it for this request."""
    name = name_of(request)
    error = converted(failure)
    if request.subject.startswith(JS_API_PREFIX):
        request.broker.parts[Directory].errors += 1
    is_missing = error.err_code in _NOT_FOUND
    lacks_responder = is_missing and name in {"PUBLISH", "DIRECT.GET", "CONSUMER.MSG.NEXT"}
    if name in {"ACK", "FC"} or lacks_responder:
        request.respond(b"", NO_RESPONDERS)  # clients take any other reply to an ACK for a success
    elif name == "PUBLISH":
        stream = request.argument.removeprefix(STREAM_PREFIX).decode()
        request.respond(msgspec.json.encode({"error": error.body, "stream": stream, "seq": 0}))
    elif name in {"DIRECT.GET", "CONSUMER.MSG.NEXT"}:
        request.respond(b"", _status(name, error))
    else:
        request.respond(encode(request, {"error": error.body}))


def _status(name: str, error: JetStreamError) -> bytes:
    """Encode an error as a status header.

    Clients show 503 as "no responders", without its text, so 500 replaces it.
    """
    text = " ".join(error.text.split()).encode()
    if name == "CONSUMER.MSG.NEXT" and error.err_code == _UNAVAILABLE:
        # After this status, clients pull again.
        return b"NATS/1.0 409 Leadership Change\r\nmq9-reason: %b\r\n\r\n" % text
    return b"NATS/1.0 %d %b\r\n\r\n" % (500 if error.status == 503 else error.status, text)


_COMMANDS: Final = {
    name: Command(
        partial(_run, name),
        Scope.ADDRESS if kind.names else Scope.BROKER,
        kind.permission,
        repeat=kind.repeat,
        name=COMMAND_NAME_PREFIX + name,
        reject=_reject,
        effect=_EFFECTS.get(name, Effect.CHANGE),
        reply_again=_REPLIES_AGAIN.get(name, respond_encoded),
    )
    for name, kind in KINDS.items()
}
_COMMANDS[""] = Command(
    partial(_run, ""), Scope.BROKER, None, name=COMMAND_NAME_PREFIX + "UNKNOWN", reject=_reject
)
_PUBLISH: Final = _COMMANDS["PUBLISH"]
_REPEATABLE_PUBLISH: Final = _PUBLISH._replace(repeat=Repeat.ALWAYS)
