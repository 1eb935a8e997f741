"""Runs the checks of idle.py for every test. tests/conftest.py imports the fixtures and the hook."""

from collections.abc import Generator, Iterator

import pytest

from tests.support.forked import Templates
from tests.support.holdings import PARTS
from tests.support.idle import IDLE
from tests.support.process import Process, running_processes, watched_pids
from tests.support.server import environment


@pytest.fixture(scope="session", autouse=True)
def observed_process() -> None:
    """Servers that a template has started reply to the checks. Their environment is final only after the collection."""
    Process.templates = Templates(environment({}), IDLE.reporting)
    PARTS.enable()  # before a fixture for several tests builds a broker


@pytest.fixture(autouse=True)
def idle_brokers(request: pytest.FixtureRequest) -> Iterator[None]:
    """It begins before the other fixtures of a test, and ends after them."""
    IDLE.enable()
    IDLE.unfinished = [
        name for mark in request.node.iter_markers("unfinished") for name in mark.args
    ]
    earlier_parts = PARTS.checkpoint()
    yield
    IDLE.check_closed()
    if not IDLE.has_servers:
        PARTS.forget_since(earlier_parts)


@pytest.hookimpl(wrapper=True, specname="pytest_runtest_call")
def pytest_runtest_call_until_idle() -> Generator[None, object, object]:
    """A test has passed only if its brokers become idle."""
    try:
        result = yield
        IDLE.check_test(watched_pids(running_processes()))
    except BaseException:
        IDLE.unfinished = [""]  # all: the clean-up of a failed test must not wait for its brokers
        raise
    return result
