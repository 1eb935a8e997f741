"""The parser of PROXY headers against the rules of the specification."""

import pytest

from mq9.common.net.proxy_header import Peer, parse_header
from tests.broker.handshakes import IPV4_ADDRESSES, addresses, v2

ONES = ":".join(["ffff"] * 8)


VALID = {
    "v1 IPv4": (b"PROXY TCP4 192.0.2.7 192.0.2.1 0 65535\r\n", ("192.0.2.7", 0)),
    "v1 IPv6": (b"PROXY TCP6 2001:DB8:0::7 ::1 5000 4222\r\n", ("2001:db8::7", 5000)),
    "v1 mapped": (b"PROXY TCP6 ::ffff:192.0.2.7 ::1 5000 4222\r\n", ("192.0.2.7", 5000)),
    "v1 unknown": (b"PROXY UNKNOWN\r\n", None),
    "v1 longest": (f"PROXY UNKNOWN {ONES} {ONES} 65535 65535\r\n".encode(), None),
    "v2 IPv4": (v2(0x21, 0x11, IPV4_ADDRESSES), ("192.0.2.7", 5000)),
    "v2 IPv6": (v2(0x21, 0x21, addresses("2001:db8::7", "::1")), ("2001:db8::7", 5000)),
    "v2 TLV": (v2(0x21, 0x11, IPV4_ADDRESSES + b"\xea\0\3abc"), ("192.0.2.7", 5000)),
    "v2 local": (v2(0x20, 0), None),
    "v2 local with a block": (v2(0x20, 0xFF, IPV4_ADDRESSES), None),
    "v2 unspecified": (v2(0x21, 0), None),
    "v2 Unix": (v2(0x21, 0x31, bytes(216)), None),
}


@pytest.mark.parametrize(("header", "source"), VALID.values(), ids=VALID)
def test_header_is_complete_with_its_last_byte(header: bytes, source: Peer | None) -> None:
    assert parse_header(header) == parse_header(header + b"CONNECT {}\r\n") == (len(header), source)
    assert {parse_header(header[:size]) for size in range(len(header))} == {None}


@pytest.mark.parametrize(
    ("header", "cause"),
    [
        (b"proxy UNKNOWN\r\n", "signature"),
        (b"PROXY UNKNOWN\n".ljust(107), "no CRLF"),
        (b"PROXY \r\n", "TCP4 or TCP6"),
        (b"PROXY TCP4  192.0.2.7 192.0.2.1 1 2\r\n", "two addresses"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 01 2\r\n", "two ports"),
        (b"PROXY TCP4 192.0.2.07 192.0.2.1 1 2\r\n", "address"),
        (b"PROXY TCP4 192.0.2.7 ::1 1 2\r\n", "not IPv4"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 1 65536\r\n", "above"),
        (v2(0x11, 0x11, IPV4_ADDRESSES), "version"),
        (v2(0x22, 0x11, IPV4_ADDRESSES), "command"),
        (v2(0x21, 0x41, IPV4_ADDRESSES), "family"),
        (v2(0x21, 0x13, IPV4_ADDRESSES), "transport"),
        (v2(0x21, 0x11, IPV4_ADDRESSES[:-1]), "too short"),
    ],
)
def test_malformed_header_has_a_cause(header: bytes, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse_header(header)
