"""The disk of a server fills up, fails or is slow: its replies stay true, and the possible commands continue
to work."""

import json
import os
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.chaos.history import History, compare
from tests.chaos.readback import read_back
from tests.chaos.recording_client import RecordingClient
from tests.chaos.result import report
from tests.chaos.scenario import caller
from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.support import powercut
from tests.support.s3 import BUCKET, s3_server
from tests.support.server import COMMAND, ServerProcess
from tests.support.small_disk import mounted_disk

DISK_MB = 256
TRIES = 100
BOX = "box"
GROUP = "readers"


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A directory on a file system of its own, with DISK_MB."""
    with mounted_disk(tmp_path / "disk", f"{DISK_MB}m") as place:
        yield place


@contextmanager
def filled(place: Path) -> Iterator[None]:
    """Another file uses the rest of the disk until the block ends."""
    filler = place / "filler"
    with filler.open("wb", buffering=0) as file:
        chunk = bytes(1 << 16)
        while chunk:
            try:
                file.write(chunk)
            except OSError:
                chunk = chunk[: len(chunk) // 2]
    assert os.statvfs(place).f_bavail == 0
    yield
    filler.unlink()


def send_until_rejected(
    client: RecordingClient, names: Iterator[str]
) -> tuple[list[tuple[str, int]], str]:
    """Send until an error. Returns (name, id) of the accepted messages, and the error code."""
    sent: list[tuple[str, int]] = []
    for name in names:
        reply = client.send(BOX, name)
        if reply["error"]:
            return sent, reply["code"]
        sent.append((name, reply["msg_id"]))
    raise AssertionError("no message was rejected")


def names(prefix: str, kibibytes: int) -> Iterator[str]:
    return (f"{prefix}{number}!{kibibytes}" for number in range(2000))


def retry_send(client: RecordingClient) -> int:
    """Send until the server accepts a message. Returns the number of rejected ones."""
    for tries in range(TRIES):
        if not client.send(BOX, f"after{tries}")["error"]:
            return tries
        client.wait(50)
    raise AssertionError("the server still rejects every SEND")


def use_while_full(client: RecordingClient, sent: list[tuple[str, int]]) -> None:
    """These must work on a full disk: FETCH for an existing and for a new group, ACK, DELETE, QUERY."""
    ids = client.fetch(BOX, GROUP, 10)
    assert ids, "FETCH returns nothing while the disk is full"
    assert not client.ack(BOX, GROUP, ids)["error"]
    new_ids = client.fetch(BOX, "newcomers", 5)
    assert len(new_ids) == 5
    assert not client.ack(BOX, "newcomers", new_ids)["error"]
    for name, msg_id in sent[-3:]:
        assert not client.delete(BOX, name, msg_id)["error"]
    assert client.request(f"MSG.QUERY.{BOX}", {"limit": 5})["messages"]


def restart_and_check(
    server: ServerProcess, history: History, title: str, *figures: object
) -> None:
    """Restart the server and compare its content with the history."""
    server.close_clients()
    server.restart()
    call = caller(server.raw())
    result = compare(
        history.guarantees(), read_back(call, [BOX], [(BOX, GROUP), (BOX, "newcomers")])
    )
    report(title, result, dict(history.rejections), *figures)
    result.check()


@pytest.mark.slow
def test_server_recovers_when_full_disk_gets_free_space(
    small_disk: Path, start_server: MakeServer
) -> None:
    server = start_server(data_dir=str(small_disk / "data"), monitor_port=0)
    check = ("check", "server", "--monitor", f"http://127.0.0.1:{server.ready.monitor_port}")
    assert Cli(None)(*check).code == 0
    history = History()
    client = RecordingClient.of(server, history)
    client.request("MAILBOX.CREATE", {"name": BOX, "retention": "forever"})
    sent = [
        (f"early{number}", client.send(BOX, f"early{number}")["msg_id"]) for number in range(50)
    ]
    assert client.ack(BOX, GROUP, client.fetch(BOX, GROUP, 10))["error"] == ""
    with filled(small_disk):
        more, code = send_until_rejected(client, names("full", 900))
        assert code == "STORAGE_FULL"
        use_while_full(client, sent + more)
        assert client.send(BOX, "late!64")["code"] == "STORAGE_FULL"
        found = Cli(None)(*check)
        assert (found.code, "the disk is full" in found.out) == (2, True)
    tries = retry_send(client)
    restart_and_check(
        server,
        history,
        "disk filled by another file",
        f"{tries} sends rejected after it had space again",
    )


@pytest.mark.slow
def test_deletes_make_space_on_disk_filled_by_mailbox(
    small_disk: Path, start_server: MakeServer
) -> None:
    server = start_server(data_dir=str(small_disk / "data"))
    history = History()
    client = RecordingClient.of(server, history)
    client.request("MAILBOX.CREATE", {"name": BOX, "retention": "forever"})
    sent, code = send_until_rejected(client, names("fill", 900))
    assert code == "STORAGE_FULL"
    assert len(sent) * 900 > DISK_MB * 1024 / 2, "the mailbox can use most of the disk"
    use_while_full(client, sent)
    for name, msg_id in sent[: len(sent) // 2]:
        assert not client.delete(BOX, name, msg_id)["error"]
    tries = retry_send(client)
    figures = (f"{len(sent)} messages of 900 KiB", f"{tries} sends rejected after deleting")
    restart_and_check(server, history, "disk filled by a mailbox", *figures)


@pytest.mark.slow
def test_archive_moves_to_s3_when_the_disk_is_full(
    small_disk: Path, start_server: MakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Although it is not old enough. Clients can still read all messages."""
    with s3_server() as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        archive = {"archive": f"s3://{BUCKET}/full", "archive_after_s": 0, "archive_block": 10}
        server = start_server(data_dir=str(small_disk / "data"), **archive)
        history = History()
        client = RecordingClient.of(server, history)
        client.request("MAILBOX.CREATE", {"name": BOX, "storage": "archive"})
        for number in range(100):
            client.send(BOX, f"early{number}")

        def wait_until_smaller() -> None:
            size = client.request(f"MAILBOX.INFO.{BOX}")["bytes"]
            while client.request(f"MAILBOX.INFO.{BOX}")["bytes"] == size:
                client.wait(50)

        wait_until_smaller()
        with filled(small_disk):
            assert send_until_rejected(client, names("full", 900))[1] == "STORAGE_FULL"
            wait_until_smaller()
        retry_send(client)
        restart_and_check(server, history, "archive on a full disk")


@pytest.mark.slow
def test_killed_server_starts_again_on_full_disk(
    small_disk: Path, start_server: MakeServer
) -> None:
    """It serves clients on the full disk, and recovers when there is free space."""
    server = start_server(data_dir=str(small_disk / "data"))
    history = History()
    client = RecordingClient.of(server, history)
    client.request("MAILBOX.CREATE", {"name": BOX, "retention": "forever"})
    sent = [
        (f"early{number}", client.send(BOX, f"early{number}")["msg_id"]) for number in range(50)
    ]
    with filled(small_disk):
        send_until_rejected(client, names("full", 900))
        server.kill()
        server.close_clients()
        server.start()
        client = RecordingClient.of(server, history)
        use_while_full(client, sent)
    tries = retry_send(client)
    restart_and_check(
        server, history, "killed on a full disk", f"{tries} sends rejected after it had space again"
    )


# --- A disk that fails, or is slow --------------------------------------------------------------------------------------


def stop_injected(server: ServerProcess) -> None:
    """Stop the server that strace runs; strace ends with it."""
    server.close_clients()
    for child in Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split():
        os.kill(int(child), signal.SIGTERM)
    assert server.process.wait() == 0, server.log


@pytest.fixture
def injected(tmp_path: Path) -> Iterator[Any]:
    """injected(*expressions) -> a server with failures that strace injects into its system calls."""
    reason = powercut.unavailable()
    if reason:
        pytest.skip(reason)
    servers: list[ServerProcess] = []

    def start(*expressions: str, **settings: Any) -> ServerProcess:
        options = [word for expression in expressions for word in ("-e", f"inject={expression}")]
        strace = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "signal=none", *options]
        values = {"monitor_port": -1, "embedding": "none", **settings}
        server = ServerProcess(
            tmp_path / f"injected{len(servers)}", command=[*strace, *COMMAND], **values
        )
        servers.append(server)
        return server.start()

    yield start
    for server in servers:
        if server.running:
            stop_injected(server)
        server.check_log()


# A commit writes to the journal. Some also write pages, the meta page, and the number of the transaction to the lock file.
@pytest.mark.parametrize(
    ("call", "first", "commit"),
    [
        ("fdatasync", 30, "inline"),
        pytest.param("pwrite64", 60, "inline", marks=pytest.mark.slow),
        pytest.param("fdatasync", 30, "thread", marks=pytest.mark.slow),
        pytest.param("pwrite64", 61, "inline", marks=pytest.mark.slow),
        pytest.param("pwrite64", 62, "inline", marks=pytest.mark.slow),
        pytest.param("pwrite64", 63, "thread", marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
def test_server_acknowledges_nothing_after_disk_failure(
    injected: Any, call: str, first: int, commit: str
) -> None:
    server = injected(f"{call}:error=EIO:when={first}+", commit=commit, monitor_port=0)
    history = History()
    client = RecordingClient.of(server, history)
    client.request("MAILBOX.CREATE", {"name": BOX, "retention": "forever"})
    sent, code = send_until_rejected(client, names("x", 1))
    assert sent, "some were acknowledged before the disk failed"
    assert code == "STORAGE_FAILED"
    for number in range(1000):  # long enough for some ticks, which read the sizes of the store
        assert client.send(BOX, f"later{number}")["code"] == "STORAGE_FAILED"
    # After a failed write of a meta page, LMDB allows no reads. After any other failure the stored data is
    # readable.
    reply = client.request(f"MSG.QUERY.{BOX}", {"limit": 1000})
    assert reply["messages"] if not reply["error"] else reply["code"] == "STORAGE_FAILED"
    assert "no write is accepted any more" in server.log
    with pytest.raises(urllib.error.HTTPError, match="503") as unhealthy:
        urllib.request.urlopen(f"{server.monitor_url}/healthz")  # noqa: S310  # our own server, over http
    with unhealthy.value as page:
        assert json.load(page)["status"] == "unavailable"
    stop_injected(server)
    assert server.log.count("no write is accepted any more") == 1
    healthy = ServerProcess(server.data_dir.parent / "healthy", data_dir=str(server.data_dir))
    healthy.start()
    try:
        result = compare(history.guarantees(), read_back(caller(healthy.raw()), [BOX], []))
        report(
            f"{call} fails from its {first}th call, commits {commit}",
            result,
            dict(history.rejections),
        )
        result.check()
    finally:
        healthy.close_clients()
        assert healthy.stop() == 0


@pytest.mark.slow
def test_slow_disk_loses_nothing(injected: Any) -> None:
    """Every sync takes 50 ms longer. The writer thread then commits, so that the loop is free."""
    server = injected("fdatasync:delay_enter=50000")
    history = History()
    client = RecordingClient.of(server, history)
    client.request("MAILBOX.CREATE", {"name": BOX, "retention": "forever"})
    for number in range(30):
        assert not client.send(BOX, f"slow{number}")["error"]
    result = compare(history.guarantees(), read_back(caller(server.raw()), [BOX], []))
    report("slow disk", result)
    result.check()
