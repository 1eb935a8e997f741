"""The address of an agent follows from its name, and only the programs that know its key can read its mailbox."""

import json
import re
import stat
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import mq9
from broker_node.access.rules.passwords import hash_password
from mq9.client.requests.agent_key import is_temporary
from mq9.protocol.agent_names import address_of, hashed_address
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parent / "vectors" / "agents.json").read_text()
)


@pytest.fixture
def name() -> str:
    """A name that only one test uses."""
    return f"Payment Agent {uuid4().hex[:8]}"


async def test_addresses(sdk: Driver) -> None:
    """A3: all clients derive the same address from a name, and the same owner token from a key."""
    assert [await sdk.call("", "agent_address", each["name"]) for each in VECTORS["addresses"]] == [
        each["address"] for each in VECTORS["addresses"]
    ]
    for each in VECTORS["tokens"]:
        assert await sdk.call("", "owner_token", each["key"], each["address"]) == each["token"]


async def test_only_programs_with_the_key_read_the_mail(
    client: Any, sdk: Driver, shared_server: ServerProcess, name: str
) -> None:
    """A4: others can only send. A program that runs the agent can use the public address."""
    agent = await client.agent(name, "Pays", key="secret")
    assert agent.address == address_of(name)
    async with mq9.connect(shared_server.url) as other:
        await other.send(agent.address, "one")
        for call in (other.fetch, other.query, other.mailbox_info, other.mailbox_remove):
            with pytest.raises(mq9.NotFound):
                await call(agent.address)
        async with other.agent(name, key="secret") as second:
            assert (second.address, (await second.receive()).text) == (agent.address, "one")
        stranger = other.agent(f"{name} 2", key="another secret")
        async with stranger:
            with pytest.raises(DriverError, match=r"Forbidden: .*MQ9_AGENT_KEY"):
                await client.agent(stranger.name, "Pays")
            await other.mailbox_remove(stranger.address)
    assert (await client.mailbox_info(agent.address)).agent == name
    # its address is an object, which the suite cannot pass: tests/client/test_agent.py
    if sdk.language != "python":
        client = await sdk.connect(shared_server.url)
    await client.mailbox_remove(agent.address)
    with pytest.raises(DriverError, match="needs a name"):
        await client.agent(" ", "Nobody")


async def test_only_the_options_of_a_program_must_match(
    client: Any, shared_server: ServerProcess, name: str
) -> None:
    """A26: an agent keeps the settings of an operator, but `exist_ok` refuses another option."""
    address = address_of(name)
    async with mq9.connect(shared_server.url) as operator:
        await operator.mailbox_create(address, max_deliver=3, ttl_s=3600)
    with pytest.raises(DriverError, match="exists with max_deliver 3, not 4"):
        await client.mailbox_create(address, exist_ok=True, max_deliver=4)
    assert (await client.agent(name, "Pays")).address == address


async def test_other_programs_read_the_mail_by_address(
    client: Any, shared_server: ServerProcess, name: str
) -> None:
    """A8: a program with the agent key reads the mailbox of an agent by its address, without running the agent."""
    async with mq9.connect(shared_server.url) as other, other.agent(name) as agent:
        address = str(agent.address)
        await other.send(address, "one")
        assert [message.payload for message in await client.fetch(address, group_name="g")] == [
            b"one"
        ]
        await client.ack(address, "g", [1])
        assert [message.payload for message in await client.query(address)] == [b"one"]
        assert (await client.mailbox_info(address)).agent == name
        await client.mailbox_remove(address)


async def test_mail_of_earlier_releases(client: Any, name: str) -> None:
    """A5: an agent keeps its mailbox at the earlier address. Another agent with this address gets another one."""
    earlier = name.lower().replace(" ", ".")
    await client.mailbox_create(earlier, max_deliver=10, dead_letter=f"{earlier}.dead")
    await client.send(earlier, "old")
    for _ in range(2):
        agent = await client.agent(name, "Pays")
        assert agent.address == earlier
        assert [message.payload for message in await client.query(earlier)] == [b"old"]
        await agent.close()
    for each, address in (
        (name.replace(" ", "-"), address_of(name.replace(" ", "-"))),
        (earlier, hashed_address(earlier)),
    ):
        agent = await client.agent(each, "Pays")
        assert agent.address == address
        await agent.close()
        await client.mailbox_remove(address)
    await client.mailbox_remove(earlier)


async def test_access_control(sdk: Driver, start_server: MakeServer, tmp_path: Path) -> None:
    """A6: the grants for agents are enough for an agent of any name. It reads only its own mail."""
    users = [
        f"user {user} groups=agents password={hash_password('a long password')}"
        for user in ("worker", "planner")
    ]
    grants = ("manage $mailboxes", "manage $agents.>", "receive $agents", "send >")
    (tmp_path / "access.txt").write_text(
        "\n".join([*users, *(f"group:agents may {grant}" for grant in grants), ""])
    )
    server = start_server(access_file=str(tmp_path / "access.txt"))
    worker = await sdk.connect(server.url, user="worker", password="a long password")
    agents = {name: await worker.agent(name, "Pays") for name in ("Payment Agent", "payments")}
    async with mq9.connect(server.url, user="planner", password="a long password") as planner:
        for name, agent in agents.items():
            await planner.send(name, "one")
            with pytest.raises(mq9.Forbidden):
                await planner.fetch(agent.address)
            assert (await worker.receive(agent.address)).payload == b"one"
            await agent.close()
        task = await planner.submit("payments", "two", msg_id="order-1")
        # it has only the agent key
        owner = await sdk.connect(server.url, user="worker", password="a long password")
        assert (await owner.find_task("payments", "order-1")).id == task.id


async def test_two_programs_with_one_name(
    sdk: Driver, shared_server: ServerProcess, name: str, tmp_path: Path
) -> None:
    """A7: copies of a program share an agent. Another program with the same name is probably a mistake, so it is in the log."""
    command = [
        "sh",
        "-c",
        'MQ9_DRIVER_LOG=1 exec "$@" 2>"$0"',
        str(tmp_path / "log"),
        *driver_command(sdk.language),
    ]
    driver = Driver(sdk.language, command)
    driver.attach()
    try:
        client = await driver.connect(shared_server.url)
        for _ in range(2):
            await client.agent(name, "Pays")
        assert "different agents" not in (tmp_path / "log").read_text()
        async with mq9.connect(shared_server.url) as other, other.agent(name) as another:
            await another.report(program="another.program")
            await client.agent(name, "Pays")
            await driver.close_clients()
        (warning,) = re.findall(
            ".*different agents need different names.*", (tmp_path / "log").read_text()
        )
        assert "another.program" in warning
    finally:
        driver.close()


async def test_key_file(driver_process: Driver, tmp_path: Path) -> None:
    """A4: without the variable, all programs of a user share the key in a file. The first one creates it."""
    command = [
        "env",
        "--unset=MQ9_AGENT_KEY",
        f"XDG_CONFIG_HOME={tmp_path}/new",
        *driver_command(driver_process.language),
    ]
    driver = Driver(driver_process.language, command)
    driver.attach()
    try:
        file = tmp_path / "new" / "mq9" / "agent-key"
        if not is_temporary(file):
            key = await driver.call("", "agent_key")
            assert len(key) >= 43, "256 random bits"
            assert key == file.read_text().strip()
            assert stat.S_IMODE(file.stat().st_mode) == 0o600
            assert [*file.parent.iterdir()] == [file]
        file.parent.mkdir(parents=True, exist_ok=True)
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be"):
            mark = "\ufeff" if encoding == "utf-16-be" else ""
            file.write_bytes(f"{mark}Schlüssel\r\n".encode(encoding))
            assert await driver.call("", "agent_key") == "Schlüssel"
        for invalid in (b"Schl\xfcssel", b"a\0b"):
            file.write_bytes(invalid)
            with pytest.raises(DriverError, match="INVALID_REQUEST") as caught:
                await driver.call("", "agent_key")
            assert str(file) in caught.value.text
    finally:
        driver.close()
