"""The client of the meta service finds a node whose name had no address, or an old one. The test is the DNS server."""

import asyncio
import socket
import struct
from pathlib import Path
from typing import Any, cast

import pytest

from meta_service.api.client import MetaClient
from mq9.common.net.certificates import Rejections
from mq9.errors import UnavailableError
from tests.meta.cluster import MetaCluster, until

pytestmark = pytest.mark.anyio

A_RECORD = b"\x00\x01\x00\x01"  # type and class


class NameServer(asyncio.DatagramProtocol):
    """Gives every name the IPv4 address `address`. If it is empty, no name exists."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.lookups = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        question = data[12 : data.index(0, 12) + 1 + len(A_RECORD)]
        answer = b""
        self.lookups += question.endswith(A_RECORD)
        if self.address and question.endswith(A_RECORD):
            answer = (
                b"\xc0\x0c"
                + A_RECORD
                + struct.pack(">IH", 3600, 4)
                + socket.inet_aton(self.address)
            )
        flags = 0x8180 if self.address else 0x8183
        self._transport.sendto(
            data[:2] + struct.pack(">5H", flags, 1, bool(answer), 0, 0) + question + answer, addr
        )


@pytest.mark.parametrize(("first", "lookups"), [("127.0.0.2", 2), ("", 8)])
@pytest.mark.slow
async def test_name_is_looked_up_again(tmp_path: Path, first: str, lookups: int) -> None:
    """gRPC alone keeps an address for 30 s, and needs longer than that for eight lookups of a missing name."""
    names = NameServer(first)
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: names, local_addr=("127.0.0.1", 0)
    )
    try:
        async with MetaCluster(tmp_path, size=1) as cluster:
            await cluster.leader()
            address = f"dns://127.0.0.1:{transport.get_extra_info('sockname')[1]}/meta.test.:{cluster.places['n0'].api_port}"
            async with MetaClient([address]) as client:

                async def has_looked_up() -> bool:
                    with pytest.raises(UnavailableError, match="did not reply"):
                        await client.view(deadline_s=0.5)
                    return names.lookups >= lookups

                await until(f"{lookups} lookups", has_looked_up, 25)
                names.address = "127.0.0.1"
                await client.view()
    finally:
        transport.close()


def test_links_log_a_missing_name_once(caplog: pytest.LogCaptureFixture) -> None:
    rejections = Rejections()
    for failure in (
        ConnectionRefusedError(),
        socket.gaierror("no such name"),
        socket.gaierror("no such name"),
    ):
        rejections.report("meta1", failure)
    assert caplog.messages == ["cannot connect to meta1: no such name"]
