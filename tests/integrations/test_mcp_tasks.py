"""The MCP extension for tasks, with the requests of a host over HTTP."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator
from typing import Any

import pytest
from mcp import types

import mq9
from mq9.integrations.mcp_tasks import EXTENSION
from tests.integrations.mcp_host import Host, accept, serving
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


async def agent(text: str, task: mq9.RunningTask) -> Any:
    if text == "fail":
        raise mq9.TaskFailed("no idea")
    if text == "both":
        address = task.message.mail_address
        return await asyncio.gather(task.call(address, "approve"), task.call(address, "choose"))
    if text == "count":
        return await task.ask("How many?", type=int)
    if text == "approve":
        return await task.ask("Delete it?", type=bool)
    return await task.ask("How many?", choices=[1, 2]) if text == "choose" else text.upper()


@pytest.fixture
async def host(shared_server: ServerProcess) -> AsyncIterator[Host]:
    async with (
        mq9.connect(shared_server.url) as client,
        serving(client, f"host.{secrets.token_hex(4)}") as url,
    ):
        address = await client.mailbox_create(f"agent.{secrets.token_hex(4)}", ttl_s=600)
        async with client.work(address, agent):
            yield Host(url, client, address)


def result_in(state: Any) -> Any:
    return json.loads(state["result"]["content"][0]["text"])


async def test_task_survives_its_mcp_server(host: Host) -> None:
    async with serving(host.client, f"first.{secrets.token_hex(4)}") as url:
        task = await Host(url, host.client, host.agent).ask("hello")
    assert (task["resultType"], task["status"]) == ("task", "working")
    state = await host.until(task, "completed")
    assert (result_in(state)["result"], state["result"]["isError"]) == ("HELLO", False)


async def test_failure_of_the_agent_is_an_error_of_the_tool(host: Host) -> None:
    state = await host.until(await host.ask("fail"), "completed")
    assert (result_in(state)["reason"], state["result"]["isError"]) == ("no idea", True)


async def test_questions_of_subtasks_are_forms(host: Host) -> None:
    task = await host.ask("both")
    forms = (await host.until(task, "input_required", 2))["inputRequests"]
    keys = {
        form["params"]["requestedSchema"]["properties"]["answer"]["type"]: key
        for key, form in forms.items()
    }
    for form in forms.values():
        types.ElicitRequest.model_validate(form)
    wrong = await host.on_task("update", task, inputResponses={keys["string"]: accept("3")})
    assert wrong["code"] == types.INVALID_PARAMS
    await host.on_task(
        "update", task, inputResponses={keys["string"]: accept("2"), "unknown": accept(1)}
    )
    assert list((await host.until(task, "input_required", 1))["inputRequests"]) == [keys["boolean"]]
    await host.on_task("update", task, inputResponses={keys["boolean"]: {"action": "decline"}})
    assert json.loads(str(result_in(await host.until(task, "completed"))["result"]).lower()) == [
        False,
        2,
    ]


async def test_closed_form_cancels_the_task(host: Host) -> None:
    task = await host.ask("choose")
    (key,) = (await host.until(task, "input_required", 1))["inputRequests"]
    await host.on_task("update", task, inputResponses={key: {"action": "cancel"}})
    assert (await host.on_task("get", task))["status"] == "cancelled"


async def test_cancellation_reaches_the_subtasks(host: Host) -> None:
    task = await host.ask("both")
    await host.until(task, "input_required", 2)
    assert [(await host.on_task("cancel", task))["resultType"] for _ in range(2)] == [
        "complete"
    ] * 2
    assert (await host.on_task("get", task))["status"] == "cancelled"
    while {node.state for node in await host.client.task(task["taskId"]).tree()} != {"canceled"}:
        pass


async def test_host_without_forms_gets_the_question_as_text(host: Host) -> None:
    host.capabilities = {"extensions": {EXTENSION: {}}}
    asked = result_in(await host.until(await host.ask("count"), "completed"))
    assert asked["question"] == "How many?"
    answered = await host.ask("2", to=asked["task"])
    assert json.loads(answered["content"][0]["text"])["state"] == "completed"
    approval = result_in(await host.until(await host.ask("approve"), "completed"))
    assert "only a person" in (await host.ask("yes", to=approval["task"]))["content"][0]["text"]


@pytest.mark.parametrize("text", ["approve", "both", "fail"])
async def test_completed_task_keeps_its_result(host: Host, text: str) -> None:
    host.capabilities = {"extensions": {EXTENSION: {}}}
    first = await host.until(await host.ask(text), "completed")
    task = host.client.task(first["taskId"])
    await (task.retry() if text == "fail" else task.cancel())
    async with serving(host.client, f"next.{secrets.token_hex(4)}") as url:
        if text != "both":  # only the same server knows the question of a subtask
            host.url = url
        assert await host.on_task("get", first) == first


async def test_ttl_ends_with_the_task_or_its_mailbox(host: Host) -> None:
    assert 0 < (await host.ask("hello"))["ttlMs"] <= 600_000
    host.agent = await host.client.mailbox_create(ttl_s=3600, task_keep_s=900)
    task = await host.ask("hello")
    await host.on_task("cancel", task)
    status = await host.client.task(task["taskId"]).status()
    assert (await host.on_task("get", task))[
        "ttlMs"
    ] == status.updated_ms - status.created_ms + 900_000


async def test_other_hosts_keep_the_tools(host: Host) -> None:
    host.capabilities = {}
    reply = await host.ask("hello")
    state = json.loads(reply["content"][0]["text"])
    assert state["result"] == "HELLO"
    assert EXTENSION in json.dumps(await host.on_task("get", {"taskId": state["task"]}))


@pytest.mark.parametrize("task", ["17", "nobody.here/17"])
async def test_unknown_task_is_an_error_of_the_protocol(host: Host, task: str) -> None:
    assert {
        (await host.on_task(verb, {"taskId": task}))["code"] for verb in ("get", "update", "cancel")
    } == {types.INVALID_PARAMS}
