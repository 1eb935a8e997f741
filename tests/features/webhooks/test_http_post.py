"""One request, to a receiver of the test."""

import asyncio
import socket
import ssl
import sys
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from pathlib import Path

import pytest

from mq9.common.config.limits import WEBHOOK_FIELD_BYTES_MAX
from mq9.common.net.http_post import NO_ADDRESS, Outcome, post
from mq9.common.net.networks import parse_networks
from tests.support.certificates import Authority
from tests.support.receiver import Receiver

pytestmark = pytest.mark.anyio

LOOPBACK = parse_networks("127.0.0.1", "")


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"])
async def test_no_connection_without_the_setting(host: str) -> None:
    """`post` does not examine the URL, so the name is refused because of the address that it resolves to."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        assert await post(f"http://{host}:{listener.getsockname()[1]}/", {}, b"", ()) == Outcome(
            NO_ADDRESS
        )
        with pytest.raises(BlockingIOError):
            listener.accept()


async def test_name_with_an_allowed_address(receiver: Receiver) -> None:
    assert await post(
        f"http://localhost:{receiver.port}/a", {"X-One": "1"}, b"{}", LOOPBACK
    ) == Outcome("", 204)
    received = receiver.next()
    assert (received.path, received.headers["x-one"], received.body) == ("/a", "1", b"{}")


async def test_outcomes_contain_no_text_of_the_receiver(receiver: Receiver) -> None:
    receiver.statuses += [307, 503, 429]
    receiver.headers = {"Location": receiver.url, "Retry-After": "9" * 400}
    assert await post(receiver.url, {}, b"", LOOPBACK) == Outcome(
        "status 307; redirects are not followed", 307, 3600
    )
    assert receiver.received.qsize() == 1
    receiver.headers = {"Retry-After": "120"}
    assert await post(receiver.url, {}, b"", LOOPBACK) == Outcome("status 503", 503, 120)
    receiver.headers = {"Retry-After": "soon"}
    assert await post(receiver.url, {}, b"", LOOPBACK) == Outcome("status 429", 429)
    assert await post(receiver.url.replace("http", "https"), {}, b"", LOOPBACK) == Outcome(
        "the TLS handshake failed"
    )
    receiver.status = 0
    assert await post(receiver.url, {}, b"", LOOPBACK, timeout_s=0.05) == Outcome(
        "no response in 0.05 s"
    )


async def _call(
    response: bytes, target: str = "/", *, host: str = "127.0.0.1", closes: bool = False
) -> tuple[Outcome, bytes]:
    """The outcome and the head of the request. Unless it `closes`, the receiver keeps the connection open."""
    calls: list[tuple[asyncio.StreamWriter, bytes]] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        calls.append((writer, await reader.readuntil(b"\r\n\r\n")))
        writer.write(response)
        if closes:
            writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        outcome = await post(
            f"http://{host}:{server.sockets[0].getsockname()[1]}{target}", {}, b"", LOOPBACK
        )
        calls[0][0].transport.abort()
    return outcome, calls[0][1]


async def test_url_is_used_as_given() -> None:
    same = ["/a%3Ab?c=%2F&d=%40%2B%3d+", "/%7e/./a/../b//c;d", "//a?", "/100%?a[]={1}|^&b=%zz&c=?/"]
    changed = {"": "/", "?a=/b": "/?a=/b", "/a#b?c": "/a", "/ü%41?ß": "/%C3%BC%41?%C3%9F"}
    for target, expected in (dict(zip(same, same, strict=True)) | changed).items():
        _, request = await _call(b"HTTP/1.1 204\r\n\r\n", target)
        assert request.startswith(f"POST {expected} HTTP/1.1\r\nHost: 127.0.0.1:".encode())
    _, request = await _call(b"HTTP/1.1 204\r\n\r\n", host="\uff4cocalhost")
    assert b"\r\nHost: localhost:" in request


OK = b"HTTP/1.1 200 OK\r\n"
INVALID = Outcome("no valid HTTP response: it is malformed, or its head is too large")
CLOSED = Outcome("the connection closed before a response")
RESPONSES = {
    "interim": (
        b"HTTP/1.1 100\r\n\r\nHTTP/1.1 199\r\nRetry-After: 9\r\n\r\nHTTP/1.1 500\r\n\r\n",
        Outcome("status 500", 500),
    ),
    "other protocol follows": (b"HTTP/1.1 101 Switching\r\n\r\n", Outcome("status 101", 101)),
    "unknown success": (b"HTTP/1.1 299 \xfc\r\nRetry-After: 9\r\n\r\n", Outcome("", 299)),
    "no class": (b"HTTP/1.0 999 Denied\nRetry-After: 9\n\n", Outcome("status 999", 999, 9)),
    "long field": (
        OK + b"Content-Security-Policy: " + b"a" * 16_000 + b"\r\n\r\n",
        Outcome("", 200),
    ),
    "many fields": (OK + b"Set-Cookie: a=\xfc\r\n" * 120 + b"\r\n", Outcome("", 200)),
    "repeated length": (OK + b"Content-Length: 2, 2\r\n\r\nok", INVALID),
    "body after 204": (b"HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\nok", INVALID),
    "wrong chunk": (OK + b"Transfer-Encoding: chunked\r\n\r\nhello\r\n", INVALID),
    "endless body": (OK + b"Content-Length: 999999999999\r\n\r\nx", Outcome("", 200)),
    "endless line": (OK + b"A: " + b"a" * 2 * WEBHOOK_FIELD_BYTES_MAX, INVALID),
    "endless header": (OK + b"A: aaaaaa\r\n" * 200, INVALID),
    "other protocol": (b"220 another protocol\r\n", INVALID),
}


@pytest.mark.parametrize("name", RESPONSES)
async def test_only_the_final_head_counts(name: str) -> None:
    response, outcome = RESPONSES[name]
    assert (await _call(response))[0] == outcome


async def test_malformed_header_does_not_log_the_url(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    outcome, _ = await _call(OK + b"no colon\r\n\r\n", "/?signature=secret")
    assert (outcome, "secret" in caplog.text) == (INVALID, False)


async def test_proxy_of_the_environment_is_not_used(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{receiver.port}")
    monkeypatch.setenv("no_proxy", "")
    assert (await _call(OK + b"\r\n"))[0] == Outcome("", 200)
    assert receiver.received.empty()


async def test_canceled_call_closes_its_connection() -> None:
    calls = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    async with await asyncio.start_server(
        lambda *streams: calls.put_nowait(streams), "127.0.0.1", 0
    ) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        call = asyncio.create_task(post(url, {}, b"", LOOPBACK, timeout_s=600))
        reader, writer = await calls.get()
        await reader.readuntil(b"\r\n\r\n")
        call.cancel()
        assert await reader.read() == b""
        writer.close()


async def test_incomplete_head_is_no_success() -> None:
    assert [
        (await _call(response, closes=True))[0] for response in (b"", OK, b"HTTP/1.1 100\r\n\r\n")
    ] == [CLOSED] * 3


async def test_lost_connection_is_not_retried() -> None:
    heads: list[bytes] = []

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        assert (await post(url, {}, b"", LOOPBACK), len(heads)) == (CLOSED, 1)


async def test_allowed_address_without_a_receiver() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://localhost:{unused.getsockname()[1]}/"
        assert await post(url, {}, b"", LOOPBACK) == Outcome("cannot connect")


async def test_forms_of_retry_after() -> None:
    async def pause_s(fields: str) -> float:
        return (await _call(f"HTTP/1.1 503 Busy\r\n{fields}\r\n\r\n".encode()))[0].retry_after_s

    dates = [
        "Sun, 06 Nov 1994 08:49:37 GMT",
        "Sunday, 06-Nov-94 08:49:37 GMT",
        "Sun Nov  6 08:49:37 1994",
    ]
    for value in [*dates, "\t090 \t", "\r\n 90", "90.0", "90, 90", "5\r\nRETRY-AFTER: 90"]:
        assert await pause_s(f"retry-after:{value}\r\nDate: Sun, 06 Nov 1994 08:48:07 GMT") == 90, (
            value
        )
    for value in [
        dates[0],
        "",
        "-5",
        "1e3",
        "nan",
        "\u0665",
        "Sun, 31 Feb 2999 08:49:37 GMT",
        "0\r\nX-Retry-After: 5",
    ]:
        assert await pause_s(f"Retry-After: {value}") == 0, value
    later = format_datetime(datetime.now(UTC) + timedelta(minutes=30), usegmt=True)
    assert 1500 < await pause_s(f"Date: unknown\r\nRetry-After: {later}") <= 1800


@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")
async def test_early_response_does_not_cut_the_body() -> None:
    body, received = bytes(16_000_000), asyncio.Queue[int]()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 202 Accepted\r\n\r\n")
        received.put_nowait(len(await reader.read()))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        assert await post(
            f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", {}, body, LOOPBACK
        ) == Outcome("", 202)
        assert await received.get() == len(body)


async def test_header_cannot_add_a_line(receiver: Receiver) -> None:
    assert "not printable" in (await post(receiver.url, {"A": "1\r\nB: 2"}, b"", LOOPBACK)).problem


async def test_certificate_is_verified(tmp_path: Path) -> None:
    pair = Authority(tmp_path).issue("receiver")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    async with await asyncio.start_server(
        lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context
    ) as server:
        outcome = await post(
            f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}/", {}, b"", LOOPBACK
        )
    assert outcome == Outcome("the certificate of the host is not valid")


CALLER = """
import asyncio, ipaddress, sys
from mq9.common.net.http_post import post
print(asyncio.run(post(sys.argv[1], {}, b"{}", [ipaddress.ip_network("127.0.0.1")])))
"""


async def test_call_with_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller is a new process, because aiohttp reads the authorities when it is imported."""
    authority = Authority(tmp_path)
    pair = authority.issue("receiver")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.cert))

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n{}")
        writer.write(b"HTTP/1.1 204\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
        url = f"https://localhost:{server.sockets[0].getsockname()[1]}/"
        caller = await asyncio.create_subprocess_exec(
            sys.executable, "-c", CALLER, url, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await caller.communicate()
    assert output.decode().strip() == repr(Outcome("", 204))
