"""A skip fails CI unless the list allows it."""

import re
from pathlib import Path

import pytest

from tests.checks.pytest_runs import run
from tests.support.server import ROOT
from tests.support.skips import ALLOWED

PLUGIN = ("-p", "tests.support.skips")
LISTED = """
def test_passes(): pass
def test_listed(): pytest.skip("the machine was too slow: a lease has ended")
"""
UNLISTED = """
@pytest.fixture
def tool(): pytest.skip("no tool")
def test_fixture(tool): pass
def test_import(): pytest.importorskip("nothing_like_this")
def test_reason_of_another_file(): pytest.skip("needs unshare")
@pytest.mark.skipif(True, reason="no tool")
def test_mark(): pass
@pytest.mark.xfail(run=False, reason="no tool")
def test_not_run(): pass
@pytest.mark.parametrize("value", [])
def test_without_cases(value): pass
"""


def test_list_names_only_what_exists() -> None:
    assert not [prefix for prefix, _ in ALLOWED if not (ROOT / prefix).exists()]


@pytest.mark.slow
def test_listed_skip_passes_with_its_reason(tmp_path: Path) -> None:
    done = run(tmp_path, LISTED, *PLUGIN, "--strict-skips")
    assert done.returncode == 0, done.stdout
    assert "a lease has ended" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "code"),
    [([], 0), (["--strict-skips"], 1), (["--strict-skips", "--processes=1"], 1)],
)
def test_each_kind_of_unlisted_skip_is_found(tmp_path: Path, options: list[str], code: int) -> None:
    (tmp_path / "test_module.py").write_text(
        "import pytest\npytest.importorskip('nothing_like_this')"
    )
    done = run(tmp_path, LISTED + UNLISTED, *PLUGIN, *options)
    found = re.findall(r"UNLISTED SKIP (?:test_all.py::)?(\w+)", done.stdout)
    assert (done.returncode, set(found)) == (
        code,
        {"test_module", *re.findall(r"test_\w+", UNLISTED)},
    )
