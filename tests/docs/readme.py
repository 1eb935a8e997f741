"""The Python programs of the README, for tests that run them in other surroundings."""

import re
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

from tests.support.server import ROOT, ServerProcess, environment

_PROGRAM = re.compile(r"^```python\n(.*?)^```$.*?^```text\n(.*?)^```$", re.DOTALL | re.MULTILINE)


class Program(NamedTuple):
    source: str
    output: str

    def check(self, server: ServerProcess, python: Sequence[str] = (sys.executable,)) -> None:
        """Run the program once. It must print what the README shows."""
        done = subprocess.run(
            [*python, "-"],
            input=self.source.replace("nats://127.0.0.1:4222", server.url),
            cwd=ROOT,
            env=environment({}) | {"MQ9_URL": server.url},
            capture_output=True,
            text=True,
            check=False,
        )
        assert (done.returncode, done.stdout) == (0, self.output), done.stderr


def programs() -> list[Program]:
    """Each program with its output. The refund runs without its crash, which test_quickstart.py has."""
    found = [
        Program(source, output.replace("crashed\n", ""))
        for source, output in _PROGRAM.findall((ROOT / "README.md").read_text())
    ]
    assert found
    return found


def routing_program() -> Program:
    [program] = [each for each in programs() if "mq9.Capability" in each.source]
    return program
