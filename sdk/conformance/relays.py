"""Runs the relay of an SDK: an ordinary worker that passes tasks on. README.md describes it."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

from sdk.conformance.sdks import PROGRAMS, RUST_DRIVER
from tests.interop.programs import JVM, directory, prepare

DEADLINE_S: Final = 60  # only a relay that hangs reaches it

# The command of each relay, without its argument. `{build}` and `{source}` are those of its driver.
COMMANDS: Final[dict[str, tuple[str, ...]]] = {
    "python": (sys.executable, "-m", "sdk.conformance.python_relay"),
    "js": ("node", "{source}/conformance/relay.js"),
    "go": ("{build}/relay",),
    "java": ("java", *JVM, "-cp", "{build}/lib/*:{build}/classes", "relay.Relay"),
    "rust": ("sh", "-c", f'exec {RUST_DRIVER} relay "$0"'),
    "csharp": ("dotnet", "{source}/target/bin/Driver/release/Driver.dll", "relay"),
}

Event = dict[str, Any]


def relay_command(language: str) -> list[str]:
    """Build the SDK if necessary. Skips the test if its tools are not installed."""
    if language == "python":
        return list(COMMANDS[language])
    prepare(PROGRAMS[language])
    build = directory(PROGRAMS[language])
    return [word.format(build=build, source=build / "source") for word in COMMANDS[language]]


class Relay:
    """A running relay, with the events that it has printed and its log."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.events: list[Event] = []
        self.log = ""
        self._process = process
        self._has_ended = False
        self._changed = asyncio.Event()
        self._reading = asyncio.gather(self._read_events(), self._read_log())

    async def _read_events(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            if line.startswith(b"{"):  # runtimes print other lines too
                self.events.append(json.loads(line))
                self._changed.set()
        self._has_ended = True
        self._changed.set()

    async def _read_log(self) -> None:
        assert self._process.stderr is not None
        async for line in self._process.stderr:
            self.log += line.decode(errors="replace")

    def find(self, event: str, **fields: Any) -> list[Event]:
        """The events so far that have these fields."""
        wanted = {"event": event, **fields}.items()
        return [each for each in self.events if wanted <= each.items()]

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Return when the events so far fulfil the condition."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                assert not self._has_ended, f"{self.name} has ended: {self.log}"
                self._changed.clear()
                await self._changed.wait()

    async def wait_for(self, event: str, count: int = 1, **fields: Any) -> None:
        await self.wait_until(lambda: len(self.find(event, **fields)) >= count)

    def steps(self, job_id: str) -> list[str]:
        """The names of the steps that have begun for this job."""
        return [each["name"] for each in self.find("step", id=job_id)]

    async def stop(self) -> None:
        """Let it drain. Afterwards, `events` is complete."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        async with asyncio.timeout(DEADLINE_S):
            code = await self._process.wait()
            await self._reading
        assert code == 0, f"{self.name} has exited with {code}: {self.log}"

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()
        await asyncio.wait([self._reading])


@asynccontextmanager
async def running_relay(
    language: str, name: str, url: str, **variables: object
) -> AsyncIterator[Relay]:
    """A relay that is ready. `variables` are further ones for its environment."""
    command = await asyncio.to_thread(relay_command, language)
    given = {"MQ9_URL": url, "MQ9_AGENT_KEY": "the key of all relays", **variables}
    inherited = {
        variable: value
        for variable, value in os.environ.items()
        if not variable.startswith(("MQ9_", "NATS_", "OTEL_"))
    }
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command,
        name,
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        env=inherited | {variable: str(value) for variable, value in given.items()},
    )
    relay = Relay(name, process)
    try:
        await relay.wait_for("ready")
        yield relay
        await relay.stop()
    except BaseException as failure:
        failure.add_note(f"the log of {name}: {relay.log[-3000:]}")
        raise
    finally:
        await relay.kill()
