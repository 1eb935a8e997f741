"""After SIGTERM, each kind of loop, with each way out of it, runs `finally` and exit handlers."""

import re
import signal
import subprocess
import sys

import pytest

import mq9
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow

DEADLINE_S = 60  # Only a failing test reaches it.
# The clean-up takes a while, so that a signal which is sent again would interrupt it.
PROGRAM = """
import asyncio, atexit, signal, sys, threading, time, mq9
from mq9.client.consumers import termination
termination.EXIT_S = {exit_s}
termination.ASYNC_DELAY_S = {delay_s}
url, box = sys.argv[1:]
atexit.register(lambda: (time.sleep(0.15), print("atexit")))

async def handle(message: mq9.Message):
    print(message.text)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

async def loop(client):
    {loop}
        await handle(message)
        {leave}

async def main():
    try:
        async with mq9.connect(url) as client:
            await loop(client)
            {inside}
        {outside}
    finally:
        await asyncio.sleep(0.15)
        print("finally")

asyncio.run(main())
"""
LOOPS = {
    "receive": "while message := await client.receive(box):",
    "consume": "async for message in client.consume(box):",
    "work": "if await client.work(box, handle, concurrency=1):",
}
BLOCK = "for _ in range(6000): await asyncio.sleep(0.1)"
EXITS = {
    "next message": {},
    "break": {"leave": "await message.ack(); break"},
    "exception": {"leave": "raise LookupError"},
    "second signal": {"leave": "signal.raise_signal(signal.SIGTERM)"},
    "more work": {"leave": "break", "outside": BLOCK, "exit_s": 0.2, "delay_s": 0},
    "another loop": {"leave": "break", "inside": "while True: await loop(client)"},
}
# A function cannot leave the loop of its worker.
CASES = [(loop, way) for loop in LOOPS for way in EXITS if loop != "work" or not EXITS[way]]


def without_async(program: str) -> str:
    program = program.replace("asyncio.sleep", "time.sleep").replace("connect(", "connect_sync(")
    return re.sub(r"async |await |asyncio\.run", "", program)


def exit_status(server: ServerProcess, loop: str, *, is_async: bool, **parts: object) -> int:
    """Run the program, which must handle one message and finish its clean-up."""
    usual = {"leave": "", "inside": "", "outside": "", "exit_s": DEADLINE_S, "delay_s": DEADLINE_S}
    program = PROGRAM.format(loop=LOOPS[loop], **usual | parts)
    with mq9.connect_sync(server.url) as client:
        box = client.mailbox_create()
        client.send(box, "first")
        if loop != "work":  # Its thread could take a second one before the signal is handled.
            client.send(box, "second")

    source = program if is_async else without_async(program)
    command = [sys.executable, "-c", source, server.url, box]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)

    assert ended.stdout.split() == ["first", "finally", "atexit"], ended.stderr
    return ended.returncode


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(("loop", "way"), CASES)
def test_cleanup_runs_after_sigterm(
    shared_server: ServerProcess, loop: str, way: str, is_async: bool
) -> None:
    statuses = {"exception": 1}
    if loop == "consume" and not is_async:
        statuses["more work"] = -signal.SIGTERM
    assert exit_status(shared_server, loop, is_async=is_async, **EXITS[way]) == statuses.get(way, 0)


def test_slow_cleanup_after_an_async_loop_is_not_canceled(shared_server: ServerProcess) -> None:
    assert exit_status(shared_server, "consume", is_async=True, leave="break", exit_s=0.1) == 0
