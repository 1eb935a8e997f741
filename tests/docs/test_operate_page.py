"""Runs the commands of the guide for operators."""

from pathlib import Path

import pytest

from tests.docs.code_blocks import ROOT, run_page
from tests.support.server import ServerProcess


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_commands_print_the_documented_output(server: ServerProcess, tmp_path: Path) -> None:
    run_page(ROOT / "docs" / "run" / "operate.md", server, tmp_path)
