"""The agents in sdk/js/examples, with the newest releases of their frameworks and a kill after each call."""

import os
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import anyio
import pytest

import mq9
from mq9.client.consumers.consumer import GROUP_DEFAULT
from sdk.conformance.document_programs import source
from tests.conftest import MakeServer
from tests.integrations.frameworks.model_server import INPUT_TOKENS, ModelServer, plan
from tests.integrations.frameworks.watching import next_question

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]

REQUESTS = ["model 0", "model 1", "model 2"]


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the examples, with the packed client and their dependencies."""
    built, folder = source("js"), tmp_path_factory.mktemp("examples")
    shutil.copytree(built / "examples", folder, dirs_exist_ok=True)
    quiet = ("--ignore-scripts", "--loglevel=error")
    subprocess.run(["npm", "pack", *quiet, "--pack-destination", folder], cwd=built, check=True)
    (package,) = folder.glob("*.tgz")
    install = ["npm", "install", *quiet, "--no-audit", "--no-fund", str(package)]
    subprocess.run(install, cwd=folder, check=True)
    return folder


class Worker:
    """The process of an example. All of its starts print to one file."""

    def __init__(self, program: Path, log: Path, env: dict[str, str]) -> None:
        self._program, self._log, self._env = program, log, env
        self._start()

    def _start(self) -> None:
        with self._log.open("a") as log:
            self._process = subprocess.Popen(["node", self._program], env=self._env, stdout=log)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    async def crash(self, client: mq9.Client) -> None:
        """Start again. Without the release, the broker would wait 10 s for a new connection."""
        self.kill()
        ids = [message.msg_id for message in await client.query("support")]
        fields = {"group_name": GROUP_DEFAULT, "msg_ids": ids, "outcome": "release"}
        await client.command("MSG.ACK", "support", fields=fields)
        self._start()


async def crash_at_each_wait(
    worker: Worker, models: ModelServer, client: mq9.Client, task: mq9.Task
) -> None:
    """Kill the worker during each request, and at the question, which then gets a yes."""
    for request in REQUESTS:
        await anyio.to_thread.run_sync(models.wait_for, lambda label=request: label in models.calls)
        await worker.crash(client)
        if request == "model 1":
            question = await next_question(task)
            assert question.value == {"approve": "refund", "arguments": {"order": 7}}
            await worker.crash(client)
            assert await task.answer(True, question=question)


@pytest.mark.parametrize("example", ["openai", "mastra"])
async def test_js_example_repeats_no_finished_call(
    project: Path, example: str, start_server: MakeServer, tmp_path: Path
) -> None:
    url, log = start_server().url, tmp_path / "log"
    with ModelServer() as models:
        models.held.update(REQUESTS)
        env = {"MQ9_URL": url, "OPENAI_BASE_URL": models.url, "OPENAI_API_KEY": "not a real key"}
        env |= {"MASTRA_TELEMETRY_DISABLED": "1"}
        worker = Worker(project / f"{example}.js", log, os.environ | env)
        try:
            async with mq9.connect(url) as client:
                await client.mailbox_create("support", exist_ok=True)
                look_up = [("lookUp", {"order": 7}), ("lookUp", {"order": 8})]
                task = await client.submit("support", plan(look_up, [("refund", {"order": 7})]))
                await crash_at_each_wait(worker, models, client, task)
                result = await task.result(timeout_s=120)
                status = await task.status()
                output = "".join([part.text async for part in task.stream()])
        finally:
            worker.kill()
    assert "done" in result
    effects = ["looked up order 7", "looked up order 8", "refunded order 7"]
    assert sorted(log.read_text().splitlines()) == effects
    # The kill has interrupted the first try of each request.
    assert Counter(models.calls) == dict.fromkeys(REQUESTS, 2)
    assert (status.usage.model_calls, status.usage.input_tokens) == (3, 3 * INPUT_TOKENS)
    assert "done" in output or not models.requests[-1].get("stream")
