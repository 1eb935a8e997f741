"""The framing of a WebSocket connection, without IO: the library websockets does the work."""

import logging
from collections.abc import Iterable, Iterator
from typing import Final

from websockets.client import ClientProtocol
from websockets.exceptions import InvalidState
from websockets.frames import Frame, Opcode
from websockets.http11 import Response
from websockets.uri import parse_uri

from mq9.client.transport.servers import Server

# Servers limit the size of WebSocket messages, so a longer one holds only a single NATS frame.
MESSAGE_BYTES: Final = 64 * 1024
_DATA: Final = (Opcode.BINARY, Opcode.TEXT, Opcode.CONT)
_FRAME_LOG: Final = logging.getLogger("mq9.client.websocket")
_FRAME_LOG.setLevel(logging.WARNING)  # at lower levels, the library logs every frame


class WebSocket:
    """One connection. The caller sends what `to_send` returns, also after `receive`."""

    def __init__(self, server: Server) -> None:
        self._protocol = ClientProtocol(parse_uri(server.url), max_size=None, logger=_FRAME_LOG)
        self._protocol.send_request(self._protocol.connect())
        self.is_open = False

    def to_send(self) -> bytes:
        """Take the bytes that the socket must send."""
        return b"".join(self._protocol.data_to_send())

    def send(self, frames: Iterable[bytes]) -> None:
        """Send frames of NATS, several in each message."""
        for message in _joined(frames):
            try:
                self._protocol.send_binary(message)
            except InvalidState:
                return  # the server has closed the WebSocket, and the socket follows

    def receive(self, data: bytes) -> bytes:
        """Return the content of the WebSocket messages in `data`.

        Raises ConnectionError if the server is no WebSocket server, or has closed the WebSocket.
        """
        self._protocol.receive_data(data)
        content = []
        for event in self._protocol.events_received():
            if isinstance(event, Response):
                self.is_open = True
            elif isinstance(event, Frame) and event.opcode in _DATA:
                content.append(bytes(event.data))
        failure = self._protocol.handshake_exc
        if failure is not None:
            raise ConnectionError(str(failure)) from failure
        if self._protocol.close_expected() and not content:
            raise ConnectionError(
                f"the server has closed the WebSocket: {self._protocol.close_reason or 'no reason'}"
            )
        return b"".join(content)


def _joined(frames: Iterable[bytes]) -> Iterator[bytes]:
    """Join consecutive frames into messages of up to MESSAGE_BYTES. No frame is split."""
    together: list[bytes] = []
    size = 0
    for frame in frames:
        if together and size + len(frame) > MESSAGE_BYTES:
            yield b"".join(together)
            together, size = [], 0
        together.append(frame)
        size += len(frame)
    if together:
        yield b"".join(together)
