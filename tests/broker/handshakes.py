"""The first bytes of a connection: PROXY headers, and the upgrade to WebSocket."""

from ipaddress import ip_address

UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)


def v2(command: int, family: int, block: bytes = b"") -> bytes:
    """A PROXY header of version 2."""
    return (
        bytes.fromhex("0d0a0d0a000d0a515549540a")
        + bytes([command, family])
        + len(block).to_bytes(2)
        + block
    )


def addresses(source: str, destination: str) -> bytes:
    return (
        ip_address(source).packed
        + ip_address(destination).packed
        + (5000).to_bytes(2)
        + (4222).to_bytes(2)
    )


IPV4_ADDRESSES = addresses("192.0.2.7", "192.0.2.1")
