"""Runs a command in a process that has already imported the command line. This takes a tenth of the time of a new process."""

import gc
import multiprocessing
import os
import sys
import threading
import warnings
from collections.abc import Mapping, Sequence
from multiprocessing.connection import wait
from pathlib import Path
from tempfile import TemporaryDirectory

from mq9.cli.__main__ import main
from mq9.cli.root import MODULES

PROCESSES = multiprocessing.get_context("forkserver")
# Commands import these when they need them. test_client_install.py runs commands in new processes.
LATE_MODULES = (
    "mq9.client.client",
    "mq9.client.data.keys",
    "broker_node.access.rules.policy",
    "mq9.cards.download",
    "mq9.cli.agents.agent_load",
    "mq9.cli.mailboxes.message_import",
    "anyio._backends._asyncio",
    "encodings.idna",
)
PROCESSES.set_forkserver_preload([__name__, *MODULES.values(), *LATE_MODULES])
STREAMS = ("stdin", "stdout", "stderr")
# Each start polls the other commands. If two threads read one exit code, the second one gets 255.
_POLLING = threading.Lock()


def run(
    arguments: Sequence[str], data: bytes, env: Mapping[str, str], timeout_s: float
) -> tuple[int, bytes, bytes]:
    """Run `mq9` with these arguments, input and environment. Returns its exit code, its output and its errors."""
    with TemporaryDirectory() as folder:
        stdin, stdout, stderr = (Path(folder, name) for name in STREAMS)
        stdin.write_bytes(data)
        process = PROCESSES.Process(target=_run, args=(arguments, dict(env), folder))
        with _POLLING:
            process.start()
        has_ended = wait([process.sentinel], timeout_s)
        with _POLLING:
            if not has_ended:
                process.kill()  # otherwise pytest waits for it at its exit
            process.join()
        assert has_ended, f"{arguments} runs for more than {timeout_s} s"
        return process.exitcode, stdout.read_bytes(), stderr.read_bytes()


def _run(arguments: Sequence[str], env: Mapping[str, str], folder: str) -> None:
    gc.freeze()  # otherwise the first collection copies most pages
    for number, name in enumerate(STREAMS):
        os.dup2(os.open(Path(folder, name), os.O_RDWR | os.O_CREAT), number)
    sys.stdin = os.fdopen(0, encoding="utf-8")
    os.environ.clear()
    os.environ.update(env)
    warnings.simplefilter("error")
    sys.argv = ["mq9", *arguments]
    main()
