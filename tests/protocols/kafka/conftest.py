"""A broker for Kafka clients."""

import gc
from collections.abc import Iterator

import pytest

from tests.support.server import ServerProcess


@pytest.fixture
def collect_garbage() -> Iterator[None]:
    """After the test, free what it has left behind."""
    yield
    gc.collect()


@pytest.fixture(scope="session")
def shared_kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    """One broker for tests that use different mailboxes."""
    server = ServerProcess(tmp_path_factory.mktemp("kafka"), kafka_port=0).start()
    yield server
    assert server.stop() == 0
    server.check_log()
