"""A pytest plugin: a run with tiny bounds (mq9/common/config/bounds.py) says how to repeat its failures."""

import os
import shlex

import pytest

from mq9.common.config.bounds import KEPT_VARIABLE, SEED_VARIABLE, shrunk


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    stats = terminalreporter.stats
    failures = [*stats.get("failed", ()), *stats.get("error", ())]
    if not (failures and os.environ.get(SEED_VARIABLE)):
        return
    variables = " ".join(
        f"{name}={shlex.quote(os.environ.get(name, ''))}" for name in (SEED_VARIABLE, KEPT_VARIABLE)
    )
    terminalreporter.section("tiny bounds")
    terminalreporter.write_line(" ".join(f"{name}={shrunk[name]}" for name in sorted(shrunk)))
    for test in dict.fromkeys(report.nodeid for report in failures):
        terminalreporter.write_line(f"REPEAT {variables} pytest -m '' {shlex.quote(test)}")
