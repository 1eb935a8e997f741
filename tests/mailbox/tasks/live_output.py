"""A broker and an open task, for tests of live output."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.tasks.commands import fetch, send

LARGE = "x" * 60_000


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    with closing(InProcessBroker(tmp_path, sync=False, embedding="none")) as broker:
        broker.client().command("MAILBOX.CREATE", {"name": "box"})
        yield broker


def begin(worker: InProcessClient) -> dict[str, Any]:
    """Open a task, and return its message for the worker."""
    send(worker)
    return fetch(worker, ack_wait_ms=3_600_000)[0]
