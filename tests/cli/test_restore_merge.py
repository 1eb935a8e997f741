"""`mq9 restore --merge` with real processes: a cluster with every kind of data becomes a server, workers and another cluster."""

import asyncio
import json
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import nats
import pytest

import mq9
from broker_node.access.rules.passwords import hash_password
from broker_node.installed import FOLDERS
from broker_node.maintenance.cluster_files import load
from mq9.common.files.backups import MANIFEST, PARTIAL_FILE, STATUS
from mq9.common.net import s3
from tests.cli.conftest import COMMAND, Cli, environment
from tests.cli.sample_data import (
    BOXES,
    DOCUMENT,
    PASSWORD,
    SETTINGS,
    WAIT_S,
    fill,
    read,
    use,
)
from tests.conftest import MakeServer
from tests.storage import release_data
from tests.storage.stored_directories import cluster_releases, needs_this_machine, unpack
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.s3 import BUCKET, s3_server
from tests.support.server import ServerProcess

if "protocols.mqtt" in FOLDERS:
    from tests.protocols.mqtt.raw import RawDevice

TOKEN: Final = "of-the-operator"
MORE_GRANTS: Final = f"""\
user bert password={hash_password(PASSWORD)}
bert may send, receive, manage >
bert may send, receive, manage $js.>
bert may publish, subscribe >
bert may publish $KV.prices.>
"""
FILE: Final = bytes(range(256)) * 10_000
BROKERS: Final = ("broker1", "broker2", "broker3")
_SETTINGS: Final = {name: value for name, value in SETTINGS.items() if "PORT" not in name} | {
    "MQ9_TOKEN": TOKEN,
    "MQ9_META_DISK_RESERVE": "0",
}

pytestmark = pytest.mark.timeout(600)


class Running(NamedTuple):
    """The addresses of a deployment."""

    anna: str
    bert: str
    operator: str
    mqtt_port: int


@contextmanager
def running(data: Path, *command: str) -> Iterator[Running]:
    """`mq9 server` or `mq9 cluster up`, without --access-file."""
    [mqtt_port] = free_ports(1) if "server" in command else [0]
    flags = [
        "--data-dir",
        str(data),
        "--port",
        "0",
        "--mqtt-port",
        str(mqtt_port),
        *(["--monitor-port", "-1"] if mqtt_port else []),
    ]
    process = Process(
        [*COMMAND, *command, *flags], data.with_suffix(".log"), environment(**_SETTINGS)
    )
    process.spawn()
    try:
        while " ready nats://" not in (line := process.read_line(WAIT_S)):
            pass
        process.drain_output()
        address = line.partition("nats://")[2].split()[0].split(",")[0]
        mqtt_port = mqtt_port or load(data).brokers["broker1"]["mqtt"]
        yield Running(
            f"nats://anna:{PASSWORD}@{address}",
            f"nats://bert:{PASSWORD}@{address}",
            f"nats://{TOKEN}@{address}",
            mqtt_port,
        )
    finally:
        code = process.stop()
    assert (code, "Traceback" in process.log) == (0, False), process.log


def device(port: int, name: str) -> RawDevice:
    return RawDevice(port).connect(
        name, is_clean=False, session_expiry_s=3600, user="bert", password=PASSWORD.encode()
    )


async def _fill_more(at: Running, folder: Path) -> None:
    """The kinds of data that `fill` lacks."""
    (folder / "file").write_bytes(FILE)
    async with mq9.connect(at.operator, timeout_s=WAIT_S) as client:
        await client.access_set(DOCUMENT + MORE_GRANTS, "")
    async with mq9.connect(at.bert, timeout_s=WAIT_S) as client:
        await client.mailbox_create("more")
        await client.send("more", folder / "file")
        await client.schedule("more", "0 0 1 1 *", "new year")
    async with await nats.connect(at.bert) as connection:
        streams = connection.jetstream(timeout=WAIT_S)
        await streams.add_stream(name="ORDERS", subjects=["orders.*"])
        for text in (b"1", b"2", b"3"):
            await streams.publish("orders.new", text)
        [first] = await (await streams.pull_subscribe("orders.*", "reader")).fetch(
            1, timeout=WAIT_S
        )
        await first.ack_sync(WAIT_S)
        await (await streams.create_key_value(bucket="prices")).put("tea", b"3")
    if "protocols.mqtt" not in FOLDERS:
        return
    with device(at.mqtt_port, "sensor") as sensor:
        sensor.subscribe("alarms/#", qos=1)
        sensor.disconnect()
    with device(at.mqtt_port, "sender") as sender:
        sender.publish("alarms/fire", b"while offline", retain=True)


async def _check_more(at: Running, folder: Path) -> None:
    async with mq9.connect(at.bert, timeout_s=WAIT_S) as client:
        [message] = await client.query("more")
        await message.save(folder / "saved")
        assert (folder / "saved").read_bytes() == FILE
        assert len(await client.schedule_list("more")) == 1
    async with await nats.connect(at.bert) as connection:
        streams = connection.jetstream(timeout=WAIT_S)
        assert (await streams.publish("orders.new", b"4")).seq == 4
        reader = await streams.pull_subscribe_bind("reader", "ORDERS")
        assert [(await reader.fetch(1, timeout=WAIT_S))[0].data for _ in range(3)] == [
            b"2",
            b"3",
            b"4",
        ]
        assert (await (await streams.key_value("prices")).get("tea")).value == b"3"
    if "protocols.mqtt" not in FOLDERS:
        return
    with device(at.mqtt_port, "sensor") as sensor, device(at.mqtt_port, "new") as new:
        assert sensor.message().payload == b"while offline"
        new.subscribe("alarms/#")
        assert new.message().payload == b"while offline"


class Original(NamedTuple):
    """The backups of a cluster, and what its clients have found after them."""

    whole: Path  # of `mq9 backup`
    parts: Path  # of `mq9 cluster backup`
    content: dict[str, Any]
    fence: str
    use: dict[str, Any]

    def check(self, at: Running, folder: Path) -> None:
        assert read(at.anna) == self.content
        asyncio.run(_check_more(at, folder))
        # each broker counts its own mailboxes
        assert use(at.anna, self.fence) | {"quota": 0} == self.use | {"quota": 0}


def make_original(folder: Path, *flags: str) -> Original:
    data, cli = folder / "cluster", Cli(None)
    with running(data, "cluster", "up", "--meta", "1", *flags) as at:
        asyncio.run(_fill_more(at, folder))
        fence = asyncio.run(fill(at.anna))
    # the stop has stored what was only in memory
    with running(data, "cluster", "up", "--meta", "1", *flags) as at:
        cli.ok("backup", str(data), str(folder / "whole"))
        names = {name: name for name in load(data).brokers} | {"meta1": "meta"}
        commands = [
            [*COMMAND, "backup", str(data / name), str(folder / "parts" / part)]
            for name, part in names.items()
        ]
        cli.ok("cluster", "backup", *map(shlex.join, commands))
        return Original(
            folder / "whole", folder / "parts", read(at.anna), fence, use(at.anna, fence)
        )


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Original:
    return make_original(tmp_path_factory.mktemp("original"), "--nodes", "3")


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["server", "server --workers 2", "cluster up --nodes 2 --meta 1"]
)
def test_cluster_is_restored_into_another_size(
    original: Original, offline: Cli, tmp_path: Path, command: str
) -> None:
    data = tmp_path / "data"
    offline.ok(
        "restore",
        "--merge",
        "--keep-ids",
        str(original.whole if command == "server" else original.parts),
        str(data),
    )
    offline.ok("verify", str(data))
    with running(data, *command.split()) as at:
        original.check(at, tmp_path)


@pytest.mark.slow
def test_cluster_with_other_slots_becomes_workers(offline: Cli, tmp_path: Path) -> None:
    """Workers find a row only in its slot. Their backup then becomes a single server."""
    original, data = make_original(tmp_path, "--nodes", "1", "--slots", "7"), tmp_path / "data"
    offline.ok("restore", "--merge", "--keep-ids", str(original.whole), str(data))
    offline.ok("verify", str(data))
    with running(data, "server", "--workers", "2") as at:
        offline.ok("backup", str(data), str(tmp_path / "of-workers"))
        original.check(at, tmp_path)
    offline.ok(
        "restore", "--merge", "--keep-ids", str(tmp_path / "of-workers"), str(tmp_path / "single")
    )
    with running(tmp_path / "single", "server") as at:
        assert read(at.anna) == original.content
        assert use(at.anna, original.fence) == original.use


@pytest.mark.slow
def test_parts_in_s3_are_restored_once(original: Original, offline: Cli, tmp_path: Path) -> None:
    """As the init container of the Helm chart does it. Without status.json, the folders are listed."""
    with s3_server() as variables, pytest.MonkeyPatch.context() as patch:
        offline.env.update(variables)
        for name, value in variables.items():
            patch.setenv(name, value)
        store = s3.create_client()
        for path in filter(Path.is_file, original.parts.rglob("*")):
            store.upload_file(str(path), BUCKET, f"mq9/monday/{path.relative_to(original.parts)}")
        url = f"s3://{BUCKET}/mq9/monday"
        listed = offline.ok("restore", "--merge", "--json", url, str(tmp_path / "listed"))
        assert listed.json["files"] == 5  # four data files, and the members of the meta service
        store.put_object(
            Bucket=BUCKET,
            Key=f"mq9/monday/{STATUS}",
            Body=json.dumps({"brokers": BROKERS[:2], "cluster": {}}),
        )
        restore = ("restore", "--merge", "--if-empty", "--json", url, str(tmp_path / "data"))
        assert [offline.ok(*restore).json["files"] for _ in range(2)] == [4, 0]
        assert (
            "is not one backup"
            in offline("restore", "--merge", f"s3://{BUCKET}/mq9", str(tmp_path / "other")).err
        )
        store.close()
    with running(tmp_path / "data", "server") as at:
        assert Cli(at.anna).ok("send", BOXES[0], "new", "--json").json["msg_id"] > 10**15


@pytest.mark.slow
def test_missing_and_corrupt_parts(original: Original, offline: Cli, tmp_path: Path) -> None:
    parts = shutil.copytree(original.parts, tmp_path / "parts")

    def restore(name: str, *flags: str) -> tuple[bool, str]:
        done = offline("restore", "--merge", "--keep-ids", *flags, str(parts), str(tmp_path / name))
        return done.code == 0, done.err

    (parts / "broker1" / MANIFEST).unlink()
    with (parts / "broker2" / "data.mdb").open("ab") as file:
        file.write(b"\0")
    is_restored, warnings = restore("one-replica")
    assert (is_restored, warnings.count("continues without a part")) == (True, 2)
    shutil.move(parts / "meta", tmp_path / "meta")
    assert "lacks the meta service" in restore("no-meta")[1]
    assert restore("no-meta", "--lose-data")[0]
    offline.ok("verify", str(tmp_path / "no-meta"))
    shutil.move(tmp_path / "meta", parts / "meta")
    shutil.copytree(original.whole, parts / "another")
    assert "parts of several backups" in restore("mixed")[1]
    for name in ("another", "broker3"):
        shutil.rmtree(parts / name)
    assert (
        "256 of 256 slots; it lacks an intact part of broker1, broker2, broker3"
        in restore("nothing")[1]
    )
    with running(tmp_path / "one-replica", "server") as at:
        assert read(at.anna) == original.content
    with running(tmp_path / "no-meta", "server") as at:
        assert read(at.anna) == original.content, "the brokers have stored the users too"
        assert len(Cli(at.operator).ok("query", BOXES[0], "--limit", "100", "--json").lines) == len(
            original.content[BOXES[0]][0]
        )


@pytest.mark.slow
def test_nothing_starts_after_an_unfinished_restore(
    start_server: MakeServer, offline: Cli, tmp_path: Path
) -> None:
    server = start_server()
    Cli(server.url).ok("mailbox", "create", "box")
    backup, data = tmp_path / "backups" / "monday", tmp_path / "restored"
    offline.ok("backup", str(server.data_dir), str(backup))
    assert "--merge" in offline("restore", str(backup.parent), str(data)).err
    assert (
        "is not one backup" in offline("restore", "--merge", str(tmp_path / "wrong"), str(data)).err
    )
    (data / PARTIAL_FILE / "slots").write_bytes(b"as after a kill")
    shutil.copy(backup / "data.mdb", data)
    for command in ("server", "server --workers 2", "cluster up"):
        assert (
            "has not finished"
            in offline(*command.split(), "--port", "0", "--data-dir", str(data)).err
        )
    offline.ok("restore", "--merge", "--if-empty", str(backup.parent), str(data))
    assert offline.ok("verify", str(data)).out.endswith("rows of 1 mailboxes are intact\n")
    assert "is not empty" in offline("restore", "--merge", str(backup), str(data)).err
    shutil.copytree(backup, backup.with_name("tuesday"))
    assert (
        "several backups"
        in offline("restore", "--merge", str(backup.parent), str(tmp_path / "other")).err
    )


@pytest.mark.slow
@needs_this_machine
@pytest.mark.parametrize("release", cluster_releases)
def test_cluster_of_an_older_release_becomes_a_server(
    release: str, offline: Cli, tmp_path: Path
) -> None:
    unpack(f"{release}-cluster", tmp_path)
    for name, folder in {"broker": "b0/data", "meta": "meta/n0"}.items():
        offline.ok("backup", str(tmp_path / folder), str(tmp_path / "backup" / name))
    offline.ok("restore", "--merge", "--keep-ids", str(tmp_path / "backup"), str(tmp_path / "data"))
    server = ServerProcess(tmp_path).start()
    try:
        release_data.check(server.raw())
    finally:
        server.close_clients()
        assert server.stop() == 0
    server.check_log()
