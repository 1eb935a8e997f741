"""The fixture that compiles the library which makes disk calls fail."""

import shutil
import subprocess
from pathlib import Path

import pytest

SOURCE = Path(__file__).with_name("failing_calls.c")


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The compiled library of failing calls."""
    compiler = shutil.which("cc")
    if compiler is None:
        pytest.skip("no C compiler (cc) to build the failing calls with")
    made = tmp_path_factory.mktemp("shim") / "failing_calls.so"
    subprocess.run(
        [
            compiler,
            "-std=gnu23",
            "-shared",
            "-fPIC",
            "-O1",
            "-Wall",
            "-Werror",
            "-o",
            str(made),
            str(SOURCE),
            "-ldl",
        ],
        check=True,
    )
    return made
