"""Download of a document by URL, and the addresses that a URL must not reach."""

import gzip
import ipaddress
import json
import socket
import ssl
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from aiohttp import web

from mq9.cards.download import (
    DOCUMENT_BYTES_MAX,
    Address,
    _checked_addresses,
    download,
    is_public,
    is_same_source,
)
from mq9.common.base.clock import SystemClock
from mq9.common.net.networks import is_allowed
from mq9.errors import Forbidden, Mq9Error, NotFound
from tests.support.certificates import Authority
from tests.support.http_service import serving

CARD = {"name": "Geo", "description": "maps", "skills": []}
CLOCK = SystemClock()
EVERYWHERE = str(ipaddress.IPv4Address(0))  # a connection to this address reaches the local machine


def card_at(url: str, **options: Any) -> Any:
    return json.loads(download(url, CLOCK, **options).data)


def site(files: dict[str, str]) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    """A handler that returns the text for each path. `->URL` is a redirect."""

    async def answer(request: web.Request) -> web.StreamResponse:
        found = files.get(request.path)
        if found is None:
            return web.Response(status=404)
        if found.startswith("->"):
            return web.Response(status=302, headers={"Location": found[2:]})
        return web.Response(text=found)

    return answer


@pytest.mark.parametrize("place", ["/.well-known/agent-card.json", "/.well-known/agent.json"])
def test_card_is_found_at_well_known_path(place: str) -> None:
    with serving(site({place: json.dumps(CARD)})) as port:
        found = download(f"http://127.0.0.1:{port}/", CLOCK, allow_private=True)
    assert found == (f"http://127.0.0.1:{port}{place}", json.dumps(CARD).encode())


def test_card_is_found_at_given_url_or_below_it() -> None:
    text = json.dumps(CARD)
    files = {
        "/cards/geo.json": text,
        "/geo/.well-known/agent-card.json": text,
        "/card": text,
        "/page": "<html>",
    }
    files["/page/.well-known/agent.json"] = text
    with serving(site(files)) as port:
        for path in ("cards/geo.json", "geo", "card", "page"):
            assert card_at(f"http://127.0.0.1:{port}/{path}", allow_private=True) == CARD


# The blocks in IANA's special-purpose registries that are not globally reachable as a whole, multicast, and the host of Azure.
SPECIAL = """
    0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 192.0.2.0/24 192.88.99.0/24
    192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 203.0.113.0/24 224.0.0.0/4 240.0.0.0/4 168.63.129.16/32
    ::/127 64:ff9b:1::/48 100::/63 2001::/23 2001:db8::/32 2002::/16 3fff::/20 5f00::/16 fc00::/7 fe80::/10 ff00::/8
"""


def test_imports_and_webhooks_agree_with_iana() -> None:
    """It only calls the functions that decide. Push notifications of A2A use that of webhooks."""
    blocks = [ipaddress.ip_network(each) for each in SPECIAL.split()]
    for block in blocks:
        first, last = int(block[0]), int(block[-1])
        for number in (first - 1, first, last, last + 1):
            address = type(block[0])(number % 2**block.max_prefixlen)
            is_assigned = address.version == 4 or address in ipaddress.ip_network("2000::/3")
            expected = is_assigned and not any(address in each for each in blocks)
            for prefix in ("", "::ffff:", "64:ff9b::") if address.version == 4 else ("",):
                text = f"{prefix}{address}"
                assert is_public(ipaddress.ip_address(text)) == is_allowed(text, ()) == expected, (
                    text
                )


@pytest.mark.parametrize(
    "host",
    ["127.0.0.1", "localhost", "::1", EVERYWHERE, "2130706433", "127.1", "::ffff:127.0.0.1"],
)
def test_private_host_is_rejected_in_every_notation(host: str) -> None:
    with pytest.raises(Forbidden, match="not a public address; --allow-private"):
        _checked_addresses(host, is_public)


def test_private_host_is_rejected_by_default() -> None:
    with (
        serving(site({"/a.json": "{}"})) as port,
        pytest.raises(Forbidden, match="not a public address"),
    ):
        download(f"http://127.0.0.1:{port}/a.json", CLOCK)


def first_only(address: Address) -> bool:
    """Replaces `is_public`, because the test has only local addresses."""
    return str(address) == "127.0.0.1"


def test_redirect_passes_the_same_checks() -> None:
    with serving(site({"/inside.json": json.dumps(CARD)}), host="127.0.0.2") as hidden:
        files = {
            "/good.json": "->/moved.json",
            "/moved.json": json.dumps(CARD),
            "/bad.json": f"->http://127.0.0.2:{hidden}/inside.json",
            "/loop.json": "->/loop.json",
            "/scheme.json": "->file:///etc/passwd",
        }
        with serving(site(files)) as port:
            base = f"http://127.0.0.1:{port}"
            assert card_at(f"{base}/good.json", is_allowed=first_only) == CARD
            # The card exists, so only the check of addresses can reject it.
            assert card_at(f"{base}/bad.json", allow_private=True) == CARD
            with pytest.raises(Forbidden, match=r"127\.0\.0\.2"):
                download(f"{base}/bad.json", CLOCK, is_allowed=first_only)
            with pytest.raises(Mq9Error, match="redirects"):
                download(f"{base}/loop.json", CLOCK, is_allowed=first_only)
            with pytest.raises(Mq9Error, match="not an http"):
                download(f"{base}/scheme.json", CLOCK, is_allowed=first_only)


@pytest.mark.parametrize(
    "url",
    [
        "",
        "ftp://x/agent.json",
        "http:///agent.json",
        "http://user:pw@x/agent.json",
        "http://x:99999/a.json",
    ],
)
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(Mq9Error, match="invalid request"):
        download(url, CLOCK)


@pytest.mark.parametrize(
    ("url", "other", "is_same"),
    [
        ("example.com", "https://example.com/", True),
        ("https://example.com/.well-known/agent-card.json", "https://example.com", True),
        ("https://example.com", "http://example.com", False),
        ("https://example.com/a", "https://example.com/b", False),
    ],
)
def test_same_source_has_several_spellings(url: str, other: str, *, is_same: bool) -> None:
    assert is_same_source(url, other) == is_same


def test_too_large_card_is_rejected() -> None:
    with (
        serving(site({"/a.json": "x" * (DOCUMENT_BYTES_MAX + 1)})) as port,
        pytest.raises(Mq9Error, match="too large"),
    ):
        download(f"http://127.0.0.1:{port}/a.json", CLOCK, allow_private=True)


def test_missing_card_and_missing_server_are_errors() -> None:
    with serving(site({})) as port, pytest.raises(NotFound):
        download(f"http://127.0.0.1:{port}", CLOCK, allow_private=True)
    with pytest.raises(Mq9Error, match="ConnectionRefused"):
        download(f"http://127.0.0.1:{port}", CLOCK, allow_private=True)


def test_compressed_body_is_not_expanded() -> None:
    packed = gzip.compress(bytes(2 * DOCUMENT_BYTES_MAX))

    async def answer(request: web.Request) -> web.StreamResponse:
        return web.Response(body=packed, headers={"Content-Encoding": "gzip"})

    with serving(answer) as port:
        assert download(f"http://127.0.0.1:{port}/a.json", CLOCK, allow_private=True).data == packed


def test_tls_and_host_header_use_the_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority(tmp_path)
    pair = authority.issue("site")
    names: list[str | None] = []
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    context.sni_callback = lambda _socket, name, _context: names.append(name)

    def echo_head() -> None:
        with context.wrap_socket(listener.accept()[0], server_side=True) as connection:
            head = connection.recv(4096)
            connection.sendall(
                b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(head), head)
            )

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(30)
        host = f"localhost:{listener.getsockname()[1]}"
        pool.submit(echo_head)
        with pytest.raises(Mq9Error, match="certificate verify failed"):
            download(f"{host}/a.json", CLOCK, allow_private=True)
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.cert))
        pool.submit(echo_head)
        found = download(f"{host}/a.json", CLOCK, allow_private=True)
    assert f"\r\nHost: {host}\r\n".encode() in found.data
    assert names == ["localhost"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nA: ", b"HTTP/1.1 200 OK\r\n\r\n"])
def test_dripping_server_exceeds_deadline(start: bytes) -> None:
    """The server drips its head or its body."""
    has_ended = Event()

    def drip() -> None:
        with listener.accept()[0] as connection, suppress(ConnectionError):
            connection.sendall(start)
            connection.settimeout(0.01)
            while not has_ended.is_set():
                with suppress(TimeoutError):
                    if not connection.recv(4096):
                        return
                connection.sendall(b" ")

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(30)
        server = pool.submit(drip)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/a.json"
        try:
            with pytest.raises(Mq9Error, match="no complete response within 1 s"):
                download(url, CLOCK, allow_private=True, timeout_s=1)
            if start.endswith(b"\r\n\r\n"):
                server.result(30)  # The client stops reading a body, and closes the connection.
        finally:
            has_ended.set()
        server.result(30)


def test_malformed_url_is_refused() -> None:
    with pytest.raises(Mq9Error, match="not a URL"):
        download("http://[", CLOCK)
