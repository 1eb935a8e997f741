"""Builds the clients and tools of `make slow` in advance, so that no test process waits for a compiler.

A failure is only printed. The tests that need the program build it again, and fail or are skipped with the reason.
"""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from sdk.conformance import sdks
from tests.deploy.rendering import CHECK, HELMS
from tests.interop.programs import NATS_CLI, PROGRAMS, Program, prepare

# The client for C# is last, because scripts/system-packages may still be installing .NET.
ALL = (CHECK, sdks.RUST_PACKAGE, *HELMS, sdks.JAVA_PACKAGE, NATS_CLI, *PROGRAMS, *sdks.PROGRAMS.values())


def build(program: Program) -> str:
    """Returns a line for the log."""
    start_s = time.monotonic()
    try:
        prepare(program)
    except (pytest.skip.Exception, pytest.fail.Exception):
        return f"not built: {program.name}"
    return f"built in {time.monotonic() - start_s:.0f} s: {program.name}"


if __name__ == "__main__":
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        print(*threads.map(build, ALL), sep="\n")
