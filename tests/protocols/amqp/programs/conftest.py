"""The tests of this folder run on one server, on a cluster, and on RabbitMQ, which shows that they expect the right thing."""

from collections.abc import Iterator

import pytest

from bench.amqp_servers import started
from tests.support import rabbitmq
from tests.support.server import HOST

NEEDS_RABBITMQ = pytest.mark.skipif(not rabbitmq.BINARY.exists(), reason=rabbitmq.MISSING)
SITES = (
    pytest.param(("mq9", 1), id="server", marks=pytest.mark.slow),
    pytest.param(("mq9", 3), id="cluster", marks=pytest.mark.long),
    pytest.param(("rabbitmq", 1), id="rabbitmq", marks=[pytest.mark.long, NEEDS_RABBITMQ]),
)


@pytest.fixture(scope="module", params=SITES)
def urls(request: pytest.FixtureRequest) -> Iterator[list[str]]:
    """Two URLs. In a cluster, they belong to different brokers."""
    with started(*request.param) as servers:
        yield [f"amqp://guest:guest@{HOST}:{servers.ports[index]}/%2F" for index in (0, -1)]
