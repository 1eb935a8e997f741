"""The example with `useChat` in a real browser: agents of each framework, approvals, stop, reload, and a killed worker."""

import asyncio
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from decimal import Decimal
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import mq9
from sdk.conformance.document_programs import source
from tests.cli.conftest import environment
from tests.cluster.processes import Cluster
from tests.docs.code_blocks import ROOT
from tests.integrations.frameworks.conftest import AgentUnderTest, open_stage
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.support import browser
from tests.support.server import ServerProcess

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.timeout(240, func_only=True),
    pytest.mark.skipif(not browser.find(), reason="needs Chromium"),
]
LOG = "document.querySelector('[role=log]')"
IDLE = f"{LOG}.ariaBusy === 'false'"

# Prints the reply or the error of three chats, whose pages send a body.
WITH_BODY = """
import { connect } from "mq9";
import { chatHandler, Mq9ChatTransport } from "mq9/ai-sdk";

const client = await connect();
const agent = await client.agent("body-echo");
agent.work((payload) => JSON.stringify(payload));
const input = (message, request, body) => body;
const chats = [[{ input }], [{ input }, () => ({ order: 1, shop: 2 })], [{}]];
for (const [options, ofTransport] of chats) {
  const session = await client.mailboxCreate();
  const handler = chatHandler({ client, agent: "body-echo", session: () => session, ...options });
  const fetch = (url, init) => handler(new Request(url, init));
  const transport = new Mq9ChatTransport({ api: "http://localhost/", fetch, body: ofTransport });
  const messages = [{ id: "first", role: "user", parts: [{ type: "text", text: "Refund" }] }];
  const call = { chatId: "chat", trigger: "submit-message", messages, body: { order: 7 } };
  try {
    for await (const chunk of await transport.sendMessages(call))
      if (chunk.type === "text-delta") console.log(chunk.delta);
  } catch (failure) {
    console.log(failure.message);
  }
}
process.exit(0);
"""


@pytest.fixture(scope="module")
def tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[browser.Browser]:
    with browser.start(tmp_path_factory.mktemp("chat")) as started:
        yield started


class Page:
    def __init__(self, tab: browser.Browser, url: str) -> None:
        self.tab, self.url = tab, url

    async def until(self, condition: str) -> None:
        await asyncio.to_thread(self.tab.wait_for, condition)

    async def shows(self, text: str) -> None:
        await self.until(f"{LOG}.lastChild.innerText.includes({json.dumps(text)}) && {IDLE}")

    async def click(self, label: str) -> None:
        await self.until(
            f"![...document.querySelectorAll('button')].find((each) => each.textContent === {label!r}).click()"
        )

    async def enter(self, text: str, field: str = "text") -> None:
        await self.until(
            f"{IDLE} && (document.getElementsByName({field!r})[0].value = {json.dumps(text)})"
        )
        await self.click("Send" if field == "text" else "Answer")

    async def reload(self) -> None:
        self.tab.run("window.isOld = true; location.reload()")
        await self.until(f"!window.isOld && {LOG}")

    def parts(self) -> Any:
        """Of the last message: each text without its source, and the state of each tool call."""
        return self.tab.run(
            f"[...{LOG}.lastChild.children].map((each) => each.className || each.lastChild.textContent)"
        )


@asynccontextmanager
async def open_page(
    tab: browser.Browser, directory: Path, url: str, agent: str
) -> AsyncIterator[Page]:
    modules = shutil.copytree(ROOT / "docs/examples/chat-page", directory / "page") / "node_modules"
    modules.mkdir()
    (modules / "mq9").symlink_to(source("js"))
    for name in ("@ai-sdk", "ai", "esbuild", "react", "react-dom"):
        (modules / name).symlink_to(source("js") / "node_modules" / name)
    options: Any = {
        "cwd": modules.parent,
        "env": environment() | {"MQ9_URL": url},
        "stdout": subprocess.PIPE,
    }
    server = await asyncio.create_subprocess_exec("node", "server.mjs", agent, "0", **options)
    try:
        assert server.stdout is not None
        page = Page(tab, (await server.stdout.readline()).decode().strip())
        tab.open(f"{page.url}#chat")
        yield page
    finally:
        tab.open("about:blank")
        server.kill()
        await server.wait()


async def check_approvals(page: Page, stage: AgentUnderTest) -> None:
    """The user approves one call and denies one. The worker dies in the last response."""
    stage.models.held.add("model 2")
    await page.enter(plan([("search", "a"), ("send", "b")], [("send", "c")]))
    await page.shows("Approve")
    await page.reload()
    await page.click("Approve")
    await page.shows('"c"')
    await page.click("Deny")
    await stage.until(lambda: "model 2" in stage.models.calls)
    await page.reload()
    await page.until(f"{LOG}.querySelectorAll('.assistant section').length === 3 && !({IDLE})")
    await stage.crash()
    await page.shows("<search a")
    _, searched, sent, _, denied, answer = page.parts()
    (task,) = (await stage.client.task_list(stage.address)).tasks
    assert answer == await stage.client.task(task.id).result()
    assert (searched, sent, denied.partition("-")[0]) == (
        "output-available",
        "output-available",
        "output",
    )
    assert sorted(stage.models.calls) == [
        "model 0",
        "model 1",
        "model 2",
        "model 2",
        "search a",
        "send b",
    ]


@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents", "langchain"], indirect=True)
async def test_page_works_with_python_agents(
    stage: AgentUnderTest, tab: Any, tmp_path: Path, shared_server: ServerProcess
) -> None:
    stage.start()
    async with open_page(tab, tmp_path, shared_server.url, stage.address) as page:
        await check_approvals(page, stage)


async def test_page_on_a_cluster_outlives_its_worker(
    models: ModelServer, templates: Any, tab: Any, tmp_path: Path
) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        await cluster.settled()
        first, second, *_ = (each.url for each in cluster.running)
        async with (
            open_stage(first, models, templates("ai_sdk")) as stage,
            open_page(tab, tmp_path, second, stage.address) as page,
        ):
            stage.start()
            await check_approvals(page, stage)
            stage.start(tools_of_caller=["locate"])
            models.held.add("model 1")
            await page.enter(plan([("locate", "d")]))
            await page.enter("Oslo", "answer")
            await stage.until(lambda: models.calls.count("model 1") == 2)
            # A cancellation drops the parts that still wait in the worker's batch.
            await page.reload()
            await page.until(f"{LOG}.querySelectorAll('section').length === 4 && !({IDLE})")
            await page.click("Stop")
            await stage.until(lambda: "model 1" in models.abandoned)
            await page.enter(plan([("search", "e")]))
            await page.shows("<search e")
            assert "Oslo" in json.dumps(models.requests[-1])
            await page.reload()
            await page.shows("<search e")
            assert tab.run(
                f"[{LOG}.children.length, {LOG}.querySelectorAll('section').length]"
            ) == [6, 5]


async def clerk(text: str, task: mq9.RunningTask) -> Any:
    if text == "fail" and task.message.attempt == 1:
        raise mq9.TaskFailed("the password is wrong")
    task.emit("Hm.", type="reasoning")
    for source_name, word in (
        ("tea", "Green "),
        ("coffee", "Black "),
        ("tea", "tea."),
        ("coffee", "coffee."),
    ):
        task.emit(word, source=source_name)
    return {"cups": await task.ask("How many cups?", type=int)}


async def test_page_has_questions_sources_and_errors(
    tab: Any, tmp_path: Path, shared_server: ServerProcess
) -> None:
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=600)
        async with (
            client.work(address, clerk),
            open_page(tab, tmp_path, shared_server.url, address) as page,
        ):
            await page.enter("fail")
            await page.shows("The agent could not reply.")
            await page.click("Retry")
            await page.shows("How many cups?")
            await page.enter("Never mind.")
            await page.until(f"{LOG}.children.length === 4")
            await page.enter("two", "answer")
            await page.shows("integer")
            await page.enter("2", "answer")
            await page.shows('"cups": 2')
            assert page.parts()[:3] == ["Hm.", "Green tea.", "Black coffee."]
            assert [each.state for each in (await client.task_list(address)).tasks] == [
                "completed",
                "canceled",
            ]
            await check_requests(page.url, address)


async def cashier(_text: str, task: mq9.RunningTask) -> str:
    await task.approve({"approve": "pay", "arguments": {"to": 2**60 + 1}, "cut": True})
    return f"paid {await task.ask('How much?', type=Decimal)}"


async def test_page_shows_exact_numbers_cuts_and_refusals(
    tab: Any, tmp_path: Path, shared_server: ServerProcess
) -> None:
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=600)
        async with (
            client.work(address, cashier),
            open_page(tab, tmp_path, shared_server.url, address) as page,
        ):
            await page.enter("Pay")
            await page.shows(f'"to": {2**60 + 1}')
            await page.shows("has shortened these arguments")
            await page.click("Approve")
            await page.enter("19,90", "answer")
            await page.shows("has refused the last answer")
            await page.enter("19.90", "answer")
            await page.shows("paid 19.90")


async def check_requests(url: str, address: str) -> None:
    async def post(**body: Any) -> tuple[int, str]:
        async with aiohttp.request(
            "POST", f"{url}api/chat", json={"id": "chat"} | body
        ) as response:
            return response.status, await response.text()

    _, history = await post(action="history")
    *_, message, _ = json.loads(history)
    assert not any(secret in history for secret in ("password", address[:20]))
    assert await post(action="send", message=message) == (200, "null")
    assert (await post(action="history"))[1] == history
    assert (await post(action="follow", turn=message["id"], id="another"))[0] == 404
    with_file = message | {"parts": [{"type": "file"}]}
    for wrong in (
        {},
        {"action": "stop"},
        {"action": "retry", "message": message},
        {"action": "send", "message": with_file},
    ):
        assert (await post(**wrong))[0] == 400


def test_body_of_a_message_reaches_the_handler(server: ServerProcess) -> None:
    printed = subprocess.check_output(
        ["node", "--input-type=module", "-e", WITH_BODY],
        cwd=source("js"),
        env=environment() | {"MQ9_URL": server.url},
        text=True,
    )
    of_call, of_both, without_input = printed.splitlines()
    assert json.loads(of_call) == {"order": 7}
    assert json.loads(of_both) == {"order": 7, "shop": 2}
    assert "needs the option `input`" in without_input
