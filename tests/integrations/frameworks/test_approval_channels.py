"""Yes, no and an unusable answer, through each channel to each kind of agent."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
from a2a.utils.errors import InvalidParamsError

import mq9
from mq9.integrations.a2a.remote_agent import RemoteAgent
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.tools import AgentTools, ToolFailed
from tests.cli.conftest import Cli
from tests.conftest import _finish, _server
from tests.integrations.a2a.scenario_requests import request
from tests.integrations.frameworks.approval_graphs import WAYS, clerk
from tests.integrations.frameworks.conftest import AgentUnderTest, open_stage
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.integrations.frameworks.watching import next_question
from tests.integrations.mcp_host import Host, accept, serving
from tests.protocols.http.client import Http
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(180, func_only=True)]


@pytest.fixture(scope="module")
def broker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ServerProcess]:
    server = _server(request.config, tmp_path_factory.mktemp("approvals"), http_port=0).start()
    yield server
    _finish(server)


@dataclass
class Person:
    """Each method answers through one channel, which may refuse the answer."""

    server: ServerProcess
    host: Host
    task: mq9.Task
    question: mq9.Question

    async def client(self, answer: Any) -> None:
        with suppress(mq9.RequestError):
            await self.task.answer(answer, question=self.question)

    async def console(self, answer: Any) -> None:
        """The request of its buttons, which tests/broker/test_console_tasks.py checks in a browser."""
        address, name = self.task.id.split("/")
        with suppress(mq9.RequestError):
            await self.host.client.post(
                address, answer, {}, {"mq9-task": name, "mq9-if-generation": self.question.id[1:]}
            )

    async def http(self, answer: Any) -> None:
        await self._post(self.task.id.replace("/", "/tasks/"), answer)

    async def page(self, answer: Any) -> None:
        await self._post(f"/v1/pages/{await self.task.token(may_answer=True)}", answer)

    async def _post(self, path: str, answer: Any) -> None:
        body = {"id": self.question.id, "answer": answer}
        await asyncio.to_thread(Http(self.server.values["http_port"]).post, f"{path}/answer", body)

    async def command_line(self, answer: str) -> None:
        words = ("task", "answer", self.task.id, "--question", self.question.id)
        await asyncio.to_thread(Cli(self.server.url), *words, stdin=answer)

    async def mcp_form(self, answer: str) -> None:
        await self.host.on_task(
            "update", {"taskId": self.task.id}, inputResponses={self.question.id: accept(answer)}
        )

    async def mcp_tool(self, answer: str) -> None:
        tools = AgentTools(self.host.client, "person", "", may_approve=True)
        await tools.check_task(self.task.id)
        with suppress(mq9.RequestError, ToolFailed):
            await tools.ask_agent(self.task.id, answer, wait_s=0)

    async def a2a(self, answer: str) -> None:
        address, name = self.task.id.split("/")
        gateway = RemoteAgent(self.host.client, address, is_plain=True)
        await gateway.get(name, None)
        with suppress(InvalidParamsError):
            await gateway.send(request("", answer, task_id=name), None)


# An unusable answer, a no and a yes.
CHANNELS: dict[Callable[[Person, Any], Awaitable[None]], tuple[Any, Any, Any]] = {
    Person.client: ({"approved": "perhaps"}, False, True),
    Person.console: ("later", False, True),
    Person.http: (7, False, True),
    Person.page: ([False], False, True),
    Person.command_line: ("maybe\n", " No\r\n", "y\n"),
    Person.mcp_form: ("yes?", "false", "Yes"),
    Person.mcp_tool: ("not yet", "deny", "approve"),
    Person.a2a: ("yes and no", "No.", "TRUE"),
}


async def check_channels(
    server: ServerProcess,
    client: mq9.Client,
    submit: Callable[[], Awaitable[mq9.Task]],
    executions: Callable[[], int],
) -> None:
    async with serving(client, f"host.{secrets.token_hex(4)}") as url:
        host = Host(url, client, "")
        for channel, (unusable, no, yes) in CHANNELS.items():
            for answers, expected in (([unusable, no], 0), ([yes], 1)):
                before, task = executions(), await submit()
                for answer in answers:
                    await channel(Person(server, host, task, await next_question(task)), answer)
                with suppress(mq9.TaskFailed):  # a no at a breakpoint cancels the task
                    await task.result()
                assert (await task.status()).state != "failed", (channel, answers)
                assert executions() - before == expected, (channel, answers)


@pytest.mark.parametrize(
    "framework", ["pydantic_ai", "openai_agents", "langchain", "ai_sdk"], indirect=True
)
async def test_adapter_obeys_each_channel(
    framework: str, broker: ServerProcess, models: ModelServer, templates: Any
) -> None:
    async with open_stage(broker.url, models, templates(framework)) as stage:
        prompt = plan([("send", "a")])
        await check_channels(
            broker, stage.client, lambda: stage.submit(prompt), lambda: models.calls.count("send a")
        )


def worker_for(way: str, paid: list[int]) -> Any:
    async def plain(order: str, task: mq9.RunningTask) -> None:
        if await task.ask("Refund?"):
            paid.append(int(order))

    if way == "breakpoint":
        return graph_worker(clerk(paid), interrupt_before=["tools"])
    return plain if way == "ask" else graph_worker(WAYS[way].graph(paid))


@pytest.mark.parametrize("way", ["ask", "breakpoint", "condition", "middleware"])
async def test_question_obeys_each_channel(way: str, broker: ServerProcess) -> None:
    paid: list[int] = []
    async with mq9.connect(broker.url) as client:
        address = await client.mailbox_create(ttl_s=600)
        async with client.work(address, worker_for(way, paid)):
            await check_channels(
                broker, client, lambda: client.submit(address, "7"), lambda: len(paid)
            )


@pytest.mark.parametrize("first", [True, False])
async def test_retry_keeps_each_decision_with_its_call(stage: AgentUnderTest, first: bool) -> None:
    """Both questions are equal. The task ends once while the second one is open, and once after it."""
    stage.models.outcomes["model 2"] = [400]
    task = await stage.submit(plan([("send", "a")], [("send", "a")]))
    await task.answer(first, question=await next_question(task))
    with pytest.raises(mq9.RequestError, match="boolean"):
        await task.answer("maybe", question=await next_question(task))
    await task.cancel()
    await task.retry()
    await task.answer(not first, question=await next_question(task))
    with pytest.raises(mq9.TaskFailed):
        await task.result()
    await task.retry()
    await task.result()
    assert stage.models.calls == [
        "model 0",
        *["send a"] * first,
        "model 1",
        *["send a"] * (not first),
        "model 2",
        "model 2",
    ]
