"""The agents in docs/examples/any-framework, with the newest frameworks and a kill after each call."""

import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import mq9
from tests.cli.conftest import environment
from tests.docs.code_blocks import ROOT
from tests.integrations.frameworks.conftest import AgentUnderTest
from tests.integrations.frameworks.model_server import INPUT_TOKENS, OUTPUT_TOKENS, plan
from tests.integrations.frameworks.watching import next_question
from tests.integrations.recorded.providers import Providers

pytestmark = pytest.mark.anyio

FOLDER = ROOT / "docs/examples/any-framework"
EXAMPLES = sorted(each.name for each in FOLDER.glob("with_*.py"))
PLAN = plan([("look_up", {"order": 7})], [("refund", {"order": 7})])
CALLS = ["model 0", "look_up 7", "model 1", "refund 7", "model 2"]
NO_TELEMETRY = {"CREWAI_DISABLE_TELEMETRY": "true", "CREWAI_TRACING_ENABLED": "false"}
# This shop reports to the model server, which can hold each call until its worker is killed.
SHOP = """
import json, os, urllib.request

def report(name, order):
    body = json.dumps({"name": name, "text": order}).encode()
    return urllib.request.urlopen(os.environ["OPENAI_BASE_URL"] + "/effect", body).read().decode()

def look_up(order): return report("look_up", order)
def refund(order): return report("refund", order)
"""


def test_page_shows_lines_of_each_example():
    page = (ROOT / "docs/connect/any-framework.md").read_text()
    rows = dict(
        re.findall(
            r"^\| \[.*?\]\(\.\./examples/any-framework/(.*?)\) \|(.*?)\|", page, re.MULTILINE
        )
    )
    assert sorted(rows) == EXAMPLES
    for example, cell in rows.items():
        lines = re.findall(r"`(.*?)`", cell)
        assert lines
        assert all(line in (FOLDER / example).read_text() for line in lines), example


def install(example: Path) -> Path:
    """Return a Python with the packages that the example names. Frameworks conflict with each other."""
    command = re.search(r"`pip install (.*)`", example.read_text())
    uv, venv = [sys.executable, "-m", "uv", "--quiet"], example.with_name("venv")
    subprocess.run([*uv, "venv", "--python", sys.executable, venv], check=True)
    packages = ["--requirements", ROOT / "pyproject.toml", *shlex.split(command[1])]
    subprocess.run(
        [*uv, "pip", "install", "--compile-bytecode", "--python", venv, *packages], check=True
    )
    return venv / "bin/python"


async def crash_after_each_call(agent: AgentUnderTest) -> mq9.TaskStatus:
    agent.models.held.update(CALLS)
    task = await agent.submit(PLAN)
    for call in CALLS:
        if call == "refund 7":
            question = await next_question(task)
            assert question.value == {"approve": "refund", "arguments": {"order": 7}}
            await agent.crash()
            await task.answer(True, question=question)
        await agent.until(lambda call=call: call in agent.models.calls)
        await agent.crash()
    await task.result(timeout_s=120)
    return await task.status()


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", EXAMPLES)
async def test_example_repeats_no_finished_call(name, start_server, tmp_path):
    example = Path(shutil.copy(FOLDER / name, tmp_path))
    example.with_name("shop.py").write_text(SHOP)
    python, url = install(example), start_server().url

    def start_worker(_order):
        own = {"MQ9_URL": url, "HOME": str(tmp_path)}
        env = environment(PYTHONWARNINGS="default", **own) | models.environment | NO_TELEMETRY
        process = subprocess.Popen([python, example], env=env, stdin=subprocess.DEVNULL)
        return lambda: (process.kill(), process.wait())

    with Providers() as models:
        async with mq9.connect(url) as client:
            await client.mailbox_create("support", max_deliver=20, retry_delay_s=[0])
            order = {"address": "support", "helper": ""}
            agent = AgentUnderTest(client, models, start_worker, order)
            try:
                status = await crash_after_each_call(agent)
            finally:
                agent.kill()
    assert "look_up 7" in status.result
    assert "refund 7" in status.result
    # Each kill has followed one call, and has interrupted the first try of the next one.
    assert Counter(models.calls) == dict.fromkeys(CALLS, 2)
    assert status.usage == mq9.Usage(3, 3 * INPUT_TOKENS, 3 * OUTPUT_TOKENS)
    assert not status.warnings
