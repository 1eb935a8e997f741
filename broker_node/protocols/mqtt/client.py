"""The client of an MQTT connection, as the rest of the broker sees it. It sends mq9 commands, and gets their replies."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from broker_node.base.loops import RunReplies, run_replies
from broker_node.commands.forwardable import NullClient
from broker_node.registry.clients import Presence
from mq9.nats.frames import Publish

if TYPE_CHECKING:
    from broker_node.clients.host import Commands


class MqttClient(NullClient):
    """The `Caller` of one connection. Replies also arrive after the connection has ended."""

    def __init__(self, broker: Commands, number: int) -> None:
        super().__init__()
        self.id = number
        self.lang = "mqtt"
        self.presence = Presence(ping=lambda: True)  # MQTT has no PING of the server: the next packet must do
        self._broker = broker
        self._numbers = itertools.count(1)
        self._expected: dict[bytes, Callable[[bytes, bytes], None]] = {}  # by reply subject

    def call(self, subject: bytes, header: bytes, payload: bytes, done: Callable[[dict[str, Any]], None]) -> None:
        """Send an mq9 command with the rights of the client. `done` gets the reply."""
        self._broker.on_command(self, subject, self.expect(lambda _, reply: done(msgspec.json.decode(reply))), header, payload)

    def expect(self, done: Callable[[bytes, bytes], None]) -> bytes:
        """A new reply subject. `done` gets the header and the payload of its one reply."""
        subject = b"_INBOX.mqtt.%d" % next(self._numbers)
        self._expected[subject] = done
        return subject

    def reply(self, subject: bytes, header: bytes, payload: bytes) -> None:
        done = self._expected.pop(subject, None)
        if done is not None:
            done(header, payload)

    def reply_to_sends(self, sends: list[Publish], ids: RunReplies) -> None:
        for send, payload in zip(sends, run_replies(ids, len(sends)), strict=False):
            self.reply(send.reply, b"", payload)
