"""Builds the clients and tools of `make slow` in advance, so that no test process waits for a compiler.

A failure is only printed. The tests that need the program build it again, and fail or are skipped with the reason.
"""

import argparse
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from sdk.conformance import sdks
from tests.cluster.consistency.history import PORCUPINE
from tests.deploy.rendering import CHECK, HELMS
from tests.interop.programs import NATS_CLI, PROGRAMS, Program, prepare
from tests.support import folders

# The tools for the chart are first, because in CI the tests with real clusters need them while the others are built.
COMMON = (CHECK, PORCUPINE, *HELMS, *sdks.PROGRAMS.values())
# Builds of Cargo wait for each other, so other programs stand between them.
SAMPLE = (*COMMON, sdks.JAVA_PACKAGE, sdks.RUST_PACKAGE, *PROGRAMS)
ALL = (*SAMPLE, NATS_CLI)
BY_PART = {
    folders.CORE: (PORCUPINE,),
    folders.PROTOCOLS: (*PROGRAMS, NATS_CLI),
    folders.CLIENT: (),
    folders.ADAPTERS: (sdks.PROGRAMS["js"],),  # it has the adapter of the AI SDK
    folders.SDKS: (*sdks.PROGRAMS.values(), sdks.JAVA_PACKAGE, sdks.RUST_PACKAGE),
    folders.DEPLOYMENT: (CHECK, *HELMS),
}


def build(program: Program) -> str:
    """Returns a line for the log."""
    start_s = time.monotonic()
    try:
        prepare(program)
    except pytest.skip.Exception, pytest.fail.Exception:
        return f"not built: {program.name}"
    return f"built in {time.monotonic() - start_s:.0f} s: {program.name}"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--common",
        action="store_true",
        help="build only the clients of mq9, and the tools for the chart",
    )
    parser.add_argument("--sample", action="store_true", help="build only what `make sample` needs")
    parser.add_argument("--part", choices=BY_PART, help="build only what this part needs")
    options = parser.parse_args()
    programs = COMMON if options.common else SAMPLE if options.sample else ALL
    if options.part:
        programs = tuple(each for each in programs if each in BY_PART[options.part])
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        print(*threads.map(build, programs), sep="\n")
