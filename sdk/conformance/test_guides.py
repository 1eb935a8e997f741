"""The TypeScript and Go tabs of the guides, as the project of a reader. tests/docs runs the Python tabs.

A block whose first line names a file belongs to the reader's tests. Each other block is a program, which prints the output
that the page shows below its tabs. One run of the compiler builds all programs of a language.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.docs_site import DOCS, TAB
from sdk.conformance.document_programs import make_node_project, programs, source
from tests.conftest import MakeServer
from tests.docs.code_blocks import BLOCK, Example, check_output

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600, func_only=True)]

GUIDES = ("build/steps.md", "build/tasks.md", "build/messages.md", "build/debugging.md")
SETUP = "start/without-python.md"
FILE_NAME = re.compile(r"// (\S+\.(?:ts|go))\n")


def blocks(kind: str) -> tuple[dict[str, Example], dict[str, str]]:
    """The programs by page and line, and the texts of the files by name."""
    mains, files = {}, {}
    for page in (*GUIDES, SETUP):
        for example in programs(f"docs/{page}", kinds=[kind]):
            if name := FILE_NAME.match(example.text):
                files[name[1]] = example.text
            else:
                mains[f"{Path(page).stem}{example.line}"] = example
    assert mains
    assert files
    return mains, files


def run(project: Path, *command: str | Path, **variables: str) -> str:
    """Run a command in the reader's project, where `mq9` is installed. Returns its output."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = {**os.environ, "PATH": path, "NO_COLOR": "1", **variables}
    done = subprocess.run(
        command, cwd=project, env=env, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


@pytest.fixture
def node_project(tmp_path: Path) -> Path:
    return make_node_project(tmp_path / "project")


@pytest.fixture
def go_project(tmp_path: Path) -> Path:
    """A module that requires the client. It has the client's dependencies, so nothing is downloaded."""
    client, project = source("go"), tmp_path / "project"
    project.mkdir()
    for name in ("go.mod", "go.sum"):
        shutil.copy(client / name, project)
    edits = ("-module=shop", "-require=mq9/sdk/go@v0.0.0", f"-replace=mq9/sdk/go={client}")
    run(project, "go", "mod", "edit", *edits)
    return project


def test_typescript_tabs(node_project: Path, start_server: MakeServer) -> None:
    mains, files = blocks("ts")
    for name, example in mains.items():
        (node_project / f"{name}.ts").write_text(example.text)
    for name, text in files.items():
        (node_project / name).write_text(text)
    run(node_project, "node_modules/.bin/tsc")

    url = start_server(embedding="none").url
    for name, example in mains.items():
        check_output(example, run(node_project, "node", f"dist/{name}.js", MQ9_URL=url))
    tests = node_project.glob("dist/*.test.js")
    report = run(node_project, "node", "--test", "--test-reporter=tap", *tests)
    count = sum(text.count("\ntest(") for text in files.values())
    assert f"# pass {count}\n" in report


def test_go_tabs(go_project: Path, start_server: MakeServer) -> None:
    mains, files = blocks("go")
    for name, example in mains.items():
        (go_project / name).mkdir()
        (go_project / name / "main.go").write_text(example.text)
    for name, text in files.items():
        (go_project / name).write_text(text)
    assert run(go_project, "gofmt", "-l", ".") == ""
    # Debug information would take most of the linker's time.
    run(go_project, "go", "build", "-buildvcs=false", "-ldflags=-s -w", "-o", "bin/", "./...")

    url = start_server(embedding="none").url
    for name, example in mains.items():
        check_output(example, run(go_project, f"bin/{name}", MQ9_URL=url))
    report = run(go_project, "go", "test", "-v", ".")
    assert report.count("--- PASS") == sum(text.count("\nfunc Test") for text in files.values())


@pytest.mark.parametrize("page", GUIDES)
def test_tabs_have_all_languages(page: str) -> None:
    """A block of another kind would not run."""
    kinds = {"Python": "python", "TypeScript": "ts", "Go": "go"}
    text = (DOCS / page).read_text()
    tabs = TAB.findall(text)
    assert tabs
    assert [language for language, _ in tabs] == list(kinds) * text.count("<details open>")
    for language, content in tabs:
        assert {block["kind"] for block in BLOCK.finditer(content)} <= {kinds[language]}
