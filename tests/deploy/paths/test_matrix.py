"""Our six clients and two NATS libraries work on one path during one fault. With `-s`, each test prints their longest gaps.

The control is a client of a healthy broker on the same path. Its gap is the time in which the cluster or the path did not serve.
"""

import asyncio
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from subprocess import PIPE
from typing import Any, Final

import pytest

import mq9
from sdk.conformance.driver import DriverError
from sdk.conformance.sdks import LANGUAGES, driver_command, trusting_driver
from sdk.conformance.stepping import begin_step, model
from tests.chaos.result import report
from tests.cluster.load import pause
from tests.cluster.namespaces import unavailable
from tests.deploy.paths.faulty_path import FAULTS, PATHS, VICTIM, FaultyPath, running_scene
from tests.interop.programs import Program, prepare
from tests.support.server import ROOT

pytestmark = pytest.mark.anyio

HERE: Final = Path(__file__).parent
NATS_GO: Final = Program(
    "sender with nats.go",
    "stock",
    tools=("go",),
    fetch=(("go", "mod", "download"),),
    build=(("go", "build", "-o", "{build}/sender", "."),),
    command=("{build}/sender",),
    root=HERE,
)
IN_CI: Final = ("tls", "balancer_restarted")
CELLS: Final = [
    pytest.param(*cell, marks=pytest.mark.slow if cell == IN_CI else pytest.mark.long)
    for cell in product(PATHS, FAULTS)
    if cell != ("direct", "balancer_restarted")
]
BOX: Final = "orders"
PATIENCE_S: Final = 60
SEND_PAUSE_S: Final = 0.1

Send = Callable[[str], Awaitable[object]]


class Sender:
    """Sends numbered messages, one at a time."""

    def __init__(self, name: str, send: Send) -> None:
        self.name = name
        self.confirmed: list[str] = []
        self._send = send

    async def send_one(self) -> None:
        text = f"{self.name}:{len(self.confirmed)}"
        try:
            await asyncio.wait_for(self._send(text), PATIENCE_S)
        except Exception as failure:
            failure.add_note(f"while sending {text}")
            raise
        self.confirmed.append(text)

    async def run(self, fault: asyncio.Future[None]) -> float:
        """Send until ten messages after the fault has begun. Returns the longest gap between two confirmations."""
        times_s, left = [time.monotonic()], 10
        while left:
            left -= fault.done()
            await self.send_one()
            times_s.append(time.monotonic())
            await pause(SEND_PAUSE_S)
        return max(later - earlier for earlier, later in pairwise(times_s))


async def stock_client(command: list[str], scene: FaultyPath, stack: AsyncExitStack) -> Send:
    environment = os.environ | {"SSL_CERT_FILE": str(scene.authority.cert)}
    process = await asyncio.create_subprocess_exec(
        *command, scene.path, scene.url, BOX, stdin=PIPE, stdout=PIPE, env=environment
    )
    requests, answers = process.stdin, process.stdout
    assert requests is not None
    assert answers is not None
    stack.push_async_callback(process.wait)
    stack.callback(requests.close)

    async def send(text: str) -> None:
        while True:
            requests.write(f"{text}\n".encode())
            if await answers.readuntil() == b"true\n":
                return
            await pause(SEND_PAUSE_S)

    return send


async def own_client(language: str, scene: FaultyPath, stack: AsyncExitStack) -> Any:
    driver = stack.enter_context(
        closing(await trusting_driver(language, scene.authority.cert, scene.cluster.directory))
    )
    driver.deadline_s = 3 * PATIENCE_S  # the call of a step lasts for the whole test
    stack.push_async_callback(driver.close_clients)
    # On a busy machine, the first TLS handshake of a new process can outlast the connect timeout.
    # That keeps its default, because it decides how soon a client recovers from the fault.
    async with asyncio.timeout(driver.deadline_s):
        while True:
            try:
                return await driver.connect(scene.url, timeout_s=PATIENCE_S)
            except DriverError as failure:
                if failure.code != "UNAVAILABLE" or "no greeting" not in failure.text:
                    raise


async def client_of(broker: str, scene: FaultyPath, stack: AsyncExitStack) -> mq9.Client:
    """Connect until the path leads to this broker. The other connections stay open meanwhile, because HAProxy counts them."""
    url = scene.cluster.brokers[broker].url if scene.path == "direct" else scene.url
    authority = str(scene.authority.cert) if scene.path == "tls" else None
    async with asyncio.timeout(PATIENCE_S), AsyncExitStack() as others:
        while True:
            with suppress(mq9.UnavailableError):
                client = await mq9.connect(url, tls_ca=authority, timeout_s=PATIENCE_S)
                link = client.channel.connection.exchange.link
                if link is not None and link.info["server_name"] == broker:
                    return await stack.enter_async_context(client)
                others.push_async_callback(client.close)
            await pause(SEND_PAUSE_S)


async def running_step(language: str, client: Any) -> Callable[[], Awaitable[None]]:
    """Begin a step. The result ends it, and checks that its task has had only this attempt."""
    await client.mailbox_create(language)
    worker, task = await client.work(language), await client.submit(language, "go")
    run = await worker.event("run")
    call, attempt = await begin_step(run, "draft")

    async def finish() -> None:
        text = model()
        assert (await task.status()).attempt == 1, language
        await attempt.finish(text)
        assert await call == text, language
        await run.finish(text)
        assert (await task.result(), (await task.status()).attempt) == (text, 1), language

    return finish


@pytest.fixture(scope="module")
def stock_commands() -> dict[str, list[str]]:
    """Builds all programs, before a cluster needs the processors."""
    for language in LANGUAGES:
        driver_command(language)
    return {
        "nats-py": [sys.executable, str(HERE / "stock" / "sender.py")],
        "nats.go": prepare(NATS_GO),
    }


@pytest.mark.skipif(bool(unavailable()), reason="needs namespaces")
@pytest.mark.real_cluster
@pytest.mark.timeout(300, func_only=True)
@pytest.mark.parametrize(("path", "fault"), CELLS)
async def test_path_during_fault(
    stock_commands: dict[str, list[str]], tmp_path: Path, path: str, fault: str
) -> None:
    """Each message is stored once and in order, a waiting rival gets no running task, and no packet bypasses the path."""
    async with running_scene(path, tmp_path) as scene, AsyncExitStack() as stack:
        async with await client_of(VICTIM, scene, stack) as first:
            await first.mailbox_create(BOX)
        clients = {language: await own_client(language, scene, stack) for language in LANGUAGES}
        senders = [
            Sender(language, partial(client.send, BOX)) for language, client in clients.items()
        ]
        senders += [
            Sender(name, await stock_client(command, scene, stack))
            for name, command in stock_commands.items()
        ]
        await asyncio.gather(*(each.send_one() for each in senders))
        steps = [await running_step(language, client) for language, client in clients.items()]

        scene.spread()
        rival, control = await client_of("b2", scene, stack), await client_of("b1", scene, stack)
        for language in LANGUAGES:
            rival.work(language, lambda _: "the step has run again").start()
        senders.append(Sender("control", partial(control.send, BOX)))
        async with asyncio.TaskGroup() as group:
            begun = group.create_task(scene.begin(fault))
            gaps = {each.name: group.create_task(each.run(begun)) for each in senders}
        report(
            f"longest gaps, {path}, {fault}",
            *(f"{name} {gap.result():.1f} s" for name, gap in gaps.items()),
        )

        for finish in steps:
            await finish()
        reader = await client_of(VICTIM, scene, stack) if fault == "new_address" else control
        count = (await reader.mailbox_info(BOX)).messages
        stored = [(await reader.receive(BOX)).text for _ in range(count)]
        for each in senders:
            assert [text for text in stored if text.startswith(f"{each.name}:")] == each.confirmed
        assert (scene.direct_packets() > 0) == (path == "direct")
        scene.end(fault)


def test_stock_clients_have_the_settings_of_the_manual() -> None:
    table = (ROOT / "docs/connect/load-balancers.md").read_text().partition("| purpose |")[2]
    programs = "".join((HERE / "stock" / name).read_text() for name in ("sender.py", "main.go"))
    settings = re.findall(r"`(\w+=[^`]+|nats\.[^`]+)`", table)
    assert settings
    assert [each for each in settings if each not in programs] == []
