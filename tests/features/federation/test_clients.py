"""The clients of all languages, and the console, with addresses in another cluster."""

from contextlib import closing
from pathlib import Path

import pytest

import mq9
from sdk.conformance.driver import Driver
from sdk.conformance.sdks import LANGUAGES, driver_command
from tests.conftest import MakeServer
from tests.features.federation.linked_servers import (
    TOKEN,
    eu_settings,
    next_message,
    status_when,
    us_settings,
)
from tests.support.browser import Browser
from tests.support.console import chromium, text_has  # noqa: F401  # a fixture
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.fixture
def servers(start_server: MakeServer, tmp_path: Path) -> tuple[ServerProcess, ServerProcess]:
    """`us` needs no credentials."""
    eu = start_server(**eu_settings(tmp_path))
    return start_server(**us_settings(eu.url) | {"token": "", "monitor_port": 0}), eu


@pytest.mark.anyio
@pytest.mark.parametrize("language", LANGUAGES)
async def test_client_finds_and_uses_an_agent(
    language: str, servers: tuple[ServerProcess, ServerProcess]
) -> None:
    us, eu = servers

    async def shout(text: str) -> str:
        return text.upper()

    with closing(Driver(language, driver_command(language))) as sdk:
        sdk.attach()
        async with mq9.connect(eu.url, token=TOKEN) as there:
            await status_when(there, lambda status: status["connected"])
            await there.mailbox_create("orders.in")
            await there.agent_register(
                {"name": "translator", "mailbox": "translator", "description": "translates texts"}
            )
            client = await sdk.connect(us.url)
            await client.send("orders.in@eu", b"hello")
            assert (await next_message(there, "orders.in")).payload == b"hello"
            async with there.work("translator", shout):
                assert await (await client.submit("translator@eu", "hello")).result() == "HELLO"
            found = await client.agent_discover("translates", clusters=True)
            assert [agent["mailbox"] for agent in found.agents] == ["translator@eu"]
        await sdk.close_clients()


def test_console_shows_a_peer_that_is_away(
    servers: tuple[ServerProcess, ServerProcess],
    chromium: Browser,  # noqa: F811
) -> None:
    us, eu = servers
    eu.stop()
    us.raw().call(b"$mq9.AI.MSG.SEND.orders.in@eu", {})
    chromium.open(f"{us.monitor_url}/console/")
    chromium.wait_for(text_has("No link to the cluster eu"))
    chromium.run("location.hash = '#/brokers'")
    chromium.wait_for(text_has("Peer clusters"))
    chromium.wait_for(text_has("Connection refused"))
