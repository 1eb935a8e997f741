"""Encodes the messages of a JSON reply in steps, because a thousand take milliseconds."""

from typing import Final

import msgspec

from broker_node.base.scans import Scan
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.replies import message_reply

_STEP_MESSAGES: Final = internal_bound("commands.message_lists.step_messages", 128)
_encode: Final = msgspec.json.Encoder().encode


class MessageList:
    """The field `messages` of one reply. After `encode`, `parts` is its value."""

    __slots__ = ("_clock", "_encoding", "parts")

    def __init__(self, clock: Clock, encoding: str) -> None:
        self.parts: list[msgspec.Raw] = []  # Each has some items of the list, with their commas.
        self._clock = clock
        self._encoding = encoding

    def encode(self, messages: list[Fetched]) -> Scan:
        """Replace the content by these messages."""
        self.parts = []
        shift_ms = self._clock.shift_ms
        for start in range(0, len(messages), _STEP_MESSAGES):
            if start:
                yield 0  # The reader has counted their rows.
            shown = shifted(messages[start : start + _STEP_MESSAGES], shift_ms)
            items = _encode([message_reply(*each, self._encoding) for each in shown])
            self.parts.append(msgspec.Raw(memoryview(items)[1:-1]))
