"""mq9 backup and mq9 restore, against running servers, a full disk, corrupt files and an S3 server."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest

import mq9
from broker_node.access.rules.passwords import hash_password
from broker_node.cli.clusters.cluster_status import meta_leader
from broker_node.cluster.membership.server_data import note_access_file, users_of
from broker_node.storage.directory import read_reserve
from meta_service.disk import Disk
from mq9.common.files.access_notes import RESTORED_FILE
from mq9.common.files.backups import MANIFEST
from mq9.testing.broker import InProcessBroker
from tests.cli.conftest import COMMAND, TIMEOUT_S, Cli, environment
from tests.conftest import MakeServer
from tests.support.awkward_s3 import AwkwardStore, awkward_store
from tests.support.s3 import BUCKET, CREDENTIALS, s3_server
from tests.support.server import ServerProcess


def _contents(cli: Cli, box: str) -> list[str]:
    return cli.ok("query", box, "--raw").lines


def test_restored_server_continues_from_the_backup(
    start_server: MakeServer, tmp_path: Path
) -> None:
    """Everything is as it was at the backup: a message that was leased then, or acknowledged later, is delivered again."""
    old = start_server()
    cli = Cli(old.url)
    cli.ok("mailbox", "create", "box")
    cli.ok("send", "box", "--lines", stdin="acknowledged\nleased\nnew\n")
    with old.raw() as consumer:  # its lease lasts until it disconnects
        fetch = {
            "group_name": "g",
            "deliver": "earliest",
            "config": {"num_msgs": 2, "max_wait_ms": 0},
        }
        consumer.call(b"$mq9.AI.MSG.FETCH.box", fetch)
        consumer.call(b"$mq9.AI.MSG.ACK.box", {"group_name": "g", "msg_id": 1})
        done = cli.ok("backup", str(old.data_dir), str(tmp_path / "backup"), "--json").json
        assert (done["files"], done["size"] > 0) == (1, True)
        consumer.call(b"$mq9.AI.MSG.ACK.box", {"group_name": "g", "msg_id": 2})
    cli.ok("send", "box", "after the backup")
    cli.ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    new = Cli(start_server(data_dir=str(tmp_path / "restored")).url)
    assert _contents(new, "box") == ["acknowledged", "leased", "new"]
    assert new.ok("fetch", "box", "--group", "g", "--raw").lines == ["leased", "new"]
    assert int(new.ok("send", "box", "next").out) > 4, "the id of the message that is lost"
    cli.ok("restore", str(tmp_path / "backup"), str(tmp_path / "moved"), "--keep-ids")
    assert (
        Cli(start_server(data_dir=str(tmp_path / "moved")).url).ok("send", "box", "next").out
        == "4\n"
    )


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--merge"]])
def test_backup_of_a_merged_restore_keeps_its_users(
    offline: Cli, start_server: MakeServer, tmp_path: Path, flags: list[str]
) -> None:
    data, backup, restored = tmp_path / "merged", tmp_path / "backup", tmp_path / "restored"
    document = f"user anna password={hash_password('a long password')}\n"
    InProcessBroker(data).close()
    (data / RESTORED_FILE).write_text(document)
    note_access_file(data, str(data / RESTORED_FILE))
    offline.ok("backup", str(data), str(backup))
    offline.ok("restore", str(backup), str(restored), *flags)
    assert users_of(restored, "") == document, "a new cluster gets these users"
    assert (backup / RESTORED_FILE).stat().st_mode & 0o777 == 0o600
    anonymous = Cli(start_server(data_dir=str(restored)).url)
    assert anonymous("mailbox", "create", "box").code == 4


@pytest.mark.slow
@pytest.mark.parametrize("skips_ids", [False, True])
def test_backup_of_an_earlier_release_keeps_its_ids(
    offline: Cli, tmp_path: Path, skips_ids: bool
) -> None:
    with closing(InProcessBroker(tmp_path / "data")) as broker:
        broker.client().command("MAILBOX.CREATE", {"name": "box"})
        broker.client().send("box", b"saved")
    offline.ok("backup", str(tmp_path / "data"), str(tmp_path / "backup"))
    manifest = json.loads((tmp_path / "backup" / MANIFEST).read_text())
    del manifest["moment"]
    (tmp_path / "backup" / MANIFEST).write_text(json.dumps(manifest))
    result = offline.ok(
        "restore", str(tmp_path / "backup"), str(tmp_path / "restored"), *["--skip-ids"] * skips_ids
    )
    with closing(InProcessBroker(tmp_path / "restored")) as broker:
        assert (broker.client().send("box", b"new")["msg_id"] > 2, "--skip-ids" in result.err) == (
            skips_ids,
            not skips_ids,
        )


@pytest.mark.slow
def test_restored_task_has_its_state_of_the_backup(
    start_server: MakeServer, tmp_path: Path
) -> None:
    """The task was cancelled after the backup. The restored server delivers it."""
    old = start_server()
    cli = Cli(old.url)
    cli.ok("mailbox", "create", "agent")
    task = cli.ok("task", "submit", "agent", "work").out.strip()
    cli.ok("backup", str(old.data_dir), str(tmp_path / "backup"))
    cli.ok("task", "cancel", task)
    assert cli.ok("task", "ls", "agent").out == ""
    cli.ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    new = start_server(data_dir=str(tmp_path / "restored"))
    assert task in Cli(new.url).ok("task", "ls", "agent").out
    with mq9.connect_sync(new.url) as worker:
        assert [each.text for each in worker.fetch("agent", group_name="workers")] == ["work"]


@pytest.mark.slow
def test_backup_while_clients_send(start_server: MakeServer, tmp_path: Path) -> None:
    """The copy contains every message whose id the sender received before the backup, and no gap."""
    server = start_server()
    cli = Cli(server.url)
    cli.ok("mailbox", "create", "box")
    command = [*COMMAND, "send", "box", "--lines"]
    env = environment(MQ9_URL=server.url)
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env
    ) as sender:
        assert sender.stdin is not None
        assert sender.stdout is not None
        sender.stdin.write(b"".join(b"%d\n" % number for number in range(1, 20_001)))
        sender.stdin.flush()
        acknowledged = int(sender.stdout.readline())
        cli.ok("backup", str(server.data_dir), str(tmp_path / "backup"))
        sender.communicate()
    cli.ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    restored = Cli(start_server(data_dir=str(tmp_path / "restored")).url)
    payloads = [line["payload"] for line in restored.ok("mailbox", "export", "box").json_lines]
    assert len(payloads) >= acknowledged
    assert payloads == [str(number) for number in range(1, len(payloads) + 1)]


@pytest.mark.parametrize(
    ("states", "leader"),
    [
        ([("follower", 1), ("leader", 1)], "n1"),
        ([("follower", 2), ("candidate", 2)], ""),
        ([("leader", 1), ("leader", 2)], "n1"),
        ([("leader", 1), ("follower", 2)], ""),
    ],
)
def test_backup_copies_the_newest_meta_leader(states: list[tuple[str, int]], leader: str) -> None:
    nodes = [
        {"node": f"n{number}", "role": role, "term": term}
        for number, (role, term) in enumerate(states)
    ]
    assert meta_leader([{"node": "", "role": "unreachable"}, *nodes]) == leader


@pytest.mark.slow
def test_interrupted_backup_is_not_restored(
    server: ServerProcess, offline: Cli, tmp_path: Path
) -> None:
    """The file size limit has the effect of a full disk."""
    command = ["backup", str(server.data_dir), str(tmp_path / "backup")]
    program = "import resource, sys; resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096)); sys.argv[0] = 'mq9'"
    limited = [
        sys.executable,
        "-c",
        f"{program}; from mq9.cli.__main__ import main; main()",
        *command,
    ]
    done = subprocess.run(
        limited, env=environment(), capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert (done.returncode, "cannot be copied" in done.stderr) == (1, True), done.stderr
    result = offline("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    assert (result.code, "no complete backup" in result.err) == (1, True)
    assert "is not empty" in offline(*command).err
    assert server.raw().flush() == []


@pytest.mark.slow
def test_corruption_is_detected(server: ServerProcess, offline: Cli, tmp_path: Path) -> None:
    cli = Cli(server.url)
    cli.ok("mailbox", "create", "box")
    cli.ok("send", "box", "find-this-payload")
    cli.ok("backup", str(server.data_dir), str(tmp_path / "backup"))
    server.stop()
    for path, command in (
        (
            tmp_path / "backup" / "data.mdb",
            ["restore", str(tmp_path / "backup"), str(tmp_path / "restored")],
        ),
        (server.data_dir / "data.mdb", ["backup", str(server.data_dir), str(tmp_path / "second")]),
    ):
        path.write_bytes(path.read_bytes().replace(b"find-this", b"lose-this"))
        assert "DATA_DAMAGED" in offline(*command).err
    assert not (tmp_path / "second" / MANIFEST).exists()


def test_short_file_of_a_stopped_meta_node_is_reported(offline: Cli, tmp_path: Path) -> None:
    Disk(tmp_path / "node", sync=False).close()
    os.truncate(tmp_path / "node" / "data.mdb", 2 * 4096)
    assert (
        "data.mdb is cut short"
        in offline("backup", str(tmp_path / "node"), str(tmp_path / "backup")).err
    )


@pytest.mark.parametrize("name", ["../data.mdb", "/data.mdb"])
def test_backup_cannot_write_outside_the_directory(offline: Cli, tmp_path: Path, name: str) -> None:
    (tmp_path / "backup").mkdir()
    files = f'{{"{name}": {{"size": 0, "sha256": ""}}}}'
    (tmp_path / "backup" / MANIFEST).write_text(
        f'{{"version": 1, "release": "", "created": 0, "files": {files}}}'
    )
    assert (
        "names the file"
        in offline("restore", str(tmp_path / "backup"), str(tmp_path / "restored")).err
    )


@pytest.mark.slow
def test_backup_in_s3(server: ServerProcess, offline: Cli, tmp_path: Path) -> None:
    Cli(server.url).ok("mailbox", "create", "box")
    url = f"s3://{BUCKET}/daily/monday"
    with s3_server() as variables:
        offline.env.update(variables)
        offline.ok("backup", str(server.data_dir), url)
        assert "already contains a backup" in offline("backup", str(server.data_dir), url).err
        offline.ok("restore", url, str(tmp_path / "restored"))
        assert (
            "no complete backup"
            in offline("restore", f"s3://{BUCKET}/daily", str(tmp_path / "other")).err
        )
        done = offline("backup", str(server.data_dir), "s3://no-such-bucket/x")
        assert (done.code, "no-such-bucket" in done.err) == (3, True)
    assert offline.ok("verify", str(tmp_path / "restored")).out.endswith(
        "rows of 1 mailboxes are intact\n"
    )


@pytest.fixture
def awkward(offline: Cli, tmp_path: Path) -> Iterator[AwkwardStore]:
    with awkward_store(tmp_path / "store") as (store, variables):
        offline.env.update(variables)
        yield store


@pytest.mark.parametrize("may_list", [True, False])
@pytest.mark.slow
def test_backup_in_a_store_that_saves_what_it_receives(
    server: ServerProcess, offline: Cli, awkward: AwkwardStore, tmp_path: Path, *, may_list: bool
) -> None:
    """Without the permission to list, a missing object is forbidden, and a backup must not replace another one."""
    awkward.may_list = may_list
    Cli(server.url).ok("mailbox", "create", "box")
    url = f"s3://{BUCKET}/daily"
    offline.ok("backup", str(server.data_dir), url)
    assert set(awkward.objects) == {f"{BUCKET}/daily/{name}" for name in ("data.mdb", MANIFEST)}
    assert "already contains a backup" in offline("backup", str(server.data_dir), url).err
    offline.ok("restore", url, str(tmp_path / "restored"), "--keep-ids")
    assert offline.ok("verify", str(tmp_path / "restored")).out.endswith(
        "rows of 1 mailboxes are intact\n"
    )
    missing = offline("restore", f"{url}/other", str(tmp_path / "missing"))
    assert (
        "no complete backup" if may_list else "does not exist, or the store denies access"
    ) in missing.err
    # Earlier releases uploaded chunks, which this store has saved.
    awkward.objects = {
        name: b"%x\r\n%b\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n" % (len(data), data)
        for name, data in awkward.objects.items()
    }
    offline.ok("restore", url, str(tmp_path / "old"), "--keep-ids")
    assert (tmp_path / "old" / "data.mdb").read_bytes() == (
        tmp_path / "restored" / "data.mdb"
    ).read_bytes()


@pytest.mark.slow
def test_backup_fails_if_the_store_returns_other_content(
    server: ServerProcess, offline: Cli, awkward: AwkwardStore
) -> None:
    awkward.changes_content = True
    done = offline("backup", str(server.data_dir), f"s3://{BUCKET}/daily")
    assert (done.code, "has not saved data.mdb as it was sent" in done.err) == (3, True)
    assert f"{BUCKET}/daily/{MANIFEST}" not in awkward.objects


@pytest.mark.slow
def test_unreachable_s3_is_reported(server: ServerProcess, offline: Cli) -> None:
    offline.env.update(CREDENTIALS)
    done = offline(
        "backup",
        str(server.data_dir),
        f"s3://{BUCKET}/x",
        AWS_ENDPOINT_URL="http://127.0.0.1:1",
        AWS_MAX_ATTEMPTS="1",
    )
    assert (done.code, "http://127.0.0.1:1" in done.err) == (3, True)


@pytest.mark.slow
@pytest.mark.server(monitor_port=0, disk_reserve=12345)
def test_only_a_complete_backup_has_an_age(
    server: ServerProcess, offline: Cli, tmp_path: Path
) -> None:
    def metrics() -> list[str]:
        with urlopen(f"http://{server.host}:{server.ready.monitor_port}/metrics") as page:
            lines = page.read().decode().splitlines()
        return [line.split()[0] for line in lines if line.startswith("mq9_backup")]

    assert (metrics(), read_reserve(server.data_dir)) == ([], 12345)
    late = offline("backup", str(server.data_dir), str(tmp_path / "late"), "--deadline=0.001ms")
    assert (late.code, "passed its deadline" in late.err) == (3, True)
    assert metrics() == ["mq9_backup_pending_seconds"]
    offline.ok("backup", str(server.data_dir), str(tmp_path / "backup"), "--deadline=1h")
    assert metrics() == ["mq9_backup_age_seconds"]
