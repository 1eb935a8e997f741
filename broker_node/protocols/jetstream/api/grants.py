"""Which JetStream requests a client may send. It runs on the broker of the client, as commands/gate.py does for mq9 commands."""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.access.control import ClientAccess
from broker_node.base.subjects import COMMAND_PREFIX, INBOX_PREFIX, JS_PREFIX, STREAM_PREFIX
from broker_node.commands.request import Permission, Request
from broker_node.protocols.jetstream.api.calls import ACK_AND_PULL, RETAINED_STREAM, name_of
from broker_node.protocols.jetstream.streams.config import Republish, decoded
from broker_node.protocols.jetstream.streams.errors import JetStreamError, bad_request
from mq9.errors import error
from mq9.nats.subjects import is_valid_publication

_BUCKET_PREFIXES: Final = {"KV": "$KV", "OBJ": "$O"}  # the start of the name of the stream, and of its subjects


class _Target(msgspec.Struct):
    deliver_subject: str | None = None


class _NewConsumer(msgspec.Struct):
    config: _Target | None = None


class _Origin(msgspec.Struct):
    name: str = ""


class _NewStream(msgspec.Struct):
    subjects: list[str] | None = None
    mirror: _Origin | None = None
    sources: list[_Origin] | None = None
    republish: Republish | None = None


def admit(request: Request) -> None:
    """Raise an error if the client may not do this. The session has checked the grant `publish` of a publication."""
    access, permission, name = request.client.access, request.command.permission, name_of(request)
    _check_name(request.argument.removeprefix(STREAM_PREFIX).decode())
    if access is not None and permission is not None:
        is_visible = name == "STREAM.INFO" and _may_see(access, request.argument)
        if not (is_visible or access.decide(permission, request.argument).is_permitted):
            raise error("FORBIDDEN", reason=f"{access.author.name} may not {permission} {request.argument.decode()}")
    if name == "CONSUMER.MSG.NEXT" or (name == "ACK" and request.payload.startswith(ACK_AND_PULL)):
        _check_target(access, request.reply_to)
    elif name in {"CONSUMER.CREATE", "CONSUMER.DURABLE.CREATE"}:
        config = decoded(request.payload, _NewConsumer).config
        if config is not None and config.deliver_subject:
            _check_target(access, config.deliver_subject.encode())
    elif name in {"STREAM.CREATE", "STREAM.UPDATE"} and access is not None:
        _check_stream(access, request.argument.removeprefix(STREAM_PREFIX).decode(), decoded(request.payload, _NewStream))


def may_see(access: ClientAccess | None, stream: str) -> bool:
    """Whether lists show the stream to a client."""
    return stream != RETAINED_STREAM and (access is None or _may_see(access, STREAM_PREFIX + stream.encode()))


def _check_name(stream: str) -> None:
    if stream == RETAINED_STREAM:
        raise error("FORBIDDEN", reason=f"the stream {stream} is reserved for the retained messages of MQTT clients")


def _may_see(access: ClientAccess, address: bytes) -> bool:
    return any(access.decide(each, address).is_permitted for each in (Permission.RECEIVE, Permission.MANAGE))


def _check_stream(access: ClientAccess, stream: str, config: _NewStream) -> None:
    """A stream must not show or publish messages that its author may not read or publish."""
    read = [each.name for each in (config.mirror, *(config.sources or ())) if each is not None and each.name]
    for subject in config.subjects or ([] if read else [stream]):
        _check_subject(access, stream, subject)
    if config.republish is not None and config.republish.dest:
        read.append(stream)
        try:
            to = config.republish.transform().pattern
        except ValueError as failure:
            raise JetStreamError(500, 10052, f"stream configuration for republish is not valid: {failure}") from None
        decision = access.decide("publish", to)
        if not decision.is_permitted or decision.is_conditional:
            raise error("FORBIDDEN", reason=f"{access.author.name} may not publish to all of {to.decode()} without conditions")
    for name in read:
        _check_name(name)
        if not access.decide(Permission.RECEIVE, STREAM_PREFIX + name.encode()).is_permitted:
            raise error("FORBIDDEN", reason=f"{access.author.name} may not receive $js.{name}, whose messages would be passed on")


def _check_subject(access: ClientAccess, stream: str, subject: str) -> None:
    """A stream reads its subjects as a subscriber does. Those of a bucket belong to its name, and need no other grant."""
    kind, _, bucket = stream.partition("_")
    if kind in _BUCKET_PREFIXES and subject.startswith(f"{_BUCKET_PREFIXES[kind]}.{bucket}."):
        return
    decision = access.decide("subscribe", subject.encode())
    if not decision.is_permitted or decision.is_conditional:
        raise error(
            "FORBIDDEN", reason=f"{access.author.name} may not subscribe to all of {subject}, which the stream would store"
        )


def _check_target(access: ClientAccess | None, to: bytes) -> None:
    """A consumer sends messages in the name of the client. An inbox needs no grant, because only its client knows the name."""
    if to.startswith((COMMAND_PREFIX, JS_PREFIX)):
        raise bad_request(f"a consumer cannot deliver to {to.decode(errors='replace')}, which is a subject of the broker")
    if access is None or to.startswith(INBOX_PREFIX) or not is_valid_publication(to):  # nothing is sent to an invalid subject
        return
    decision = access.decide("publish", to)
    if not decision.is_permitted or decision.is_conditional:  # a consumer cannot keep to limits of size and rate
        raise error("FORBIDDEN", reason=f"{access.author.name} may not publish {to.decode(errors='replace')} without conditions")
