"""The examples of docs/build/debugging.md, as the project of a user: each Python block is the file that its first line names."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.code_blocks import check_output, examples, run
from tests.support.server import ServerProcess

PAGE = Path(__file__).parents[2] / "docs" / "build" / "debugging.md"


@pytest.mark.slow
def test_documented_tests_pass(tmp_path: Path) -> None:
    files = re.findall(
        r"^```python\n# (\S+)\n(.*?)^```$", PAGE.read_text(), re.DOTALL | re.MULTILINE
    )
    assert len(files) == PAGE.read_text().count("```python")
    for name, text in files:
        (tmp_path / name).write_text(text)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-W",
        "error",
        "-p",
        "no:cacheprovider",
        "-p",
        "anyio.pytest_plugin",
        ".",
    ]
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("MQ9_", "PYTEST_"))
    }
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # those of other packages
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    tests = sum(text.count("def test_") for _, text in files)
    assert f"{tests} passed" in done.stdout


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_documented_commands_show_why_a_task_waits(server: ServerProcess, tmp_path: Path) -> None:
    [example] = [each for each in examples(PAGE) if each.kind == "sh"]
    check_output(example, run(example, server, tmp_path))
