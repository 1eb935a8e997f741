"""Loops with `receive` end with SIGTERM: the programs of docs/reference/loops.md."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import mq9
from sdk.conformance.document_programs import command_for, folder, programs  # noqa: F401  # `folder` is a fixture
from sdk.conformance.sdks import LANGUAGES
from tests.docs.code_blocks import Example
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240, func_only=True)]  # compiles the program

PAGE = "docs/reference/loops.md"
END_S = 15  # less than the 20 s for which a client waits for a loop
MESSAGES = 100


@contextmanager
def running(
    command: list[str], server: ServerProcess, directory: Path
) -> Iterator[subprocess.Popen[str]]:
    env = {**os.environ, "MQ9_URL": server.url}
    with subprocess.Popen(
        command, cwd=directory, env=env, stdout=subprocess.PIPE, text=True
    ) as program:
        try:
            yield program
        finally:
            program.kill()


def next_line(program: subprocess.Popen[str]) -> str:
    """Empty at the end of the output."""
    assert program.stdout is not None
    return program.stdout.readline().strip()


def terminate(program: subprocess.Popen[str], language: str) -> list[str]:
    """Returns the rest of the output."""
    program.terminate()
    assert program.wait(END_S) == (143 if language == "java" else 0)
    return list(iter(lambda: next_line(program), ""))


@pytest.mark.parametrize("language", LANGUAGES)
def test_loop_finishes_its_message(
    language: str,
    folder: Path,  # noqa: F811
    server: ServerProcess,
    tmp_path: Path,
) -> None:
    """K20: first while it waits for a message, and then while it works on one."""
    command = command_for(
        next(each for each in programs(PAGE) if each.kind == language), folder, tmp_path
    )
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("jobs", public=True)
        with running(command, server, folder) as program:
            client.send("jobs", "first")
            assert [next_line(program) for _ in range(2)] == ["begins first", "ends first"]
            assert terminate(program, language) == []
        for number in range(MESSAGES):
            client.send("jobs", str(number))
        with running(command, server, folder) as program:
            lines = [next_line(program), *terminate(program, language)]
        count = len(lines) // 2
        assert lines == [
            f"{word} {number}" for number in range(count) for word in ("begins", "ends")
        ]
        following = client.receive("jobs", timeout_s=60)
        assert following.text == str(count)


JS_START = """
import { connect } from "mq9";
const client = await connect();
const message = await client.receive("jobs");
"""
JS_PROGRAMS = {
    "has no message": (JS_START + "await message.ack();", -signal.SIGTERM),
    "has a listener": (
        'process.once("SIGTERM", () => setTimeout(process.exit, 200, 3));' + JS_START,
        3,
    ),
    "ends if it is alone": (
        JS_START
        + 'process.on("SIGTERM", () => process.listenerCount("SIGTERM") === 1 && process.exit(4));',
        4,
    ),
}


@pytest.mark.parametrize("language", ["js"])
@pytest.mark.parametrize("case", JS_PROGRAMS)
def test_js_leaves_the_signal_to_the_program(
    case: str,
    language: str,
    folder: Path,  # noqa: F811
    server: ServerProcess,
) -> None:
    text, code = JS_PROGRAMS[case]
    command = command_for(Example(language, f'{text}console.log("ready");', 0), folder, folder)
    with mq9.connect_sync(server.url) as client:
        client.send(client.mailbox_create("jobs", public=True), "first")
    with running(command, server, folder) as program:
        assert next_line(program) == "ready"
        program.terminate()
        assert program.wait(END_S) == code


JS_LEAVES = """
import { setTimeout } from "node:timers/promises";
try {
  process.kill(process.pid, "SIGTERM");
  while (process.listenerCount("SIGTERM")) await setTimeout(1);
  await client.close();
} finally {
  await setTimeout(300); // longer than the client takes to see that the loop has ended
  console.log("finally");
}
"""
JS_ABORTS = """
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());
try {
  process.kill(process.pid, "SIGTERM");
  await client.receive("jobs", { signal: stop.signal });
} catch (failure) {
  if (failure.name !== "AbortError") throw failure;
  await client.drain();
} finally {
  console.log("finally");
}
"""


@pytest.mark.parametrize("language", ["js"])
@pytest.mark.parametrize("ending", [JS_LEAVES, JS_ABORTS], ids=["leaves", "aborts"])
def test_js_finishes_its_cleanup_after_it_has_left_its_loop(
    ending: str,
    language: str,
    folder: Path,  # noqa: F811
    server: ServerProcess,
) -> None:
    command = command_for(Example(language, JS_START + ending, 0), folder, folder)
    with mq9.connect_sync(server.url) as client:
        client.send(client.mailbox_create("jobs", public=True), "first")
    with running(command, server, folder) as program:
        assert (next_line(program), program.wait(END_S)) == ("finally", 0)


JAVA_EXIT = """
class Failing {
    public static void main(String[] args) {
        mq9.Mq9.connect().receive("jobs");
        System.out.println("ready");
        System.exit(3);
    }
}
"""


@pytest.mark.parametrize("language", ["java"])
def test_java_exits_with_an_unfinished_message(
    language: str,
    folder: Path,  # noqa: F811
    server: ServerProcess,
    tmp_path: Path,
) -> None:
    """The hook does not wait for the thread that waits for it, and acknowledges nothing."""
    with mq9.connect_sync(server.url) as client:
        client.send(client.mailbox_create("jobs", public=True), "first")
        with running(
            command_for(Example(language, JAVA_EXIT, 0), folder, tmp_path), server, folder
        ) as program:
            assert next_line(program) == "ready"
            assert program.wait(END_S) == 3
        assert client.receive("jobs", timeout_s=60).deliveries == 2
