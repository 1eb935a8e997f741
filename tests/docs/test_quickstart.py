"""Runs every code block of README.md and of the user documentation, in order, against a real broker.

    ```sh        run with bash -e; a ```text block after it contains the expected output (`...` matches any text)
    ```python    run with this Python; the same for its output. With a first line `# NAME.py`, saved for a later ```sh block
    ```js, ts, go, java, rust, csharp  not run here, but by test_documents.py and test_guides.py of sdk/conformance
    ```console   not run: programs of other projects, or commands that start a broker

The only change is the address: the examples use port 4222, but the broker under test has its own port.
"""

from pathlib import Path

import pytest

from tests.conftest import MakeServer
from tests.docs.code_blocks import ROOT, check_output, examples, run, run_page
from tests.support.server import ServerProcess


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_start_pages_work_after_the_readme(server: ServerProcess, tmp_path: Path) -> None:
    run_page(ROOT / "README.md", server, tmp_path)
    for page in ("install", "concepts"):
        run_page(ROOT / "docs" / "start" / f"{page}.md", server, tmp_path)


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
@pytest.mark.parametrize(
    "page",
    [
        "build/scheduling",
        "build/discovery",
        "build/routing",
        "build/repair",
        "build/steps",
        "build/tasks",
        "build/web",
        "build/messages",
        "reference/cli",
        "protocol/v1",
    ],
)
def test_code_blocks_print_the_documented_output(
    page: str, server: ServerProcess, tmp_path: Path
) -> None:
    run_page(ROOT / "docs" / f"{page}.md", server, tmp_path)


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_first_examples_of_the_reference(server: ServerProcess, tmp_path: Path) -> None:
    run_page(ROOT / "docs" / "reference" / "steps.md", server, tmp_path)
    for page in ("python", "tasks"):
        example = examples(ROOT / "docs" / "reference" / f"{page}.md")[0]
        check_output(example, run(example, server, tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("page", ["run/access", "run/secrets", "run/security"])
def test_code_blocks_about_access(page: str, start_server: MakeServer, tmp_path: Path) -> None:
    server = start_server(
        access_file=str(tmp_path / "access.txt"), token="the token of the operator", monitor_port=0
    )
    run_page(ROOT / "docs" / f"{page}.md", server, tmp_path)
