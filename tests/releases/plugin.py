"""The pytest plugin in a mixed tree: it selects the programs, and expects the known failures.

Here, all of `tests` and `sdk` belongs to the previous release, except what mixed_tree.py links.
"""

import os
from collections import Counter
from dataclasses import replace
from fnmatch import fnmatch
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import Final

import pytest

from tests.releases import known_failures
from tests.support.parts import is_outside_part

# These tests lint, package or install the source of their release, and run no program of a user.
_ABOUT_THE_SOURCE: Final = (
    "sdk/conformance/test_dist.py::*",
    "sdk/conformance/test_documents.py::*_formatter",
    "sdk/conformance/test_documents.py::*_linter*",
    "sdk/conformance/test_documents.py::*_package",
    "sdk/conformance/test_documents.py::*_packages",
    "tests/client/test_package.py::test_version_*",
    "tests/docs/test_newest_python.py::*",
    "tests/docs/test_platforms.py::*",
)
_BROKER_FIXTURES: Final = {"make_server", "session_server", "clocked", "mq9_server"}
_LANGUAGE_PARAMETERS: Final = ("driver_process", "language")
_LEFT_OUT: Final = pytest.StashKey[Counter[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--new")
    parser.addoption("--language", action="append", default=[])
    parser.addoption("--known-failures", type=Path, default=known_failures.FILE)


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_LEFT_OUT] = Counter()
    if config.getoption("new") == "client":
        _use_new_sdks()


def _use_new_sdks() -> None:
    """Build the other clients from the checkout. The programs of their READMEs stay old."""
    sdks = import_module("sdk.conformance.sdks")
    new_root = Path(os.environ["COMPAT_CHECKOUT"], "sdk")
    for language, program in sdks.PROGRAMS.items():
        sdks.PROGRAMS[language] = replace(program, root=new_root)
    # The old Spring service is compiled against this JAR, whose name has the version of `mq9`.
    sdks.JAVA_PACKAGE = replace(sdks.JAVA_PACKAGE, root=new_root)


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """With `--language`, skip each test that would build a program in another one."""
    languages = early_config.known_args_namespace.language
    if not languages:
        return
    builder = import_module("tests.interop.programs")
    prepare = builder.prepare

    @wraps(prepare)
    def prepare_if_selected(program):
        if program.folder not in languages:
            pytest.skip(f"{program.name} is not selected")
        return prepare(program)

    builder.prepare = prepare_if_selected


def _uses_broker(item: pytest.Function) -> bool:
    return (
        not _BROKER_FIXTURES.isdisjoint(item.fixturenames)
        or hasattr(item.module, "MemoryServer")
        or item.get_closest_marker("real_cluster") is not None
    )


def _reason_to_leave_out(item: pytest.Function) -> str:
    """Empty for a program that can show a break of the new side."""
    function_id = item.nodeid.partition("[")[0]
    if any(fnmatch(function_id, pattern) for pattern in _ABOUT_THE_SOURCE):
        return "check the source"
    if item.config.getoption("new") == "broker" and not _uses_broker(item):
        return "use no broker"
    return ""


def _has_selected_language(item: pytest.Function) -> bool:
    languages = item.config.getoption("language")
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    used = [parameters[name] for name in _LANGUAGE_PARAMETERS if name in parameters]
    return not languages or all(each in languages for each in used)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]):
    collected = list(items)
    result = yield  # The other plugins add marks, and apply `-k`, `-m` and `--lf`.
    _expect_known_failures(config, [each for each in collected if not _reason_to_leave_out(each)])

    reasons = {item: _reason_to_leave_out(item) for item in items if _has_selected_language(item)}
    kept = {item for item, reason in reasons.items() if not reason}
    config.stash[_LEFT_OUT].update(filter(None, reasons.values()))
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]
    return result


def _expect_known_failures(config: pytest.Config, programs: list[pytest.Function]) -> None:
    """A listed test fails the run if it passes, or if it does not exist.

    A flaky one does not run: neither result would show anything, and it can hang until its timeout.
    """
    for failure in known_failures.read(config.getoption("known_failures")):
        if failure.new_side != config.getoption("new"):
            continue
        listed = [item for item in programs if failure.matches(item.nodeid)]
        if not listed and _is_fully_collected(config, failure.file):
            raise pytest.UsageError(f"known_failures.toml: no such test: {failure.test}")
        for item in listed:
            reason = f"{failure.kind}: {failure.reason} (known_failures.toml)"
            is_flaky = failure.kind == "flaky"
            item.add_marker(pytest.mark.xfail(strict=True, run=not is_flaky, reason=reason))


def _is_fully_collected(config: pytest.Config, file: str) -> bool:
    """With `--lf`, `--part`, or the ids of tests as arguments, pytest collects only some tests."""
    if config.getoption("lf") or is_outside_part(config, file):
        return False
    return any(Path(file).is_relative_to(argument) for argument in config.args)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for reason, count in sorted(terminalreporter.config.stash[_LEFT_OUT].items()):
        terminalreporter.write_line(f"left out: {count} tests that {reason}")
    for report in terminalreporter.stats.get("xfailed", ()):
        if report.wasxfail.startswith("open: "):
            terminalreporter.write_line(f"STILL BROKEN {report.nodeid} - {report.wasxfail}")
