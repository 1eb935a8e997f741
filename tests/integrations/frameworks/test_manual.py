"""The program on the page of each framework, and the research agent of the examples."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from sdk.conformance.document_programs import programs, source
from tests.docs.code_blocks import check_output, run
from tests.examples.programs import EXAMPLES, TIMEOUT_S, user_environment
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.support.server import ServerProcess

pytestmark = [
    pytest.mark.server(monitor_port=0),
    pytest.mark.usefixtures("local_models"),
    pytest.mark.timeout(120, func_only=True),
]
FOLDER = EXAMPLES / "frameworks"


@pytest.fixture
def local_models(models: ModelServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_BASE_URL", models.url)
    monkeypatch.setenv("MODEL", "small")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")  # its traces would go to OpenAI


@pytest.fixture(params=["pydantic-ai", "openai-agents", "langgraph", "ai-sdk"])
def page(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def folder(page: str, tmp_path: Path) -> Path:
    return source("js") if page == "ai-sdk" else tmp_path


def test_program_of_the_page(
    page: str, folder: Path, server: ServerProcess, models: ModelServer
) -> None:
    models.default_plan = plan([("refund", {"order": 7})])
    (program,) = programs(f"docs/connect/{page}.md")
    # a framework warns when a model gets old
    program.text = re.sub(r"gpt-[\w.-]+", "small", program.text)
    check_output(program, run(program, server, folder))
    assert models.calls == ["model 0", "model 1"]


@contextmanager
def research_agent(page: str, folder: Path, url: str) -> Iterator[None]:
    command = [sys.executable, str(FOLDER / f"with_{page.replace('-', '_')}.py")]
    if page == "ai-sdk":
        command = ["node", "--input-type=module", "-e", (FOLDER / "with-ai-sdk.mjs").read_text()]
    with subprocess.Popen(
        command, cwd=folder, env=user_environment(url), stdout=subprocess.PIPE
    ) as agent:
        try:
            assert any(b"waits for tasks" in line for line in agent.stdout)
            yield
        finally:
            agent.kill()


def test_research_agent(
    page: str, folder: Path, server: ServerProcess, models: ModelServer
) -> None:
    models.default_plan = plan(
        [("search", "tea")], [("ask_reader", "A book")], [("publish", "Tea is old.")]
    )
    command, environment = [sys.executable, str(FOLDER / "caller.py")], user_environment(server.url)
    with research_agent(page, folder, server.url):
        printed = subprocess.check_output(
            command, env=environment, input="yes\n", text=True, timeout=TIMEOUT_S
        )
    result = printed.rpartition("result: ")[2]
    assert all(
        text in result
        for text in ("A book about tea", "A book says", "published 11 characters", "model_calls=4")
    )
    assert models.calls == [f"model {number}" for number in range(4)]
