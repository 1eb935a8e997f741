"""No start loses the ACL of its data, and none ignores a changed --access-file."""

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.cluster.membership.protection import check_start, keep_copy, users_for_cluster
from broker_node.cluster.membership.server_data import note_access_file
from mq9.cli.common import exits
from mq9.common.config.settings import Settings, resolve
from mq9.common.files.access_notes import LAST_FILE, PATH_FILE, RESTORED_FILE
from mq9.common.files.backups import PARTIAL_FILE
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker
from tests.cli.conftest import COMMAND, Cli, environment
from tests.conftest import MakeServer
from tests.support.ports import free_ports, prepare_cluster
from tests.support.process import Process

ACL = "anna may send >\n"


def protect(directory: Path, document: str) -> Path:
    """Leave the notes of a server with this ACL, and return its file."""
    path = directory / "users"
    if document:
        path.write_text(document)
    keep_copy(directory, document)
    note_access_file(directory, str(path))
    return path


def command_in(refusal: str, start: str) -> list[str]:
    found = re.search(f"`{start} ([^`]+)`", refusal)
    assert found is not None, refusal
    return shlex.split(found[1])


@pytest.mark.parametrize("has_copy", [True, False], ids=["", "release 0.11"])
def test_start_needs_a_file_with_content(tmp_path: Path, has_copy: bool) -> None:
    path = protect(tmp_path, ACL)
    if not has_copy:
        (tmp_path / LAST_FILE).unlink()
    (tmp_path / "empty").touch()
    for wrong in ("", str(tmp_path / "mistyped"), str(tmp_path / "empty")):
        with pytest.raises(Mq9Error, match="is protected by the ACL in") as refusal:
            check_start(tmp_path, wrong)
    assert (LAST_FILE in refusal.value.text) == has_copy
    check_start(tmp_path, str(path.rename(tmp_path / "moved")))
    for name in command_in(refusal.value.text, "rm"):
        Path(name).unlink()
    check_start(tmp_path, "")


def test_file_that_was_never_written_may_be_missing(tmp_path: Path) -> None:
    check_start(tmp_path, str(protect(tmp_path, "")))
    assert users_for_cluster(tmp_path, Settings(token="secret")) == ""
    with pytest.raises(Mq9Error, match="would accept everybody"):
        users_for_cluster(tmp_path, Settings())


def test_restored_acl_does_not_return_after_another_file(tmp_path: Path) -> None:
    (tmp_path / RESTORED_FILE).write_text(ACL)
    note_access_file(tmp_path, str(tmp_path / RESTORED_FILE))
    assert resolve({"data_dir": str(tmp_path)}, {}).access_file == str(tmp_path / RESTORED_FILE)
    protect(tmp_path, "ben may send >\n")
    assert resolve({"data_dir": str(tmp_path)}, {}).access_file == ""


@pytest.mark.slow
def test_restored_server_does_not_start_without_its_acl(
    start_server: MakeServer, offline: Cli, tmp_path: Path
) -> None:
    server = start_server(access_file=str(tmp_path / "users"), token="secret")
    Cli(server.url).ok("grant", "add", ACL.strip(), "--token", "secret")
    offline.ok("backup", str(server.data_dir), str(tmp_path / "backup"))
    for restored, flags in ((tmp_path / "plain", []), (tmp_path / "merged", ["--merge"])):
        done = offline.ok("restore", str(tmp_path / "backup"), str(restored), *flags)
        assert "--access-file" in done.err
        assert (restored / PATH_FILE).exists()
        assert (restored / LAST_FILE).read_text() == ACL
    refused = offline("server", "--port", "0", "--data-dir", str(restored))
    assert (refused.code, "is protected by the ACL" in refused.err) == (1, True)


@pytest.mark.slow
def test_member_leaves_no_note_in_a_failed_restore(offline: Cli, tmp_path: Path) -> None:
    """The next restore would take it for data. The refusal needs no meta service."""
    draft = tmp_path / "data" / PARTIAL_FILE
    draft.mkdir(parents=True)
    (tmp_path / "users").write_text(ACL)
    member = [
        "--node-id=one",
        "--first-broker=one",
        f"--meta=127.0.0.1:{free_ports(1)[0]}",
        "--port=0",
    ]
    refused = offline(
        "broker", *member, f"--data-dir={draft.parent}", f"--access-file={tmp_path / 'users'}"
    )
    assert (refused.code, "has not finished" in refused.err) == (1, True)
    assert list(draft.parent.iterdir()) == [draft]


@contextmanager
def workers(flags: list[str], log: Path) -> Iterator[str]:
    server = Process([*COMMAND, "server", *flags], log, environment())
    server.spawn()
    try:
        url = re.search(r"ready (nats://\S+)", server.read_line(60))
        assert url is not None, server.log
        yield url[1]
    finally:
        assert server.stop() == 0, server.log


@pytest.mark.slow
def test_workers_keep_the_acl_and_notice_a_changed_file(offline: Cli, tmp_path: Path) -> None:
    data = tmp_path / "data"
    (anna, kept), (ben, removed) = new_api_key("anna"), new_api_key("ben")
    prepare_cluster(data, brokers=1, metas=1, is_shared=True)
    InProcessBroker(data).close()
    path = protect(data, f"{kept}\n{removed}\nanyone may receive $mailboxes\n")
    flags = ["--port=0", "--monitor-port=-1", "--embedding=none", f"--data-dir={data}"]

    def is_admitted(url: str, *credentials: str) -> bool:
        return Cli(url)("mailbox", "ls", *credentials).code != exits.NOT_ALLOWED

    assert "--access-file is not set" in offline("server", *flags).err
    flags.append(f"--access-file={path}")
    with workers(flags, tmp_path / "first.log") as url:
        assert (is_admitted(url), is_admitted(url, "--token", ben)) == (False, True)
    path.write_text(f"{kept}\nanyone may receive $mailboxes\n")
    refused = offline("server", *flags)
    assert refused.code == 1
    offline.ok(*command_in(refused.err, "mq9"))
    with workers(flags, tmp_path / "second.log") as url:
        assert [is_admitted(url, "--token", key) for key in (anna, ben)] == [True, False]


@pytest.mark.slow
def test_workers_refuse_an_acl_from_a_pipe(offline: Cli, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "users")
    flags = ("--data-dir", str(tmp_path / "data"), "--token", "secret", "--access-file", str(pipe))
    refused = offline("server", "--workers", "2", "--port", "0", *flags)
    assert (refused.code, "is a pipe" in refused.err) == (1, True)
