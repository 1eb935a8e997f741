"""Owner tokens and task ids are neither in the process list, nor in logs."""

import importlib
import logging
import subprocess
import sys
from pathlib import Path

import pytest

from mq9.cli.common.secrets import hide_arguments, restored_arguments
from mq9.protocol.task_references import hide_task_ids
from tests.cli.conftest import Cli, environment
from tests.support.server import ServerProcess

BOX, NAME, TOKEN = "b" * 26, "abcdefgh" + "n" * 18, "t" * 26


@pytest.mark.parametrize(
    ("argument", "shown"),
    [
        (f"{BOX}~{TOKEN}", f"{BOX}~(hidden)"),
        (f"--mailbox=inbox~{TOKEN}", "--mailbox=inbox~(hidden)"),
        (f"shop/{NAME}.key.seal", "shop/abcdefgh.key.seal"),
        ("~/notes~old.txt", "~/notes~old.txt"),
        ("shop/order-4007", "shop/order-4007"),
    ],
)
def test_hidden_argument_is_restored(argument: str, shown: str) -> None:
    kept, variables = hide_arguments(["watch", argument])
    assert kept == ["watch", shown]
    assert restored_arguments(kept, variables) == ["watch", argument]
    assert restored_arguments(["watch", "other"], variables) == ["watch", "other"]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (f"task {BOX}/{NAME} is paused", f"task {BOX}/abcdefgh is paused"),
        (f"task {NAME} does not exist", "task abcdefgh does not exist"),
        (f"no reply to $mq9.AI.TASK.GET.a.b.{NAME}", "no reply to $mq9.AI.TASK.GET.a.b.abcdefgh"),
        (f"message 1 of {BOX}", f"message 1 of {BOX}"),
    ],
)
def test_log_has_a_reference_for_a_task_id(text: str, shown: str) -> None:
    assert hide_task_ids(text) == shown


@pytest.mark.parametrize("name", ["mq9.client", "mq9.integrations"])
def test_log_of_a_program_has_no_secret(name: str, caplog: pytest.LogCaptureFixture) -> None:
    importlib.import_module("mq9.client.client")
    logging.getLogger(name).warning("task %s of %s", NAME, f"{BOX}~{TOKEN}")
    assert caplog.messages == [f"task abcdefgh of {BOX}~(hidden)"]


def test_reference_in_a_log_finds_the_task(cli: Cli, box: str) -> None:
    task, _ = [cli.ok("task", "submit", box, "hello").out.strip() for _ in range(2)]
    reference = hide_task_ids(task)
    assert reference != task
    (found,) = cli.ok("task", "list", "--id", reference, box, "--json").lines
    assert task.rpartition("/")[2] in found


@pytest.mark.slow
def test_program_that_calls_main_runs_once(shared_server: ServerProcess, box: str) -> None:
    program = "from mq9.cli.__main__ import main; print('begins', flush=True); main()"
    command = [sys.executable, "-c", program, "send", box, "hello"]
    env = environment(MQ9_URL=shared_server.url)
    assert subprocess.check_output(command, env=env, text=True).count("begins") == 1


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_running_command_shows_no_owner_token(shared_server: ServerProcess) -> None:
    env = environment(MQ9_URL=shared_server.url)
    mq9 = [sys.executable, "-m", "mq9.cli"]
    address = subprocess.check_output([*mq9, "mailbox", "create"], env=env, text=True)
    address = address.strip()
    subprocess.check_output([*mq9, "send", address], input=b"hello", env=env)
    watch = [*mq9, "watch", address, "--raw"]
    with subprocess.Popen(watch, env=env, stdout=subprocess.PIPE, text=True) as running:
        try:
            assert running.stdout is not None
            assert running.stdout.readline() == "hello\n"
            shown = Path(f"/proc/{running.pid}/cmdline").read_text()
        finally:
            running.terminate()
    assert address.partition("~")[2] not in shown
