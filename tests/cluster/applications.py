"""Applications that keep a cluster busy through stock nats-py, and record what goes wrong."""

import asyncio
import json
import time
from typing import Any, Final

import nats
from nats import errors
from nats.aio.client import Client

from tests.meta.cluster import until
from tests.support.real_time import pause_for

DEADLINE_S: Final = 60.0  # only a failing test reaches it
PAUSE_S: Final = 0.1  # between two messages, and before a retry
# What nats-py reports when a broker goes away. It reconnects by itself.
CONNECTION_LOSSES: Final = (
    errors.StaleConnectionError,
    errors.FlushTimeoutError,
    ConnectionError,
    TimeoutError,
    asyncio.IncompleteReadError,
)


def is_connection_loss(failure: Exception) -> bool:
    has_no_greeting = "empty response from server" in str(failure)
    return isinstance(failure, CONNECTION_LOSSES) or has_no_greeting


async def pause() -> None:
    await pause_for(PAUSE_S)


class Application:
    """Sends 0, 1, 2, ... to its mailbox, and retries each number until it is acknowledged."""

    def __init__(self, url: str, mailbox: str, **options: Any) -> None:
        """`options` are those of `nats.connect`."""
        self.url = url
        self.mailbox = mailbox
        self.options = options
        self.sent = 0
        self.retries = 0
        self.longest_request_s = 0.0
        self.errors: list[str] = []  # all that a retry or a reconnect does not cover
        self._client = Client()
        self._is_busy = asyncio.Lock()

    async def deploy(self, **changes: Any) -> None:
        """Replace the connection by one with these changed options, as a deployment does."""
        self.options |= changes
        client = await asyncio.wait_for(self._connect(), DEADLINE_S)
        async with self._is_busy:
            previous, self._client = self._client, client
        if previous.options:
            await previous.close()

    async def _connect(self) -> Client:
        return await nats.connect(
            self.url,
            error_cb=self._on_error,
            max_reconnect_attempts=-1,
            reconnect_time_wait=PAUSE_S,
            **self.options,
        )

    async def _on_error(self, failure: Exception) -> None:
        if not is_connection_loss(failure):
            self.errors.append(repr(failure))

    async def close(self) -> None:
        await self._client.close()

    async def run(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            number = str(self.sent)
            await self.command(f"MSG.SEND.{self.mailbox}", number.encode(), {"mq9-msg-id": number})
            self.sent += 1
            await pause()

    async def wait_for_progress(self) -> None:
        """Wait until a message is acknowledged that is sent after this call."""
        goal = self.sent + 2

        async def has_progressed() -> bool:
            assert not self.errors, f"{self.mailbox}: {self.errors}"
            return self.sent >= goal

        await until(f"more messages in {self.mailbox}", has_progressed, DEADLINE_S)

    async def command(
        self, name: str, body: bytes | dict[str, Any], headers: dict[str, str] | None = None
    ) -> dict[str, Any]:
        """The reply to a command. Retries after a timeout, and after UNAVAILABLE."""
        payload = body if isinstance(body, bytes) else json.dumps(body).encode()
        start_s = time.monotonic()
        async with self._is_busy, asyncio.timeout(DEADLINE_S):
            while (reply := await self._attempt(name, payload, headers)) is None:
                self.retries += 1
                await pause()
        self.longest_request_s = max(self.longest_request_s, time.monotonic() - start_s)
        assert not reply["error"], f"{name}: {reply}"
        return reply

    async def _attempt(
        self, name: str, payload: bytes, headers: dict[str, str] | None
    ) -> dict[str, Any] | None:
        try:
            message = await self._client.request(f"$mq9.AI.{name}", payload, 2, headers=headers)
        except errors.TimeoutError:
            return None
        reply: dict[str, Any] = json.loads(message.data)
        return None if reply.get("code") == "UNAVAILABLE" else reply

    async def read(self, mailbox: str, count: int) -> list[int]:
        """All numbers in a mailbox, as soon as it has `count` messages."""
        numbers: list[int] = []
        request = {"group_name": "check", "encoding": "text", "config": {"max_wait_ms": 200}}

        async def has_all() -> bool:
            messages = (await self.command(f"MSG.FETCH.{mailbox}", request))["messages"]
            if not messages:
                return len(numbers) >= count
            numbers.extend(int(each["payload"]) for each in messages)
            acknowledged = {"group_name": "check", "msg_id": messages[-1]["msg_id"]}
            await self.command(f"MSG.ACK.{mailbox}", acknowledged)
            return False

        await until(f"{count} messages in {mailbox}", has_all, DEADLINE_S)
        return numbers
