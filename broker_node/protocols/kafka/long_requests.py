"""Reads a Produce that is too large to keep in memory.

If the broker closed the connection, the client would only send the request again. So the broker
follows the fields of `ProduceRequest` as they arrive, and builds a smaller request, in which each
batch that does not fit has only its header. batches.py refuses such a batch with MESSAGE_TOO_LARGE.
"""

import asyncio
from typing import Final

from broker_node.protocols.kafka.batches import HEADER_BYTES
from broker_node.protocols.kafka.codec import ProtocolError
from broker_node.protocols.kafka.messages import PRODUCE
from mq9.common.config.limits import KAFKA_REQUEST_BYTES_MAX

_SKIPPED_BYTES: Final = 256 * 1024  # in one step


class LongRequest:
    """Keeps the batches that fit into `bytes_max`, and of the others only their headers."""

    def __init__(self, reader: asyncio.StreamReader, size_bytes: int, bytes_max: int) -> None:
        self._reader = reader
        self._unread_bytes = size_bytes
        self._bytes_left = bytes_max  # for batches
        self._bytes_max = bytes_max + KAFKA_REQUEST_BYTES_MAX
        self._kept = bytearray()

    async def read(self) -> bytes:
        """Read a Produce request, and return the bytes that are kept.

        Raises ProtocolError for any other request.
        """
        size_bytes = self._unread_bytes
        if await self._keep_number(2) != PRODUCE:
            raise ProtocolError(f"a request of {size_bytes} bytes")
        await self._keep(6)  # its version and its number
        await self._keep_text()  # the name of the client
        await self._keep_text()  # the id of its transaction
        await self._keep(6)  # acks, and the timeout
        topics = await self._keep_number(4)
        for _ in range(topics):
            await self._keep_text()  # the name of the topic
            partitions = await self._keep_number(4)
            for _ in range(partitions):
                await self._keep(4)  # the number of the partition
                await self._keep_batch()
        if self._unread_bytes:
            raise ProtocolError("bytes after the end of a request")
        return bytes(self._kept)

    async def _keep_batch(self) -> None:
        """Keep a batch or only its header, after the size of what is kept."""
        size = max(int.from_bytes(await self._take(4), signed=True), 0)
        kept = size if size <= self._bytes_left else min(size, HEADER_BYTES)
        self._bytes_left -= kept
        self._kept += kept.to_bytes(4)
        await self._keep(kept)
        for start in range(kept, size, _SKIPPED_BYTES):
            await self._take(min(_SKIPPED_BYTES, size - start))

    async def _keep_text(self) -> None:
        length = await self._keep_number(2)
        await self._keep(max(length, 0))  # The length of null is -1.

    async def _keep_number(self, size: int) -> int:
        return int.from_bytes(await self._keep(size), signed=True)

    async def _keep(self, size: int) -> bytes:
        """Read bytes, and add them to the smaller request."""
        if len(self._kept) + size > self._bytes_max:
            raise ProtocolError("a request with too many topics")
        data = await self._take(size)
        self._kept += data
        return data

    async def _take(self, size: int) -> bytes:
        """Read bytes without keeping them."""
        if size > self._unread_bytes:
            raise ProtocolError("a request is incomplete")
        self._unread_bytes -= size
        return await self._reader.readexactly(size)
