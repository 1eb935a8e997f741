"""Parses the header of the PROXY protocol, versions 1 and 2 (proxy-protocol.txt of HAProxy).

No IO.
"""

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

V1: Final = b"PROXY "
V2: Final = b"\r\n\r\n\0\r\nQUIT\n"
_V1_BYTES_MAX: Final = 107
_V1_LINE: Final = re.compile(
    rb"PROXY TCP([46]) ([0-9a-fA-F:.]+) ([0-9a-fA-F:.]+) (0|[1-9]\d*) (0|[1-9]\d*)"
).fullmatch
_V2_FIXED_BYTES: Final = 16
_LOCAL: Final = 0x20  # this and the next one: version and command
_PROXY: Final = 0x21
_ADDRESS_BYTES: Final = {0x11: 4, 0x21: 16}  # TCP over IPv4, and over IPv6

Peer = tuple[str, int]


class Header(NamedTuple):
    """What the broker uses of a header."""

    size_bytes: int
    source: Peer | None  # None: the connection is that of the sender itself, or not TCP


def has_signature(data: bytes) -> bool:
    """Whether these bytes begin with a header."""
    return data.startswith((V1, V2))


def may_be_header(data: bytes) -> bool:
    """Return whether the bytes begin with a PROXY signature, or with an incomplete one."""
    return has_signature(data) or V1.startswith(data) or V2.startswith(data)


def parse_header(data: bytes) -> Header | None:
    """The header at the start of `data`; None if it is incomplete.

    Raises ValueError with the cause.
    """
    if not may_be_header(data):
        raise ValueError("wrong signature")
    return _parse_v1(data) if data.startswith(b"P") else _parse_v2(data)


def plain_address(address: str | bytes) -> IPv4Address | IPv6Address:
    """Parse an IP address, dropping its zone and converting an IPv4-mapped address to IPv4."""
    parsed = ip_address(address.partition("%")[0] if isinstance(address, str) else address)
    return (parsed.ipv4_mapped or parsed) if isinstance(parsed, IPv6Address) else parsed


def _parse_v1(data: bytes) -> Header | None:
    line, end, _ = data[:_V1_BYTES_MAX].partition(b"\r\n")
    if not end:
        if len(data) >= _V1_BYTES_MAX:
            raise ValueError(f"no CRLF within {_V1_BYTES_MAX} bytes")
        return None
    size_bytes = len(line) + len(end)
    if line.split(b" ")[1] == b"UNKNOWN":
        return Header(size_bytes, None)
    match = _V1_LINE(line)
    if match is None:
        raise ValueError("the line does not have TCP4 or TCP6, two addresses and two ports")
    version, source, destination, source_port, destination_port = map(bytes.decode, match.groups())
    if any(ip_address(each).version != int(version) for each in (source, destination)):
        raise ValueError(f"an address is not IPv{version}")
    if max(int(source_port), int(destination_port)) > 65_535:
        raise ValueError("a port is above 65535")
    return Header(size_bytes, (str(plain_address(source)), int(source_port)))


def _parse_v2(data: bytes) -> Header | None:
    if len(data) < _V2_FIXED_BYTES:
        return None
    command, family = data[12:14]
    if command not in (_LOCAL, _PROXY):
        raise ValueError(f"unknown version or command {command:#04x}")
    is_assigned = family >> 4 <= 3 and family & 0xF <= 2
    if command == _PROXY and not is_assigned:
        raise ValueError(f"unknown address family or transport {family:#04x}")
    size_bytes = _V2_FIXED_BYTES + int.from_bytes(data[14:16])
    if len(data) < size_bytes:
        return None
    if command == _LOCAL or family not in _ADDRESS_BYTES:
        return Header(size_bytes, None)
    block, width = data[_V2_FIXED_BYTES:size_bytes], _ADDRESS_BYTES[family]
    ports = block[2 * width :]
    if len(ports) < 4:
        raise ValueError("it is too short for its addresses")
    return Header(size_bytes, (str(plain_address(block[:width])), int.from_bytes(ports[:2])))
