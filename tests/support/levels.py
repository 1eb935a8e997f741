"""Selects tests for the checks that do not run all of them. CONTRIBUTING.md says when to use which.

pytest --sample                 the fixed set that CI runs
pytest --lane clusters|rest     one of the two lanes that CI runs side by side
pytest --changed-since BASE     the tests that the changes since this commit can affect
pytest --edited-since BASE      the tests that are new or changed since this commit
"""

from collections.abc import Hashable
from functools import cache
from pathlib import Path

import pytest

from tests.support.changes import cases_to_run, changed_files, edited_tests
from tests.support.lanes import CLUSTERS_OF_THE_REST, lane_of
from tests.support.sample import Case, sample


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample", nargs="?", const="", metavar="IGNORED", help="run the fixed set that CI runs"
    )
    parser.addoption(
        "--lane",
        choices=("clusters", "rest"),
        help="run one of the two lanes that CI runs side by side",
    )
    parser.addoption(
        "--changed-since",
        metavar="BASE",
        help="run the tests that the changes since this commit can affect",
    )
    parser.addoption(
        "--edited-since",
        metavar="BASE",
        help="run the tests that are new or changed since this commit",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save the import of unchanged files, or of all agent frameworks. None lets pytest decide."""
    base = config.getoption("edited_since")
    if base is not None and collection_path.match("test_*.py"):
        return collection_path not in _edited(config.rootpath, base) or None
    if config.getoption("lane") != "clusters":
        return None
    return (
        any(collection_path == config.rootpath / folder for folder in CLUSTERS_OF_THE_REST) or None
    )


@pytest.hookimpl(trylast=True)  # after pytest has selected tests by their marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    lane = config.getoption("lane")
    tests = {item: _case(item) for item in items}
    if config.getoption("sample") is not None:
        selected = sample(tests.values())
    elif (base := config.getoption("changed_since")) is not None:
        fast = {case for item, case in tests.items() if _is_fast(item)}
        files = changed_files(config.rootpath, base)
        selected = cases_to_run(config.rootpath, files, fast, set(tests.values()) - fast)
    elif (base := config.getoption("edited_since")) is not None:
        edited = _edited(config.rootpath, base)
        selected = {
            case for item, case in tests.items() if item.originalname in edited.get(item.path, ())
        }
    else:
        selected = set(tests.values())
    kept = {item for item in items if tests[item] in selected and lane in (None, lane_of(item))}
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]


@cache
def _edited(root: Path, base: str) -> dict[Path, set[str]]:
    return {root / file: names for file, names in edited_tests(root, base).items()}


def _is_fast(item: pytest.Item) -> bool:
    return not (item.get_closest_marker("slow") or item.get_closest_marker("heavy"))


def _case(item: pytest.Item) -> Case:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    return Case(
        item.nodeid,
        tuple(map(_identity, parameters.values())),
        parameters.get("driver_process", ""),
    )


def _identity(value: object) -> Hashable:
    """Equal for the cases that share a value. Not every value has a hash, and `1 == True`."""
    return repr(value) if isinstance(value, str | bytes | int | float) else id(value)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A change that affects no test is no failure."""
    has_base = any(map(session.config.getoption, ("changed_since", "edited_since")))
    if has_base and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
