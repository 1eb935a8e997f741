"""mq9 tenant, and one program for two tenants."""

import asyncio
import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.cli.security.tenant import begin_removal
from broker_node.installed import FOLDERS
from mq9.access.tenants import GROUP_PREFIX, grants_of
from mq9.cli.protocols.jetstream import call_api
from tests.cli.conftest import COMMAND, Cli
from tests.support.extensions import needs
from tests.support.server import ServerProcess

if "protocols.mqtt" in FOLDERS:
    from tests.protocols.mqtt.raw import RawDevice

TOKEN = "the token of the operator"
DOCUMENT = "# people\nuser anna certificate=anna.example.org\n"
pytestmark = [pytest.mark.slow, pytest.mark.server(token=TOKEN)]


@pytest.fixture
def operator(server: ServerProcess) -> Cli:
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = TOKEN
    return cli


async def program(url: str, tenant: str, key: str) -> None:
    large = tenant.encode() * 300_000

    async def translate(order: dict[str, Any], task: mq9.RunningTask) -> Any:
        return await task.call("Spell Checker", order) if order else tenant

    async def check(order: dict[str, Any], task: mq9.RunningTask) -> Any:
        return {
            "answer": await task.ask("Go on?", type=bool),
            "copy": mq9.File(await order["file"].aread()),
        }

    async with (
        mq9.connect(url, token=key, tenant=tenant) as client,
        client.agent("translator", "Translates letters") as translator,
        client.agent("Spell Checker") as checker,
        translator.work(translate),
        checker.work(check),
    ):
        assert {each["name"] for each in await client.agent_discover()} == {
            "translator",
            "Spell Checker",
        }
        talk = await client.mailbox_create()
        for target in ("translator", mq9.Capability("translates letters")):
            assert (
                await (await client.submit(target, {}, session=talk, context=2048)).result()
                == tenant
            )
        assert await client.query(talk)
        task = await client.submit("translator", {"file": mq9.File(large)})
        async for part in task.stream(questions=True):
            if part.kind == "question":
                assert part.value.agent == "Spell Checker"
                await task.answer(True, question=part.value.id)
        assert await (await task.result())["copy"].aread() == large
        assert [node.agent for node in await task.tree()] == ["translator", "Spell Checker"]
        assert await (await client.submit_many("translator", [{}, {}])).results() == [tenant] * 2
        assert (
            await client.mailbox_create(
                "jobs", max_deliver=1, dead_letter=await client.mailbox_create("failed")
            )
            == "jobs"
        )
        await client.send("jobs", mq9.File(large))
        await (await client.receive("jobs")).nack()
        assert await (await client.receive("failed")).file.aread() == large
        await client.schedule("jobs", 1, tenant, name="tick")
        assert (await client.receive("jobs")).text == tenant
        await client.agent_register({"name": "stays", "agent_card": {"mailbox": talk}})
        [stays] = (await client.command("AGENT.DISCOVER", fields={"name": "stay*"}))["agents"]
        assert stays["mailbox"] == talk.send_address
        assert "~" not in str(stays)
        await client.agent_register({"name": "old", "state": "revoked"})
        await call_api(
            client, "STREAM.CREATE", f"{tenant}_S", subjects=[f"{tenant}.s"], name=f"{tenant}_S"
        )


def test_two_tenants_run_one_program_and_are_removed(
    operator: Cli, server: ServerProcess, document: Path
) -> None:
    keys = {name: operator.ok("tenant", "add", name).out.strip() for name in ("acme", "acme2")}

    async def both() -> None:
        await asyncio.wait_for(
            asyncio.gather(*(program(server.url, *each) for each in keys.items())), 40
        )

    asyncio.run(both())
    assert operator.ok("query", "jobs", "--tenant", "acme2", "--raw").lines[-1] == "acme2"
    assert len(operator.ok("dlq", "ls", "failed", "--from", "jobs", "--tenant", "acme").lines) == 1
    for name in keys:
        removed = operator.ok("tenant", "rm", name, "--yes", "--json").json
        assert removed.pop("routing decisions")
        # with the two stopped agents
        assert removed == {"removed": name, "agents": 4, "mailboxes": 5, "streams": 1}
    assert operator.ok("mailbox", "ls", "--all", "--json").json["mailboxes"] == []
    assert document.read_text() == DOCUMENT


def test_an_interrupted_removal_continues(
    operator: Cli, server: ServerProcess, document: Path
) -> None:
    operator.ok("mailbox", "create", "acme.jobs")
    assert "--adopt" in operator("tenant", "add", "acme").err
    key = operator.ok("tenant", "add", "acme", "--adopt").out.strip()
    assert "exists" in operator("tenant", "add", "acme").err
    assert "already has lines" in operator("tenant", "add", "anna").err
    assert "--yes" in operator("tenant", "rm", "acme").err
    assert "x and acme.x are one name" in operator.ok("tenant", "ls").err
    assert (
        server.raw(auth_token=key).call(b"$mq9.AI.MAILBOX.INFO.acme.jobs", {})["mail_address"]
        == "jobs"
    )
    interrupted = [
        DOCUMENT.strip(),
        "tenant acme",
        *grants_of("acme", "never"),
        "anna may send acme.jobs",
    ]
    change = {"document": "\n".join(interrupted), "previous": document.read_text()}
    assert server.raw(auth_token=TOKEN).call(b"$mq9.AI.ACCESS.SET", change)["error"] == ""
    assert operator.ok("tenant", "ls", "--json").json["tenants"][0]["state"] == "removing"
    removed = operator.ok("tenant", "rm", "acme", "--yes")
    assert (removed.lines, "Line 3 of the access document" in removed.err) == (
        ["removed mailboxes: 1"],
        True,
    )
    assert document.read_text() == DOCUMENT + "anna may send acme.jobs\n"


@needs("protocols.mqtt")
@pytest.mark.server(token=TOKEN, mqtt_port=0)
def test_repeated_removal_knows_the_deleted_users(
    operator: Cli, server: ServerProcess, document: Path
) -> None:
    keys = {name: operator.ok("user", "add", name, "--key").out.strip() for name in ("lamp", "fan")}
    outside = document.read_text().splitlines()

    def resumes_session(user: str) -> bool:
        with RawDevice(server.mqtt_port) as device:
            login = {"user": user, "password": keys[user].encode()}
            device.connect(user, is_clean=False, session_expiry_s=3600, **login)
            assert device.connack.reason == 0
            return device.connack.has_session

    def store(lines: list[str]) -> None:
        change = {"document": "\n".join(lines), "previous": document.read_text()}
        assert server.raw(auth_token=TOKEN).call(b"$mq9.AI.ACCESS.SET", change)["error"] == ""

    # Both sessions begin before their users join the tenant, so they do not have its group.
    assert not any(map(resumes_session, keys))
    members = [f"user {name} groups={GROUP_PREFIX}acme certificate={name}" for name in keys]
    interrupted = begin_removal("acme", [*DOCUMENT.splitlines(), "tenant acme", *members])
    [new_fan] = [line for line in outside if line.startswith("user fan ")]
    store([*interrupted, new_fan])

    operator.ok("tenant", "rm", "acme", "--yes")
    assert document.read_text() == f"{DOCUMENT}{new_fan}\n"
    store(outside)
    assert {user: resumes_session(user) for user in keys} == {"lamp": False, "fan": True}


def test_names_that_collide_are_refused(operator: Cli) -> None:
    assert "Celery" in operator("tenant", "add", "celery").err
    operator.ok("grant", "agent", "anna", "billing-desk")
    assert "the agent 'billing-desk'" in operator("tenant", "add", "billing", "--adopt").err
    operator.ok("tenant", "add", "shop", "--bytes", "10GB")
    assert "the tenant shop could read" in operator("grant", "agent", "anna", "shop-helper").err
    [shop] = operator.ok("tenant", "ls", "--json").json["tenants"]
    assert (shop["quota"].split()[-1], shop["collisions"]) == ("bytes=10000000000", [])


def test_watch_follows_a_pattern(operator: Cli) -> None:
    operator.env["MQ9_TENANT"] = "acme"
    arguments = [*COMMAND, "watch", "jobs.>", "--group", "g", "--count", "2", "--json"]
    with subprocess.Popen(arguments, env=operator.env, stdout=subprocess.PIPE) as watch:
        try:
            for address in ("jobs.first", "jobs.later"):
                operator.ok("mailbox", "create", address)
                operator.ok("send", address, "hello")
                assert watch.stdout is not None
                assert json.loads(watch.stdout.readline())["mail_address"] == address
            assert watch.wait(30) == 0
        finally:
            watch.kill()
    assert operator.ok("fetch", "jobs.first", "--group", "g", "--wait", "0").out == ""
