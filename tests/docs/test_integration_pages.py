"""The programs in the pages about MCP, frameworks, A2A and Celery."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.code_blocks import ROOT, check_output, examples, run, run_page
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]


@pytest.mark.parametrize("page", ["mcp", "a2a"])
def test_frameworks_and_a2a(page: str, server: ServerProcess, tmp_path: Path) -> None:
    run_page(ROOT / "docs" / "connect" / f"{page}.md", server, tmp_path)


def test_celery_worker_returns_the_sum(server: ServerProcess, tmp_path: Path) -> None:
    tasks, caller = examples(ROOT / "docs" / "connect" / "celery.md")
    (tmp_path / "tasks.py").write_text(tasks.text.replace(":4222", f":{server.port}"))
    with subprocess.Popen(
        [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool=solo"], cwd=tmp_path
    ) as worker:
        try:
            check_output(caller, run(caller, server, tmp_path))
        finally:
            worker.kill()
