"""What the subject of a JetStream request names, and the form of a reply in JSON.

A subject such as `$JS.API.CONSUMER.INFO.orders.worker` has the name of a request, then a stream,
and then a consumer. `KINDS` has a row for each request. `parse` splits a subject by this row, and
routes.py makes a command of each row.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from broker_node.core import JS_ACK_PREFIX, Permission, Repeat, Request
from broker_node.core.streams import JS_API_PREFIX, JS_FLOW_PREFIX
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import JS_PUBLISH_PREFIX
from mq9.errors import StorageError

_TYPE_PREFIX: Final = "io.nats.jetstream.api.v1."


class ParsedSubject(NamedTuple):
    """A parsed subject. Parts that it does not have are empty."""

    name: str  # a key of KINDS; empty if the request is unknown
    stream: str = ""
    consumer: str = ""
    rest: bytes = b""  # the tokens after the names; of a publication, its subject


class RequestKind(NamedTuple):
    """One kind of request."""

    names: int  # how many tokens follow: the stream, and the consumer
    # What the client needs for the stream. With None, the request shows only permitted streams, or
    # is a publication.
    permission: Permission | None
    repeat: Repeat  # whether a broker may forward it again if its outcome is unknown
    reply_type: str = ""
    has_rest: bool = False  # more tokens can follow


_MANAGE = Permission.MANAGE
_RECEIVE = Permission.RECEIVE
_ALWAYS = Repeat.ALWAYS
_NEVER = Repeat.NEVER

# This is the only list of JetStream requests.
KINDS: Final = {
    "INFO": RequestKind(0, None, _ALWAYS, "account_info_response"),
    "STREAM.NAMES": RequestKind(0, None, _ALWAYS, "stream_names_response"),
    "STREAM.LIST": RequestKind(0, None, _ALWAYS, "stream_list_response"),
    "STREAM.CREATE": RequestKind(1, _MANAGE, _ALWAYS, "stream_create_response"),
    "STREAM.UPDATE": RequestKind(1, _MANAGE, _ALWAYS, "stream_update_response"),
    "STREAM.DELETE": RequestKind(1, _MANAGE, _NEVER, "stream_delete_response"),
    "STREAM.PURGE": RequestKind(1, _MANAGE, _NEVER, "stream_purge_response"),
    "STREAM.INFO": RequestKind(1, _RECEIVE, _ALWAYS, "stream_info_response"),
    "STREAM.MSG.GET": RequestKind(1, _RECEIVE, _ALWAYS, "stream_msg_get_response"),
    "STREAM.MSG.DELETE": RequestKind(1, _MANAGE, _NEVER, "stream_msg_delete_response"),
    "STREAM.SNAPSHOT": RequestKind(1, _RECEIVE, _NEVER, "stream_snapshot_response"),
    # The subject of a chunk ends with the id of its restore.
    "STREAM.RESTORE": RequestKind(1, _MANAGE, _NEVER, "stream_restore_response", has_rest=True),
    "DIRECT.GET": RequestKind(1, _RECEIVE, _ALWAYS, has_rest=True),
    # The name of the consumer is optional.
    "CONSUMER.CREATE": RequestKind(1, _RECEIVE, _ALWAYS, "consumer_create_response", has_rest=True),
    "CONSUMER.DURABLE.CREATE": RequestKind(2, _RECEIVE, _ALWAYS, "consumer_create_response"),
    "CONSUMER.INFO": RequestKind(2, _RECEIVE, _ALWAYS, "consumer_info_response"),
    "CONSUMER.DELETE": RequestKind(2, _RECEIVE, _NEVER, "consumer_delete_response"),
    "CONSUMER.PAUSE": RequestKind(2, _RECEIVE, _ALWAYS, "consumer_pause_response"),
    "CONSUMER.RESET": RequestKind(2, _RECEIVE, _NEVER, "consumer_reset_response"),
    "CONSUMER.UNPIN": RequestKind(2, _RECEIVE, _NEVER, "consumer_unpin_response"),
    "CONSUMER.NAMES": RequestKind(1, _RECEIVE, _ALWAYS, "consumer_names_response"),
    "CONSUMER.LIST": RequestKind(1, _RECEIVE, _ALWAYS, "consumer_list_response"),
    "CONSUMER.MSG.NEXT": RequestKind(2, _RECEIVE, _NEVER),
    "ACK": RequestKind(2, _RECEIVE, _ALWAYS, has_rest=True),
    "FC": RequestKind(2, _RECEIVE, _NEVER, has_rest=True),
    "PUBLISH": RequestKind(1, None, _NEVER, has_rest=True),  # routes.py makes an exception
    # No client can send this request and the next one.
    "MQTT.RETAIN": RequestKind(1, None, _ALWAYS, has_rest=True),
    "MQTT.READ": RequestKind(1, None, _ALWAYS),
}
RETAINED_STREAM: Final = "$mqtt"  # see retained.py
RETAIN_PREFIX: Final = b"$JS.MQTT.RETAIN."
READ_PREFIX: Final = b"$JS.MQTT.READ."
# A publication with this reply subject also gets a reply from a stream with `no_ack`.
ALWAYS_ANSWERED: Final = b"$mqtt.reply"
# The reply subject of a message from another stream. No client can send one with a space.
REPUBLISHED: Final = b"$js republished"
COMMAND_NAME_PREFIX: Final = "JS."  # in the audit log, it precedes the name of a request
ACK_AND_PULL: Final = b"+NXT"  # begins an ACK that also asks for more messages
UNKNOWN: Final = ParsedSubject("")

_OUTSIDE_API: Final = {
    JS_ACK_PREFIX: "ACK",
    JS_FLOW_PREFIX: "FC",
    RETAIN_PREFIX: "MQTT.RETAIN",
    READ_PREFIX: "MQTT.READ",
}
_API_NAMES: Final = {
    name.encode(): name for name in KINDS if name not in {"PUBLISH", *_OUTSIDE_API.values()}
}
_NAME_TOKENS_MAX: Final = 3


def parse(subject: bytes) -> ParsedSubject:
    """Parse a subject that begins with `$JS.`. An invalid one gives UNKNOWN."""
    if subject.startswith(JS_PUBLISH_PREFIX):  # most requests; only brokers write these subjects
        _, _, stream_name, rest = subject.split(b".", 3)
        return ParsedSubject("PUBLISH", stream_name.decode(), "", rest)
    name, tail = _split_name(subject)
    if not name:
        return UNKNOWN
    kind = KINDS[name]
    names_new_consumer = name == "CONSUMER.CREATE" and b"." in tail
    count = 2 if names_new_consumer else kind.names
    tokens = tail.split(b".", count) if tail else []
    names = tokens[:count]
    rest = b"".join(tokens[count:])
    has_names = len(names) == count and all(names)
    if not has_names or (rest and not kind.has_rest):
        return UNKNOWN
    try:
        stream = names[0].decode() if count > 0 else ""
        consumer = names[1].decode() if count > 1 else ""
    except UnicodeDecodeError:
        return UNKNOWN
    return ParsedSubject(name, stream, consumer, rest)


def _split_name(subject: bytes) -> tuple[str, bytes]:
    """The name of the request, and the tokens after it."""
    for prefix, name in _OUTSIDE_API.items():
        if subject.startswith(prefix):
            return name, subject[len(prefix) :]
    tokens = subject.removeprefix(JS_API_PREFIX).split(b".", _NAME_TOKENS_MAX)
    for count in range(1, _NAME_TOKENS_MAX + 1):
        if name := _API_NAMES.get(b".".join(tokens[:count]), ""):
            return name, b".".join(tokens[count:])
    return "", b""


def name_of(request: Request) -> str:
    """The key of the request in KINDS; empty if it is unknown."""
    name = request.command.name.removeprefix(COMMAND_NAME_PREFIX)
    return name if name in KINDS else ""


def encode(request: Request, body: Mapping[str, object]) -> bytes:
    """The reply to a request, with its `type`."""
    name = name_of(request)
    reply_type = KINDS[name].reply_type if name else "system_response"
    return msgspec.json.encode({"type": _TYPE_PREFIX + reply_type, **body} if reply_type else body)


def record(request: Request, body: Callable[[], Mapping[str, object]]) -> None:
    """Store the reply for a repetition, in the atomic block that has staged the change."""
    if request.execution is not None:
        with suppress(StorageError):  # The reply after the commit reports the corruption.
            request.record(encode(request, body()))


def respond(request: Request, body: Mapping[str, object]) -> None:
    """Reply in JSON."""
    respond_encoded(request, encode(request, body))


def respond_encoded(request: Request, payload: bytes) -> None:
    """Reply. After a change of a stream, the client can at once use it on every broker.

    This also holds if the shard has closed meanwhile, for a hand-over or a split.
    """
    if name_of(request) in {"STREAM.CREATE", "STREAM.UPDATE", "STREAM.DELETE"}:
        request.partition.parts[Streams].host.directory.when_known(lambda: request.respond(payload))
    else:
        request.respond(payload)
