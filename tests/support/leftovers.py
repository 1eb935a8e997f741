"""Frees the sockets, loops and tasks of a failed test at once, so that they do not make another test fail.

Python keeps the latest traceback (`sys.last_value`), and the traceback keeps the objects of the failed test
alive. They would be collected during a later test, whose warnings are errors, so that an unrelated test would
fail too. This hides no failure: the test has already failed, and this module does not touch the objects of
tests that pass.

It is also a pytest plugin: `-p tests.support.leftovers`.
"""

import gc
import sys
from collections.abc import Generator

import pytest

_FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Record that a phase of this test failed."""
    report = yield
    if report.failed:
        item.stash[_FAILED] = True
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """After a failed test, delete its traceback, and collect its objects without warnings."""
    result = yield
    if item.stash.get(_FAILED, False):
        for name in ("last_type", "last_value", "last_traceback", "last_exc"):
            if hasattr(sys, name):
                delattr(sys, name)
        hook = sys.unraisablehook
        sys.unraisablehook = lambda _: None
        try:
            gc.collect()
        finally:
            sys.unraisablehook = hook
    return result
