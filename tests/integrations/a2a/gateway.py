"""The fixture that starts `mq9 a2a` as a process, and the header that its clients send."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cli.conftest import environment
from tests.support.process import Process

DEADLINE_S = 60  # only a failing test reaches it
VERSION = {"A2A-Version": "1.0"}

StartGateway = Callable[..., str]


@pytest.fixture
def start_gateway(tmp_path: Path) -> Iterator[StartGateway]:
    """start_gateway(server_url, agent_name, **environment) returns the URL of the agent."""
    started: list[Process] = []

    def start(server_url: str, name: str, **values: str) -> str:
        env = environment(MQ9_URL=server_url, **values)
        process = Process(
            [sys.executable, "-m", "mq9.cli", "a2a", name, "--port", "0"],
            tmp_path / "gateway.log",
            env,
        )
        started.append(process)
        process.spawn()
        return process.read_line().split(": ")[1].strip()

    yield start
    for process in started:
        assert process.stop() == 0, process.log
        assert "Traceback" not in process.log, process.log
