"""Clients for tests of JetStream: one in this process, and nats-py with a real server."""

from collections.abc import AsyncIterator

import nats
import pytest
from nats.aio.client import Client

from mq9.testing.broker import InProcessBroker
from tests.protocols.jetstream.clients import JsClient
from tests.support.server import ServerProcess


@pytest.fixture
def js(broker: InProcessBroker) -> JsClient:
    """A client of a new broker in this process."""
    return JsClient(broker)


@pytest.fixture
def server_url(shared_server: ServerProcess) -> str:
    """A real server that tests share. So each test needs names and subjects of its own."""
    return shared_server.url


@pytest.fixture
async def nc(server_url: str) -> AsyncIterator[Client]:
    """A connection of nats-py to that server."""
    client = await nats.connect(server_url, allow_reconnect=False)
    yield client
    await client.close()
