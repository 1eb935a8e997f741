"""The client and the command line on Windows, against a broker on this machine.

MQ9_TEST_WINDOWS_PYTHON is a command that starts a Python for Windows with the dependencies of the
client and of the extra `a2a`, for example `wine /opt/python/python.exe`.
"""

import json
import os
import shlex
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import mq9
from tests.docs.readme import programs
from tests.support.server import ROOT, ServerProcess, environment

PYTHON = shlex.split(os.environ.get("MQ9_TEST_WINDOWS_PYTHON", ""))
TOKEN = "secret"

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not PYTHON, reason="MQ9_TEST_WINDOWS_PYTHON is not set"),
]


@contextmanager
def running(server: ServerProcess, *words: str, cwd: Path = ROOT) -> Iterator[subprocess.Popen]:
    """With pipes, because Python in Wine rejects other standard streams."""
    variables = environment({}) | {"MQ9_URL": server.url, "PYTHONPATH": f"Z:{ROOT}"}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [*PYTHON, "-m", "mq9.cli", *words]
    with subprocess.Popen(command, cwd=cwd, env=variables, encoding="utf-8", **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def run(server: ServerProcess, *words: str) -> tuple[int, str]:
    with running(server, *words) as process:
        output = "".join(process.communicate(""))
    return process.returncode, output


@pytest.mark.server(token=TOKEN)
def test_token_keeps_the_exit_code_and_the_arguments(server: ServerProcess):
    assert run(server, "mailbox", "info", "missing", "--token", TOKEN)[0] == 5
    assert run(server, "mailbox", "create", "notes", "--token", TOKEN)[0] == 0
    texts = ["call me back", "*.md", "~ $PATH", "你好"]
    for text in texts:
        assert run(server, "send", "notes", text, "--token", TOKEN)[0] == 0
    assert run(server, "query", "notes", "--raw", "--token", TOKEN) == (0, "\n".join(texts) + "\n")
    assert "你好" in run(server, "query", "notes", "--token", TOKEN)[1]


@pytest.mark.server(monitor_port=0)
def test_only_servers_need_unix(server: ServerProcess):
    for words in (["--help"], ["console", "-s", server.url], ["top", "--json", "-s", server.url]):
        code, output = run(server, *words)
        assert code == 0, output
    for words in (["server"], ["cluster", "up"]):
        code, output = run(server, *words)
        assert (code, "use WSL" in output) == (1, True), output


def test_programs_of_the_readme_run(server: ServerProcess):
    for program in programs():
        if "import asyncio, mq9" in program.source:
            program.check(server, PYTHON)


def test_a2a_gateway_serves(server: ServerProcess):
    server.raw().call(b"$mq9.AI.AGENT.REGISTER", {"name": "rain", "description": "Forecasts"})
    with running(server, "a2a", "rain", "--port", "0") as gateway:
        url = gateway.stdout.readline().removeprefix("rain: ").strip()
        assert url, gateway.stderr.read()
        with urllib.request.urlopen(f"{url}/.well-known/agent-card.json") as card:  # noqa: S310
            assert json.load(card)["name"] == "rain"


def test_reload_keeps_the_first_process(server: ServerProcess, tmp_path: Path):
    def write_agent(body: str) -> None:
        (tmp_path / "my agent.py").write_text(f"import os\ndef echo(text): {body}\n")

    write_agent("return 'first'")
    with (
        running(server, "work", "my agent.py:echo", "--reload", cwd=tmp_path) as worker,
        mq9.connect_sync(server.url, timeout_s=60) as client,
    ):
        assert "ready" in worker.stdout.readline(), worker.stderr.read()
        write_agent("return 'the second'")
        assert "ready" in worker.stdout.readline(), worker.stderr.read()
        assert client.submit("echo", "").result() == "the second"
        write_agent("os._exit(9)")
        assert "ready" in worker.stdout.readline(), worker.stderr.read()
        client.submit("echo", "")
        assert worker.wait(60) == 9
