"""Selects the tests of one part of the project: `pytest --part core`. folders.py has the table.

The modules of other parts are not imported, because their packages may be missing. `make compat`
loads this plugin and the table into earlier releases, so both import no other module of the tests.
"""

from pathlib import Path

import pytest

from tests.support.folders import PARTS, part_of, parts_in


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=PARTS, help="run only the tests of this part")


def is_outside_part(config: pytest.Config, path: str) -> bool:
    """Whether a file or folder has no test of the selected part."""
    part = config.getoption("part")
    return part is not None and part not in parts_in(path)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """None lets pytest decide."""
    if not collection_path.is_relative_to(config.rootpath):
        return None
    return is_outside_part(config, collection_path.relative_to(config.rootpath).as_posix()) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    part = config.getoption("part")
    if part is None:
        return
    config.hook.pytest_deselected(items=[item for item in items if part_of(item.nodeid) != part])
    items[:] = [item for item in items if part_of(item.nodeid) == part]


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A part need not have tests in each step of `make check`. But `-k` must find a test."""
    config = session.config
    is_whole_part = config.getoption("part") is not None and not config.getoption("keyword")
    if is_whole_part and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
