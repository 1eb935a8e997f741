"""Flipped bits in the data of a stopped server: the server sends no wrong data, `mq9 verify` reports the
corruption, and a supervisor that restarts the server does not cause endless crashes."""

import random
import shutil
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from broker_node.storage.directory import LOCK_FILE
from broker_node.storage.verify import verify_directory
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from tests.chaos.history import Content, History, compare
from tests.chaos.programs import ReaderProcess, Task
from tests.chaos.readback import read_back
from tests.chaos.recording_client import RecordingClient
from tests.chaos.result import report
from tests.chaos.scenario import caller
from tests.conftest import MakeServer
from tests.support.process import StartError
from tests.support.server import ServerProcess

MAILBOXES = ("one", "two")
GROUPS = (("one", "readers"), ("two", "readers"))
MESSAGES = 150
FLIPS = 50
LONG_FLIPS = 2000
ROUNDS = 4
LONG_ROUNDS = 100
PAGE = 4096


@pytest.fixture
def filled(start_server: MakeServer) -> tuple[ServerProcess, History]:
    """A stopped server with messages, and its history."""
    server = start_server(embedding="none")
    history = History()
    client = RecordingClient.of(server, history)
    for mailbox in MAILBOXES:
        client.request("MAILBOX.CREATE", {"name": mailbox})
        for number in range(MESSAGES):
            client.send(mailbox, f"{mailbox}.{number}" + ("!6" if number % 10 == 0 else ""))
        client.ack(mailbox, "readers", client.fetch(mailbox, "readers", 60)[::2])
    server.close_clients()
    assert server.stop() == 0
    return server, history


def flip(pages: Path, rng: random.Random, bits: int) -> None:
    used = (check_file(pages).last_page + 1) * PAGE
    with pages.open("r+b") as file:
        for _ in range(bits):
            offset = rng.randrange(used)
            file.seek(offset)
            [byte] = file.read(1)
            file.seek(offset)
            file.write(bytes([byte ^ 1 << rng.randrange(8)]))


def outcome_of(history: History, content: Content) -> str:
    """`intact`, or `incomplete` when something is missing or rejected. Fails after wrong data."""
    result = compare(history.guarantees(), content)
    assert not result.unexpected, str(result)
    assert not result.duplicated, str(result)
    return "incomplete" if result.lost or result.missed or result.redelivered else "intact"


def flips(server: ServerProcess, history: History, count: int, seed: int) -> Counter[str]:
    """Flip one bit at a time, and read the data with a broker in a separate process."""
    rng = random.Random(seed)
    outcomes: Counter[str] = Counter()
    copy = server.data_dir.parent / "copy"
    with ReaderProcess() as reader:
        for _ in range(count):
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(server.data_dir, copy)
            flip(copy / DATA_FILE, rng, 1)
            is_reported = not verify_directory(copy).ok
            task = Task(str(copy), list(MAILBOXES), list(GROUPS), int(time.time() * 1000))
            reply = reader.read(task)
            if reply.content is not None:
                outcome = outcome_of(history, reply.content)
            else:
                outcome = reply.error.split(" ")[0]
                assert outcome in ("died", "DATA_DAMAGED"), reply.error
            assert is_reported or outcome == "intact", f"not reported: {outcome}"
            outcomes[outcome] += 1
    return outcomes


def rounds(server: ServerProcess, history: History, count: int, seed: int) -> Counter[str]:
    """Flip several bits and start the real server; start it a second time if it crashes."""
    rng = random.Random(seed)
    outcomes: Counter[str] = Counter()
    backup = server.data_dir.parent / "backup"
    shutil.copytree(server.data_dir, backup)
    for _ in range(count):
        shutil.rmtree(server.data_dir)
        shutil.copytree(backup, server.data_dir)
        flip(server.data_dir / DATA_FILE, rng, 5)
        outcome = serve(server, history)
        if outcome == "crashed":
            second = serve(server, history)
            assert second == "rejected", "after a crash, the start verifies the data"
        verify = subprocess.run(
            [sys.executable, "-m", "mq9.cli", "verify", str(server.data_dir)],
            capture_output=True,
            text=True,
            check=False,
        )
        assert verify.returncode in (0, 1), verify.stderr
        assert verify.returncode == 1 or outcome == "intact", (
            f"{outcome}, but verify reports {verify.stdout}"
        )
        outcomes[outcome] += 1
    shutil.rmtree(server.data_dir)
    shutil.copytree(backup, server.data_dir)
    return outcomes


def serve(server: ServerProcess, history: History) -> str:
    """Start the server and read everything: `intact`, `incomplete`, `rejected` or `crashed`."""
    try:
        server.start()
    except StartError as failure:
        return start_outcome(failure)
    try:
        content = read_back(caller(server.raw()), MAILBOXES, GROUPS)
    except OSError, EOFError, AssertionError:
        server.close_clients()
        assert server.process.wait() < 0, server.log
        return "crashed"
    server.close_clients()
    assert server.stop() == 0, server.log
    return outcome_of(history, content)


def start_outcome(failure: StartError) -> str:
    if failure.code == 1:
        assert "damaged data" in failure.log
        return "rejected"
    assert failure.code is not None, failure.log
    assert failure.code < 0, failure.log
    return "crashed"


@pytest.mark.slow
def test_flipped_bits_are_reported_and_not_served(filled: tuple[ServerProcess, History]) -> None:
    outcomes = flips(*filled, FLIPS, seed=1)
    report(f"bit flips, {FLIPS}", dict(outcomes))
    assert outcomes.total() > outcomes["intact"], "the control: some flips damaged stored data"


@pytest.mark.slow
def test_server_on_flipped_bits_sends_no_wrong_data(filled: tuple[ServerProcess, History]) -> None:
    report(
        f"real server on flipped bits, {ROUNDS} rounds of 5", dict(rounds(*filled, ROUNDS, seed=1))
    )


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_many_flipped_bits_are_reported_and_not_served(
    filled: tuple[ServerProcess, History],
) -> None:
    report(f"bit flips, {LONG_FLIPS}", dict(flips(*filled, LONG_FLIPS, seed=2)))
    report(
        f"real server on flipped bits, {LONG_ROUNDS} rounds of 5",
        dict(rounds(*filled, LONG_ROUNDS, seed=2)),
    )


@pytest.mark.slow
def test_data_without_lock_file_is_intact(filled: tuple[ServerProcess, History]) -> None:
    server, history = filled
    (server.data_dir / LOCK_FILE).unlink()
    assert serve(server, history) == "intact"
