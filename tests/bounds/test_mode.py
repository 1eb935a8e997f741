"""The seed makes bounds tiny in each process, and nothing else does."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from mq9.common.config.bounds import KEPT_VARIABLE, SEED_VARIABLE
from tests.bounds.suites import ALL, SAMPLE
from tests.checks.pytest_runs import run
from tests.support.server import ROOT, environment

pytestmark = pytest.mark.slow

PROGRAM = """
from mq9.common.config.bounds import internal_bound
print(*(internal_bound(f"page{number}", 1000, least=10) for number in range(10)))
"""


def test_seed_reaches_the_process_of_a_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    def values(seed: str, kept: str = "") -> list[int]:
        monkeypatch.setenv(SEED_VARIABLE, seed)
        monkeypatch.setenv(KEPT_VARIABLE, kept)
        printed = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment({}))
        return [int(word) for word in printed.split()]

    tiny = values("1")
    assert values("") == [1000] * 10
    assert 10 <= min(tiny) < max(tiny) <= 50
    assert values("2") != tiny
    assert values("1", kept="page[01]") == [1000, 1000, *tiny[2:]]


def test_failure_prints_its_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SEED_VARIABLE, "42")
    tests = "def test_good(): pass\ndef test_bad(): assert False\n"
    printed = run(tmp_path, tests, "-p", "tests.support.tiny_bounds").stdout
    assert re.findall(rf"REPEAT {SEED_VARIABLE}=42 .*::(\w+)", printed) == ["test_bad"]


def test_names_of_bounds_are_unique() -> None:
    names = Counter(
        name
        for package in ("mq9", "broker_node", "meta_service")
        for path in (ROOT / package).rglob("*.py")
        for name in re.findall(r'internal_bound\(\s*"(.+?)"', path.read_text())
    )
    assert "scan_rows" in names
    assert not [name for name, count in names.items() if count > 1]


def test_suites_name_existing_tests() -> None:
    for suite in (*ALL, *SAMPLE):
        for name in (*suite.tests, *suite.without):
            path, _, function = name.partition("::")
            assert (ROOT / path).exists(), name
            assert not function or f"def {function}(" in (ROOT / path).read_text(), name
