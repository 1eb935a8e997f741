"""A receiver of webhooks and push notifications on the loopback interface."""

import json
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from queue import Queue
from typing import Any, Final, NamedTuple

from aiohttp import web

from tests.support.http_service import pause, serving

DEADLINE_S: Final = 60  # only a failing test reaches it
BODY: Final = "a text of the receiver"


class Received(NamedTuple):
    path: str
    headers: dict[str, str]  # names in lower case
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class Receiver:
    """`statuses` are those of the next responses, and `status` that of all later ones. 0: no response."""

    def __init__(self) -> None:
        self.port = 0
        self.status = 204
        self.statuses: deque[int] = deque()
        self.headers: dict[str, str] = {}  # of each response
        self.received: Queue[Received] = Queue()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/hook"

    def next(self) -> Received:
        """Wait for the next request."""
        return self.received.get(timeout=DEADLINE_S)

    async def handle(self, request: web.Request) -> web.Response:
        status = self.statuses.popleft() if self.statuses else self.status
        headers = {name.lower(): value for name, value in request.headers.items()}
        self.received.put(Received(request.path, headers, await request.read()))
        if not status:
            await pause(request, DEADLINE_S)
        return web.Response(
            status=status or 204,
            reason=BODY,
            text=BODY if status > 204 else None,
            headers=self.headers,
        )


@contextmanager
def receiving() -> Iterator[Receiver]:
    receiver = Receiver()
    with serving(receiver.handle) as receiver.port:
        yield receiver
