"""A provider that the broker reaches through `https_proxy`."""

import asyncio
import base64

import aiohttp
import pytest

from broker_node.access.oauth import download_keys
from broker_node.access.provider_proxy import proxy_for
from broker_node.monitor.console_login import _call
from mq9.errors import UnavailableError


@pytest.mark.parametrize(
    ("url", "proxy"),
    [
        ("https://id.example.org/keys", "http://proxy:3128"),
        ("https://sso.corp.example:8443/keys", None),
        ("https://localhost/keys", None),
        ("http://127.0.0.1/keys", None),
    ],
)
def test_which_urls_use_the_proxy(url, proxy):
    assert proxy_for(url, {"https": "proxy:3128", "no": "other, .corp.example"}) == proxy
    assert proxy_for(url, {"http": "http://proxy:3128"}) is None


@pytest.mark.anyio
@pytest.mark.parametrize("fetch", [download_keys, _call])
async def test_refusal_of_the_proxy_does_not_show_its_password(monkeypatch, fetch):
    requests = []

    async def refuse(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        writer.close()
        await writer.wait_closed()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        port = proxy.sockets[0].getsockname()[1]
        monkeypatch.setenv("https_proxy", f"http://me:s3cret@127.0.0.1:{port}")
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(
            (aiohttp.ClientError, UnavailableError), match=r"403.*no_proxy"
        ) as raised:
            await fetch("https://id.example.invalid/keys")
    assert "s3cret" not in str(raised.value)
    (request,) = requests
    assert request.startswith(b"CONNECT id.example.invalid:443 ")
    assert base64.b64encode(b"me:s3cret") in request
