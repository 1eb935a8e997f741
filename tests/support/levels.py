"""Selects tests for the checks that do not run all of them. CONTRIBUTING.md says when to use which.

pytest --sample SEED            the tests that CI always runs, and a sample of the others
pytest --changed-since BASE     the tests that the changes since this commit can affect
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256
from typing import Final, NamedTuple

import pytest

from tests.support.changes import Change, changed_files
from tests.support.folders import enclosing, folder_of

SAMPLE_SHARE: Final = 0.1  # of the tests that CI does not always run
ALWAYS_LANGUAGE: Final = "python"


class Candidate(NamedTuple):
    name: str  # the path of its file, `::`, and its name with the parameters
    language: str  # of the client that a test of the conformance suite uses; otherwise empty

    @property
    def path(self) -> str:
        return self.name.partition("::")[0]


def sample(tests: Iterable[Candidate], seed: str) -> set[Candidate]:
    """Each folder and each language gets its share. The order of the tests has no effect."""
    selected: set[Candidate] = set()
    groups: defaultdict[tuple[str, str], list[Candidate]] = defaultdict(list)
    for test in tests:
        if folder_of(test.path).is_always_in_ci or test.language == ALWAYS_LANGUAGE:
            selected.add(test)
        else:
            groups[enclosing(test.path)[1], test.language].append(test)
    for (folder, language), group in groups.items():
        count = int(SAMPLE_SHARE * len(group) + _fraction(seed, folder))  # so a small folder is in some of the samples
        if language or folder_of(folder).is_in_each_sample:
            count = max(count, 1)
        selected.update(sorted(group, key=lambda test: _fraction(seed, test.name))[:count])
    return selected


def _fraction(seed: str, name: str) -> float:
    """A number from 0 to 1, which is the same on all machines."""
    return int.from_bytes(sha256(f"{seed} {name}".encode()).digest()[:4]) / 2**32


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample", metavar="SEED", help="run what CI always runs, and the sample that this text selects")
    parser.addoption("--changed-since", metavar="BASE", help="run the tests that the changes since this commit can affect")


@pytest.hookimpl(trylast=True)  # after pytest has selected tests by their marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tests = {item: Candidate(item.nodeid, _language(item)) for item in items}
    if (seed := config.getoption("sample")) is not None:
        selected = sample(tests.values(), seed)
    elif (base := config.getoption("changed_since")) is not None:
        change = Change(config.rootpath, changed_files(config.rootpath, base))
        selected = {test for test in tests.values() if change.affects(test.path, test.language)}
    else:
        return
    config.hook.pytest_deselected(items=[item for item in items if tests[item] not in selected])
    items[:] = [item for item in items if tests[item] in selected]


def _language(item: pytest.Item) -> str:
    return item.callspec.params.get("driver_process", "") if hasattr(item, "callspec") else ""


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if (seed := config.getoption("sample")) is not None:
        terminalreporter.write_line(f"To run the same tests again: make sample SEED={seed}")


def pytest_sessionfinish(session: pytest.Session) -> None:
    """A change that affects no test is no failure."""
    if session.config.getoption("changed_since") is not None and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
