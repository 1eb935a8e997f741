"""Runs an `mq9` command in the background, and reads its output."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

from tests.cli.conftest import COMMAND, Cli


@contextmanager
def running(cli: Cli, *arguments: str) -> Iterator[Any]:
    """The process of a command, with pipes. It is killed at the end of the block."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([*COMMAND, *arguments], env=cli.env, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(lines: IO[str], text: str) -> str:
    """Read lines until they contain `text`, and return all of them."""
    read = ""
    while text not in read:
        line = lines.readline()
        assert line, read
        read += line
    return read
