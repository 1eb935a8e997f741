"""Both generations of the official browser client, in a real headless browser, over ws:// and wss://."""

import asyncio
from pathlib import Path

import pytest

from tests.conftest import MakeServer
from tests.interop.browser_pages import run_page
from tests.interop.programs import Program, prepare
from tests.support.certificates import Authority

CHECKS = [
    "connect",
    "pubsub",
    "large",
    "request",
    "no_responders",
    "mailbox",
    "push",
    "agents",
    "drain",
]
BUNDLE = (
    "node_modules/.bin/esbuild",
    "page.mjs",
    "--bundle",
    "--format=esm",
    "--external:crypto",
    "--outfile={build}/page.js",
)
PAGE = Program(
    "browser clients",
    "browser",
    ("node", "npm", "chromium"),
    (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
    (BUNDLE,),
    ("{build}/page.js",),
)

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["ws", "wss"])
@pytest.mark.parametrize("client", ["nats-core", "nats.ws"])
def test_browser_client_passes_all_checks(
    client: str, scheme: str, start_server: MakeServer, tmp_path: Path
) -> None:
    script = Path(prepare(PAGE)[0])
    settings = {}
    if scheme == "wss":
        pair = Authority(tmp_path, "authority").issue("server")
        settings = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
    server = start_server(ws_port=0, **settings)
    assert server.websocket_url is not None
    prefix = f"browser.{client.replace('.', '').replace('-', '')}"
    printed = asyncio.run(
        run_page(
            script.read_text(), {"url": server.websocket_url, "client": client, "prefix": prefix}
        )
    )
    assert printed.splitlines() == [f"ok {name}" for name in CHECKS]
