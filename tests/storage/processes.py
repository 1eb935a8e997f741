"""Starts the programs of programs.py."""

import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Self

ROOT = Path(__file__).resolve().parents[2]


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "tests.storage.programs", *arguments]


def run(*arguments: str, root: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run a program of the source tree `root` and wait until it ends."""
    return subprocess.run(
        command(*arguments),
        cwd=root,
        env={**os.environ, "PYTHONPATH": str(root)},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )


class Checker:
    """Runs the program `check` or `inspect`, and starts it again after a corrupt directory has ended it."""

    def __init__(self, program: str = "check") -> None:
        self._program = program
        self._process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stop()

    def check(self, directory: Path, lines: int = 1) -> list[str]:
        """The lines that the program writes for a directory. If it dies, the last line is `died CODE`."""
        if self._process is None:
            self._process = subprocess.Popen(
                command(self._program),
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                text=True,
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{directory}\n")
        self._process.stdin.flush()
        output: list[str] = []
        while len(output) < lines:
            output.append(self._process.stdout.readline().strip())
            if not output[-1]:
                return [*output[:-1], f"died {self._stop()}"]
        return output

    def _stop(self) -> int:
        if self._process is None:
            return 0
        process, self._process = self._process, None
        with process:
            if process.stdin is not None:
                process.stdin.close()
        return process.returncode
