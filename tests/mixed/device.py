"""An MQTT 3.1.1 device with a persistent session, for asyncio. It follows the rules of QoS 1 and 2 across connections.

Unlike paho, it needs no thread, and it leaves a broker that stands still after some seconds.
"""

import asyncio
from collections.abc import Callable
from itertools import cycle
from typing import Final

from broker_node.protocols.mqtt.wire.packets import (
    Ack,
    AckKind,
    ConnAck,
    Connect,
    Filter,
    Incoming,
    Outgoing,
    Ping,
    Publish,
    SubAck,
    Subscribe,
)
from tests.cluster.load import pause
from tests.mixed.history import RETRY_S, History
from tests.protocols.mqtt.raw import parsed, written

VERSION: Final = 4
PING_S: Final = 2
SILENCE_S: Final = 8
KEEP_ALIVE_S: Final = 20


async def _receive(reader: asyncio.StreamReader) -> Outgoing:
    async with asyncio.timeout(SILENCE_S):
        (first,), size = await reader.readexactly(1), 0
        for shift in (0, 7, 14, 21):
            (digit,) = await reader.readexactly(1)
            size |= (digit & 0x7F) << shift
            if digit < 0x80:
                break
        return parsed(first, await reader.readexactly(size), VERSION)


class Device:
    """It is online while `run` runs, and tries one address after the other."""

    def __init__(
        self,
        name: str,
        addresses: list[tuple[str, int]],
        history: History,
        on_message: Callable[[Publish], None],
    ) -> None:
        self.name = name
        self.sessions_lost = 0
        self._addresses = cycle(addresses)
        self._history = history
        self._on_message = on_message
        self._has_session = False
        self._writer: asyncio.StreamWriter | None = None
        self._ids = cycle(range(1, 65_536))
        # by packet id
        self._unconfirmed: dict[int, tuple[Publish | Subscribe | Ack, asyncio.Event]] = {}
        self._unreleased: set[int] = set()  # packet ids of received messages with QoS 2

    def forget_packets(self) -> None:
        """After a restore, the broker no longer knows the packets that were on their way."""
        self._unconfirmed.clear()
        self._unreleased.clear()

    async def publish(self, topic: str, payload: bytes, qos: int, *, retain: bool = False) -> None:
        """Returns at the PUBACK or the PUBREC."""
        await self._request(Publish(topic, payload, qos, retain, packet_id=next(self._ids)))

    async def subscribe(self, pattern: str, qos: int) -> None:
        await self._request(Subscribe(next(self._ids), [Filter(pattern, qos)]))

    async def _request(self, packet: Publish | Subscribe) -> None:
        confirmed = asyncio.Event()
        self._unconfirmed[packet.packet_id] = packet, confirmed
        self._send(packet)
        await confirmed.wait()

    def _send(self, packet: Incoming) -> None:
        if self._writer is not None:
            self._writer.write(written(packet, VERSION))
            if isinstance(packet, Publish):
                packet.is_duplicate = True  # the next time

    async def run(self) -> None:
        while True:
            try:
                await self._connect()
            except (OSError, EOFError) as failure:
                self._history.error("mqtt", failure)
            await pause(RETRY_S)

    async def _connect(self) -> None:
        async with asyncio.timeout(PING_S):
            reader, writer = await asyncio.open_connection(*next(self._addresses))
        pings = asyncio.ensure_future(self._ping())
        try:
            writer.write(
                written(
                    Connect(VERSION, self.name, is_clean=False, keep_alive_s=KEEP_ALIVE_S), VERSION
                )
            )
            reply = await _receive(reader)
            if not isinstance(reply, ConnAck) or reply.reason:
                raise ConnectionRefusedError(reply)
            self.sessions_lost += self._has_session and not reply.has_session
            self._has_session, self._writer = True, writer
            for packet, _ in self._unconfirmed.values():
                self._send(packet)
            while True:
                self._on_packet(await _receive(reader))
        finally:
            self._writer = None
            pings.cancel()
            writer.close()

    async def _ping(self) -> None:
        while True:
            await pause(PING_S)
            self._send(Ping())

    def _on_packet(self, packet: Outgoing) -> None:
        match packet:
            case Publish(qos=qos, packet_id=packet_id):
                if qos < 2 or packet_id not in self._unreleased:
                    self._on_message(packet)
                if qos == 2:
                    self._unreleased.add(packet_id)
                if qos:
                    self._send(Ack(AckKind.PUBREC if qos == 2 else AckKind.PUBACK, packet_id))
            case Ack(kind=AckKind.PUBREL):
                self._unreleased.discard(packet.packet_id)
                self._send(Ack(AckKind.PUBCOMP, packet.packet_id))
            case Ack(kind=AckKind.PUBREC) if packet.packet_id in self._unconfirmed:
                release, confirmed = (
                    Ack(AckKind.PUBREL, packet.packet_id),
                    self._unconfirmed[packet.packet_id][1],
                )
                self._unconfirmed[packet.packet_id] = release, confirmed
                self._send(release)
                confirmed.set()
            case SubAck(results=[result]) if result >= 0x80:
                raise ConnectionRefusedError(packet)  # the next connection subscribes again
            case Ack() | SubAck() if packet.packet_id in self._unconfirmed:
                self._unconfirmed.pop(packet.packet_id)[1].set()
