"""Each test on the shared server removes its mailbox at the end, because these mailboxes are large."""

import secrets
from collections.abc import Iterator

import pytest

from tests.support.server import ServerProcess
from tests.v1.mail import make


@pytest.fixture
def box(shared_server: ServerProcess) -> Iterator[str]:
    name = f"push.{secrets.token_hex(4)}"
    make(shared_server, name)
    yield name
    shared_server.raw().call(b"$mq9.AI.MAILBOX.REMOVE." + name.encode())
