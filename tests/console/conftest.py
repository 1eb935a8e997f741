"""Fixtures for the tests of the console. One browser serves all of them.

Each module sets `pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]`.
"""

from collections.abc import Iterator

import pytest

from tests.support.browser import Browser
from tests.support.console import started_browser


@pytest.fixture(scope="package")
def shared_browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    yield from started_browser(tmp_path_factory)


@pytest.fixture
def chromium(shared_browser: Browser) -> Iterator[Browser]:
    """A new tab, without the cookies and the stored data of other tests."""
    with shared_browser.new_profile() as tab:
        yield tab
