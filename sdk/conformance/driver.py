"""Controls the driver program of an SDK. README.md describes the lines that both exchange."""

import asyncio
import base64
import json
import os
import signal
import subprocess
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import mq9
from tests.support.tenants import SELECTED, key_of

DEADLINE_S = 20  # only a call that hangs reaches it
NAN = {"$number": "nan"}


class DriverError(Exception):
    """An error that a call of the SDK has raised. `kind` is the name of its class."""

    def __init__(
        self,
        kind: str,
        code: str = "",
        text: str = "",
        *,
        retryable: bool = False,
        candidates: list[Any] | None = None,
        retry_after_s: float | None = None,
    ) -> None:
        super().__init__(f"{kind}: {text} ({code})")
        self.kind, self.code, self.text, self.retryable = kind, code, text, retryable
        self.candidates = candidates or []
        self.retry_after_s = retry_after_s


class Record:
    """A record or an object of the SDK. Its fields are attributes. All other attributes are methods, which the driver calls."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self.fields = fields
        self.ref = ""  # the id of the call that has returned it
        self.driver: Driver | None = None

    def __getattr__(self, name: str) -> Any:
        if name in self.fields:
            return self.fields[name]
        if self.driver is None or name.startswith("_"):
            raise AttributeError(name)
        return partial(self.driver.call, self.ref, name)

    def __repr__(self) -> str:
        return f"Record({self.fields})"


def to_json(value: object) -> dict[str, Any]:
    """A value that JSON cannot represent."""
    if isinstance(value, datetime):
        return {"$time": value.timestamp()}
    if isinstance(value, Path):
        return {"$file": str(value)}
    assert isinstance(value, bytes), value
    return {"$bytes": base64.b64encode(value).decode()}


def from_json(value: dict[str, Any]) -> Any:
    """The inverse of `to_json`, and the records of an answer."""
    if "$bytes" in value:
        return base64.b64decode(value["$bytes"])
    return Record(value["$record"]) if "$record" in value else value


class Driver:
    """One running driver. Any number of calls can wait at the same time."""

    def __init__(self, language: str, command: list[str]) -> None:
        self.language = language
        self.deadline_s = DEADLINE_S
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._ids = count(1)
        self._answers: dict[str, asyncio.Future[Any]] = {}
        self._events: defaultdict[tuple[str, str], asyncio.Queue[Any]] = defaultdict(asyncio.Queue)
        self._clients: list[Any] = []
        self._loop: asyncio.AbstractEventLoop | None = None
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def attach(self) -> None:
        """Deliver the answers to the running event loop. Each test has its own."""
        self._loop = asyncio.get_running_loop()
        self._events.clear()
        self._clients.clear()

    async def close_clients(self) -> None:
        """Close the clients of this test."""
        await asyncio.gather(*(client.close() for client in self._clients))

    def close(self) -> None:
        """End the driver. It must exit, because no client may keep a program alive."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        code = self._process.wait(20)
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()
        assert code == 0, f"the driver exited {code}"

    @contextmanager
    def paused(self) -> Iterator[None]:
        """The process stands still, and its connections stay open."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            answer = json.loads(line, object_hook=from_json)
            if self._loop is not None and not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._on_answer, answer)
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._on_end)

    def _on_answer(self, answer: dict[str, Any]) -> None:
        if isinstance(answer.get("ok"), Record):
            answer["ok"].ref, answer["ok"].driver = str(answer["id"]), self
        if "event" in answer:
            self._events[answer["on"], answer["event"]].put_nowait(answer.get("ok"))
            return
        future = self._answers.pop(str(answer["id"]), None)
        if future is None or future.done():
            return
        if "error" in answer:
            future.set_exception(DriverError(**answer["error"]))
        else:
            future.set_result(answer["ok"])

    def _on_end(self) -> None:
        for future in self._answers.values():
            if not future.done():
                future.set_exception(DriverError("DriverEnded"))

    def _send(self, **request: Any) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request, default=to_json) + "\n")
        self._process.stdin.flush()

    async def call(self, on: str, name: str, /, *arguments: Any, **options: Any) -> Any:
        """Call a method of an object in the driver, and return its result. Cancelling this cancels the call in the driver."""
        if name == "event":  # wait for the next event of this object
            async with asyncio.timeout(self.deadline_s):
                return await self._events[on, arguments[0]].get()
        call_id = str(next(self._ids))
        values = [
            {"$capability": str(each)} if isinstance(each, mq9.Capability) else each
            for each in arguments
        ]
        future = self._answers[call_id] = asyncio.get_running_loop().create_future()
        self._send(id=call_id, on=on, call=name, args=values, options=options)
        try:
            async with asyncio.timeout(self.deadline_s):
                return await future
        except asyncio.CancelledError:
            self._send(cancel=call_id)
            raise

    def cancel_running(self) -> None:
        """Cancel the running calls in the driver. Unlike a cancelled task, each one ends only with the answer of the driver."""
        for call_id in self._answers:
            self._send(cancel=call_id)

    async def connect(self, servers: str | list[str] | None, **options: Any) -> Any:
        """A connected client of the SDK. `close_clients` closes it."""
        # MQ9_TOKEN counts only for MQ9_URL
        if SELECTED and options.keys().isdisjoint(
            ("token", "token_file", "token_function", "user", "credentials")
        ):
            options["token"] = key_of(os.environ["MQ9_TENANT"])
        client = await self.call("", "connect", servers, **options)
        self._clients.append(client)
        return client
