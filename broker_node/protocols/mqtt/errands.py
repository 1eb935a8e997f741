"""Requests that the broker sends for an MQTT client, and that continue when its connection has ended."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.access.control import ClientAccess
from broker_node.client import Client
from broker_node.commands.forwardable import NullClient
from broker_node.commands.request import Request
from broker_node.protocols.jetstream.api.calls import ALWAYS_ANSWERED
from broker_node.protocols.jetstream.api.entrance import StreamEntrance
from broker_node.protocols.jetstream.api.routes import resolve
from broker_node.protocols.mqtt.interfaces import Done
from mq9.access.principal import Actor
from mq9.errors import Mq9Error, from_reply
from mq9.nats.frames import Publish as Message

if TYPE_CHECKING:
    from broker_node.broker import Broker

Replied = Callable[[bytes], None]  # gets the payload of the reply

_CODES_OF_NUMBERS: Final = {10002: "LIMIT_EXCEEDED", 10008: "UNAVAILABLE", 10023: "STORAGE_FULL", 10077: "LIMIT_EXCEEDED"}


class Errand(NullClient):
    """The client of one request, with the rights of its author."""

    def __init__(self, access: ClientAccess | None, actor: Actor, done: Replied | None = None) -> None:
        super().__init__()
        self.access, self.actor = access, actor
        self._done = done

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        if self._done is not None:
            self._done(payload)


def store_in_stream(broker: Broker, client: Client, message: Message, stream: bytes, done: Done | None) -> None:
    """Pass a publication to the stream that has its subject. The grant `publish` is checked."""
    errand = Errand(client.access, client.actor, None if done is None else lambda reply: done(failure_in(reply)))
    reply_to = ALWAYS_ANSWERED if done is not None else b""
    broker.parts[StreamEntrance].on_message(errand, Message(message.subject, reply_to, message.header, message.payload), stream)


def ask_stream(broker: Broker, client: Client, request: Message, done: Replied, *, owner: int = 0) -> None:
    """Send a request that no client can send, and that needs no grant. It ends without a reply with the connection `owner`."""
    errand = Errand(client.access, client.actor, done)
    errand.id, errand.account = owner, client.account
    asked = Request(broker, errand, resolve(request.subject), ALWAYS_ANSWERED, request.header, request.payload)
    asked.is_admitted = True
    broker.process(asked)


def failure_in(reply: bytes) -> Mq9Error | None:
    """The error in a reply of JetStream. An empty reply means that the stream does not exist any more, which is no error."""
    found = msgspec.json.decode(reply).get("error") if reply.startswith(b"{") else None
    if not found:
        return None
    code = "FORBIDDEN" if found["code"] == HTTPStatus.FORBIDDEN else _CODES_OF_NUMBERS.get(found["err_code"], "INVALID_REQUEST")
    return from_reply(code, found["description"])
