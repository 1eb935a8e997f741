"""`client.agent` with access control: grants instead of the agent key, and no mail of other agents."""

import asyncio
import re
from pathlib import Path

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.protocol.agent_names import hashed_address
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

PAGE = Path(__file__).parents[2] / "docs" / "run" / "access.md"
RECOMMENDED = re.findall(r"^mq9 grant add '(group:agents .*)'$", PAGE.read_text(), re.MULTILINE)
GRANTS = ["owner may manage, receive translator", "other never send hr.>"]


class Users:
    """A server with these users, each with an API key."""

    def __init__(self, start_server: MakeServer, folder: Path, *names: str) -> None:
        self.tokens, lines = {}, [*RECOMMENDED, *GRANTS]
        for name in names:
            self.tokens[name], line = new_api_key(name)
            lines.append(line.replace(" key=", " groups=agents key="))
        (folder / "access").write_text("\n".join(lines) + "\n")
        self.server: ServerProcess = start_server(access_file=str(folder / "access"))

    def connect(self, name: str) -> mq9.Client:
        return mq9.connect(self.server.url, token=self.tokens[name])


@pytest.fixture
def users(start_server: MakeServer, tmp_path: Path) -> Users:
    return Users(start_server, tmp_path, "planner", "worker", "owner")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["translator", "Payment Agent", "翻译"])
async def test_recommended_grants_are_enough_for_an_agent(users: Users, name: str) -> None:
    async with (
        asyncio.timeout(60),
        users.connect("planner") as planner,
        users.connect("worker") as worker,
    ):
        for text in ("one", "two"):  # the agent finds its mailbox again after its next start
            async with worker.agent(name, "Translates letters") as me:
                assert me.address == hashed_address(name)
                (found,) = await planner.agent_discover("letters")
                await planner.send(found["mailbox"], text)
                assert (await me.receive()).text == text
                with pytest.raises(mq9.Forbidden):
                    await planner.fetch(found["mailbox"])
                with pytest.raises(mq9.Forbidden, match="MQ9_AGENT_KEY"):
                    await planner.agent(name, key="another").__aenter__()
                await me.report(status="busy")


@pytest.mark.slow
async def test_grants_for_the_address_replace_the_key(users: Users) -> None:
    """Two machines of one user need no common key."""
    async with (
        asyncio.timeout(60),
        users.connect("owner") as one,
        users.connect("owner") as two,
        one.agent("translator", key="one") as first,
        two.agent("translator", key="two") as second,
    ):
        assert first.address == second.address == "translator"
        await two.send("translator", "hello")
        assert (await second.receive()).text == "hello"
        await first.report(status="busy")
        await second.report(status="idle")
        assert (await one.agent_discover())[0]["status"] == "idle"


@pytest.mark.slow
async def test_permission_for_agents_gives_no_other_address(users: Users) -> None:
    """Otherwise every agent could take the names that others use for their mailboxes."""
    async with asyncio.timeout(60), users.connect("planner") as planner:
        with pytest.raises(mq9.Forbidden):
            await planner.mailbox_create("orders.in", private=True, agent="orders.in")
        with pytest.raises(mq9.Forbidden):
            await planner.mailbox_create(hashed_address("orders.in"), private=True, agent="another")
        await planner.agent_register({"name": "orders.in"})
        with pytest.raises(mq9.NotFound):
            await planner.send("orders.in", "hello")
