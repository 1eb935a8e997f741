"""Fixtures for pytest. One line in the `conftest.py` of a project adds them:

pytest_plugins = ["mq9.testing.fixtures"]
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from mq9.testing.server import MemoryServer


@pytest.fixture
def mq9_server(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[MemoryServer]:
    """A new server for this test, in memory. `mq9.connect()` without an address connects to it."""
    from mq9.client.transport.environment import VARIABLES  # noqa: PLC0415  # tests without a server start faster
    from mq9.testing.server import MemoryServer  # noqa: PLC0415

    for name in VARIABLES:  # they are for another server
        monkeypatch.delenv(name, raising=False)
    with MemoryServer() as server:
        monkeypatch.setenv("MQ9_URL", server.url)
        yield server
