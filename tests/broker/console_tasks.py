"""A mailbox whose tasks a test works on by hand, and a tab in which its owner is logged in."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.browser import Browser
from tests.support.console import DOCUMENT as USERS
from tests.support.console import checked_command, log_in, text_has
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

DOCUMENT = USERS + "\nboss may manage, receive $agents.>"  # rita may only send to letters.>
BOX = "letters.in"


@pytest.fixture
def boss(server: ServerProcess) -> RawClient:
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    client = server.raw(**login)
    checked_command(
        client, "MAILBOX.CREATE", {"name": BOX, "dead_letter": "dead", "agent": "Post Office"}
    )
    return client


@pytest.fixture
def tab(chromium: Browser, server: ServerProcess) -> Iterator[Browser]:
    log_in(chromium, server, "boss", "")
    chromium.log.clear()
    yield chromium
    assert not [
        entry
        for entry in chromium.log
        if "Content Security Policy" in entry or "exceptionThrown" in entry
    ], chromium.log


def submit(boss: RawClient, body: Any = b"x", **headers: str) -> str:
    return str(checked_command(boss, f"MSG.SEND.{BOX}", body, mq9_task="new", **headers)["task"])


def take(boss: RawClient, address: str = BOX) -> Any:
    config = {"fence": True, "worker": "host:7", "num_msgs": 1, "max_wait_ms": 9000}
    request = {"group_name": "g", "deliver": "earliest", "encoding": "text", "config": config}
    (message,) = checked_command(boss, f"MSG.FETCH.{address}", request)["messages"]
    return message


def update(boss: RawClient, message: Any, state: str, address: str = BOX, **fields: Any) -> None:
    checked_command(
        boss,
        f"TASK.UPDATE.{address}.{message['task']}",
        {"fence": message["fence"], "state": state, **fields},
    )


def see(tab: Browser, *texts: str) -> None:
    for text in texts:
        tab.wait_for(text_has(text))
