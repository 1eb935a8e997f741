"""The C functions neither read nor write outside of their memory: the tests of test_loops.py run with sanitizers."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.tidy.sources import ROOT

COMPILER = shutil.which("gcc") or shutil.which("clang") or ""
# Loads the module from the directory in the first argument, and runs the tests with it.
RUN_TESTS = """
import importlib.util, sys
import pytest
spec = importlib.util.spec_from_file_location("broker_node.base._loops", sys.argv[1])
sys.modules["broker_node.base._loops"] = module = importlib.util.module_from_spec(spec)
spec.loader.exec_module(module)
from broker_node.base import loops
assert loops.read_publications is module.read_publications
tests = [f"tests/base/test_{name}.py" for name in ("loops", "stream_loops", "slot_loops")]
tests.append("tests/mailbox/writing/test_mixed_sends.py")
sys.exit(pytest.main(["-q", "-p", "no:cacheprovider", *tests]))
"""


@pytest.mark.slow
@pytest.mark.skipif(
    not COMPILER or sys.platform != "linux", reason="there is no C compiler with sanitizers"
)
@pytest.mark.parametrize("examples", [100, pytest.param(300, marks=pytest.mark.long)])
def test_sanitizers_find_nothing(tmp_path: Path, examples: int) -> None:
    module = tmp_path / "_loops.so"
    include = f"-I{sysconfig.get_path('include')}"
    options = [
        "-g",
        "-O1",
        "-fsanitize=address,undefined",
        "-fno-sanitize-recover=all",
        "-shared",
        "-fPIC",
        include,
    ]
    subprocess.run(
        [COMPILER, *options, "-o", module, ROOT / "broker_node/base/_loops.c"], check=True
    )
    runtime = subprocess.run(
        [COMPILER, "-print-file-name=libasan.so"], check=True, capture_output=True, text=True
    ).stdout.strip()
    environment = os.environ | {
        "LD_PRELOAD": runtime,
        "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at its end
        # so that each object has its own memory block, with a red zone around it
        "PYTHONMALLOC": "malloc",
        "MQ9_TEST_EXAMPLES": str(examples),
    }
    done = subprocess.run(
        [sys.executable, "-c", RUN_TESTS, module],
        check=False,
        env=environment,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert " passed" in done.stdout
