"""Runs `mq9` like a user: in its own process, without environment variables of the test run."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from mq9.cli.common.secrets import split_secrets
from mq9.common.config.settings import ENV_PREFIX
from tests.cli.forked import run
from tests.support.server import AGENT_KEY, ALLOW_UNTESTED, ServerProcess

ROOT = Path(__file__).parents[2]
COMMAND = [sys.executable, "-m", "mq9.cli"]
# so that the tests do not use the contexts of the developer
NO_DIRECTORY = str(ROOT / "no-such-directory" / "config")  # not even a server creates it
TIMEOUT_S = 60  # only a failing test reaches it


def environment(**values: str) -> dict[str, str]:
    """The environment of this process without MQ9_ and NATS_ variables, and with `values`."""
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith((ENV_PREFIX, "NATS_")) or name == ALLOW_UNTESTED
    }
    own = {
        "PYTHONPATH": str(ROOT),
        "PYTHONWARNINGS": "error",
        "COLUMNS": "120",
        "XDG_CONFIG_HOME": NO_DIRECTORY,
        "MQ9_AGENT_KEY": AGENT_KEY,
    }
    return {**env, **own, **values}


@dataclass(frozen=True)
class Result:
    """The output and the exit code of a command."""

    code: int
    out: str
    err: str

    @property
    def lines(self) -> list[str]:
        return self.out.splitlines()

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def json_lines(self) -> list[Any]:
        return [json.loads(line) for line in self.lines]


class Cli:
    """`cli("send", "a.box", "hello")` runs the command with the server `url`."""

    def __init__(self, url: str | None) -> None:
        self.env = environment(**({"MQ9_URL": url} if url else {}))

    def __call__(self, *arguments: str, stdin: str | bytes = b"", **env: str) -> Result:
        data = stdin.encode() if isinstance(stdin, str) else stdin
        # Python reads some variables only when it starts, and secrets need a restart
        if env or split_secrets(arguments)[1]:
            done = subprocess.run(
                [*COMMAND, *arguments],
                input=data,
                capture_output=True,
                env={**self.env, **env},
                timeout=TIMEOUT_S,
                check=False,
            )
            code, out, err = done.returncode, done.stdout, done.stderr
        else:
            code, out, err = run(arguments, data, self.env, TIMEOUT_S)
        result = Result(code, out.decode("utf-8", "surrogateescape"), err.decode())
        assert "Traceback" not in result.err, result.err
        return result

    def ok(self, *arguments: str, stdin: str | bytes = b"") -> Result:
        """Run a command that must succeed."""
        done = self(*arguments, stdin=stdin)
        assert done.code == 0, f"{' '.join(arguments)} exited {done.code}: {done.err}{done.out}"
        return done


@pytest.fixture
def cli(shared_server: ServerProcess) -> Cli:
    return Cli(shared_server.url)


@pytest.fixture
def offline() -> Cli:
    """For commands that need no server or must not find one."""
    return Cli(None)


@pytest.fixture
def box(cli: Cli) -> str:
    """A mailbox that only this test uses. It expires."""
    return cli.ok("mailbox", "create", "--ttl", "1h").out.strip()
