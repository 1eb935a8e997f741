"""Decides which JetStream requests a client may send.

This runs on the broker of the client, as commands/gate.py does for mq9 commands. A request needs
the permission of its row in `KINDS` for its stream. If it makes the broker read or publish other
subjects, the client needs the grants for these too. The stream with the retained messages of MQTT
is closed to all requests, except for a purge of topics to which the user may publish.
"""

from typing import Final

import msgspec

from broker_node.core import COMMAND_PREFIX, STREAM_PREFIX, ClientAccess, Need, Permission, Request
from broker_node.core.streams import HIDDEN_STREAM
from broker_node.protocols.jetstream.api.calls import ACK_AND_PULL, RETAINED_STREAM, name_of, parse
from broker_node.protocols.jetstream.consumers.rights import delivery_needs
from broker_node.protocols.jetstream.streams.config import (
    StreamConfig,
    decoded,
    read_config,
    restored_config,
)
from broker_node.protocols.jetstream.streams.errors import bad_request
from broker_node.protocols.jetstream.streams.rights import needs_of
from broker_node.protocols.jetstream.streams.subjects import JS_PREFIX
from mq9.errors import error
from mq9.nats.subjects import is_valid_publication

# For these requests, the permission `manage` is as good as `receive`.
_ALSO_FOR_MANAGERS: Final = (
    "STREAM.INFO",
    "CONSUMER.NAMES",
    "CONSUMER.LIST",
    "CONSUMER.INFO",
    "CONSUMER.DELETE",
)


class _Target(msgspec.Struct):
    """The part of a consumer's configuration, or of STREAM.SNAPSHOT, that needs a grant."""

    deliver_subject: str | None = None


class _Purge(msgspec.Struct):
    filter: str | None = None


class _NewConsumer(msgspec.Struct):
    config: _Target | None = None


def authorize(request: Request) -> None:
    """Raise an error if the client may not do this.

    The session has checked the grant `publish` of a publication.
    """
    access = request.client.access
    permission = request.command.permission
    name = name_of(request)
    clears_topics = name == "STREAM.PURGE" and _may_clear_topics(request)
    if not clears_topics:
        _check_name(request.argument.removeprefix(STREAM_PREFIX).decode())
    if access is not None and permission is not None:
        is_visible = name in _ALSO_FOR_MANAGERS and _may_see(access, request.argument)
        if not (is_visible or access.decide(permission, request.argument).is_permitted):
            raise error(
                "FORBIDDEN",
                reason=f"{access.author.name} may not {permission} {request.argument.decode()}",
            )
    _check_subjects(request, name)


def _check_subjects(request: Request, name: str) -> None:
    """Check the grants for the subjects that a request makes the broker publish to or store."""
    access = request.client.access
    is_ack_and_pull = name == "ACK" and request.payload.startswith(ACK_AND_PULL)
    if name == "CONSUMER.MSG.NEXT" or is_ack_and_pull:
        check_target(request, request.reply_to)
    elif name in {"CONSUMER.CREATE", "CONSUMER.DURABLE.CREATE"}:
        config = decoded(request.payload, _NewConsumer).config
        if config is not None and config.deliver_subject:
            check_target(request, config.deliver_subject.encode())
    elif name in {"STREAM.CREATE", "STREAM.UPDATE"} and access is not None:
        stream = request.argument.removeprefix(STREAM_PREFIX).decode()
        _check_stream(access, read_config(stream, request.payload))
    elif name == "STREAM.SNAPSHOT":
        to = decoded(request.payload, _Target).deliver_subject or ""
        check_target(request, to.encode())
    elif name == "STREAM.RESTORE" and access is not None:
        call = parse(request.subject)
        if not call.rest:  # Otherwise the request is a chunk of the archive.
            _check_stream(access, read_config(call.stream, restored_config(request.payload)))


def may_see(access: ClientAccess | None, stream: str) -> bool:
    """Whether lists show the stream to a client."""
    if stream == RETAINED_STREAM:
        return False
    return access is None or _may_see(access, STREAM_PREFIX + stream.encode())


def _may_clear_topics(request: Request) -> bool:
    """Whether a purge has only retained messages that the user could also remove with MQTT."""
    access = request.client.access
    if access is None or request.argument != HIDDEN_STREAM:
        return False
    topics = decoded(request.payload, _Purge).filter
    if not topics:
        return False
    return access.refusal([Need("publish", topics.encode(), is_unconditional=True)]) is None


def _check_name(stream: str) -> None:
    if stream == RETAINED_STREAM:
        raise error(
            "FORBIDDEN",
            reason=f"the stream {stream} is reserved for the retained messages of MQTT clients",
        )


def _may_see(access: ClientAccess, address: bytes) -> bool:
    return any(
        access.decide(each, address).is_permitted
        for each in (Permission.RECEIVE, Permission.MANAGE)
    )


def _check_stream(access: ClientAccess, config: StreamConfig) -> None:
    """Raise FORBIDDEN if a stream would show or publish messages that its author may not."""
    for source in config.origins:
        _check_name(source.name)
    if (refusal := access.refusal(needs_of(config))) is not None:
        raise error(
            "FORBIDDEN", reason=f"{refusal.reason}, which the stream would do for this user"
        )


def check_target(request: Request, to: bytes) -> None:
    """Raise an error unless a consumer or a snapshot may deliver to the subject `to`.

    Both send their messages in the name of the client.
    """
    if to.startswith((COMMAND_PREFIX, JS_PREFIX)):
        subject = to.decode(errors="replace")
        raise bad_request(
            f"a consumer cannot deliver to {subject}, which is a subject of the broker"
        )
    access = request.client.access
    if access is None or not is_valid_publication(to):  # Nothing is sent to an invalid subject.
        return
    if (refusal := access.refusal(delivery_needs(request.argument, to))) is not None:
        raise error("FORBIDDEN", reason=refusal.reason)
