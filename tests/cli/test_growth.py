"""A server, with or without workers, becomes a cluster: clients find everything on the other brokers."""

import asyncio
import io
import os
import re
import shutil
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import nats
import pytest

import mq9
from broker_node.cli.clusters.local_cluster import meta_client
from broker_node.cli.servers import directory_kinds
from broker_node.cluster.membership import server_data
from broker_node.cluster.membership.first_broker import set_users
from broker_node.installed import FOLDERS
from broker_node.maintenance import cluster_files
from broker_node.storage.interface import Table
from meta_service.api.client import MetaClient
from mq9.errors import Mq9Error
from tests.cli.conftest import COMMAND, Cli, environment
from tests.cli.sample_data import (
    PASSWORD,
    SETTINGS,
    WAIT_S,
    Original,
    original,
    read,
    running,
    use,
)
from tests.cluster.server_data import rows_in_directory, serve
from tests.meta.cluster import MetaCluster, until
from tests.support.certificates import Authority, SecretVolume
from tests.support.extensions import needs
from tests.support.ports import free_ports, prepare_cluster
from tests.support.process import Process

if "protocols.mqtt" in FOLDERS:
    from tests.protocols.mqtt.raw import RawDevice

__all__ = ["original"]  # a fixture

pytestmark = pytest.mark.timeout(600)

FILE: Final = bytes(range(256)) * 6000
GROWTH_S: Final = 300
USERS: Final = """\
anyone may manage $access
anyone may send, receive, manage, publish, subscribe >
anyone may send, receive, manage $js.>
anyone may publish $KV.>
"""


@contextmanager
def started(log: Path, *arguments: str, **variables: str) -> Iterator[Process]:
    process = Process([*COMMAND, *arguments], log, environment(**SETTINGS, **variables))
    process.spawn()
    try:
        yield process
    finally:
        process.stop(WAIT_S)


def lines_until_ready(process: Process) -> list[str]:
    lines = [process.read_line(WAIT_S)]
    while " ready " not in lines[-1]:
        lines.append(process.read_line(WAIT_S))
    return lines


def url_of(line: str) -> str:
    return f"nats://anna:{PASSWORD}@{line.partition('nats://')[2].split()[0]}"


async def grown(client: MetaClient) -> None:
    """Wait until all slots have three replicas, and changes need two."""

    async def is_grown() -> bool | None:
        view = await client.view()
        return (
            view.config.min_in_sync == 2
            and all(len(slot.isr) == 3 and not slot.adding for slot in view.slots)
        ) or None

    async with client:
        await until("three replicas of each slot", is_grown, GROWTH_S)


async def replaced(client: MetaClient, broker: str) -> None:
    async def others_lead() -> bool | None:
        return all(slot.primary not in {"", broker} for slot in (await client.view()).slots) or None

    async with client:
        await until("other leaders", others_lead, WAIT_S)


@pytest.mark.slow
def test_cluster_up_on_the_directory_of_a_server(original: Original, tmp_path: Path) -> None:
    """The command does not name the access file, and the first broker is gone before clients read."""
    data = shutil.copytree(original.data, tmp_path / "data")
    flags = ("--data-dir", str(data), "--port", "0", "--meta", "1", "--slots", "4", "--no-restart")
    with started(tmp_path / "log", "cluster", "up", *flags) as up:
        first, second, *_ = lines_until_ready(up)
        assert read(url_of(first)) == original.content
        asyncio.run(grown(meta_client(cluster_files.load(data))))
        pid = re.search(r"pid=(\d+)", (data / "broker1" / "mq9.lock").read_text())
        assert pid is not None
        os.kill(int(pid[1]), signal.SIGKILL)
        asyncio.run(replaced(meta_client(cluster_files.load(data)), "broker1"))
        assert read(url_of(second)) == original.content
    assert "the cluster gets 256 slots, not 4" in up.log
    assert f"`mq9 cluster up --data-dir {data}`" in Cli(None)("server", "--data-dir", str(data)).err
    Cli(None).ok("backup", str(data), str(tmp_path / "backup"))


async def store_more(url: str) -> None:
    async with mq9.connect(url, timeout_s=WAIT_S) as client:
        await client.send(await client.mailbox_create("scans"), io.BytesIO(FILE))
        await client.schedule("scans", "0 3 1 1 *", "new year", name="yearly")
    connection = await nats.connect(url)
    await (await connection.jetstream(timeout=30).create_key_value(bucket="colours")).put(
        "sky", b"blue"
    )
    await connection.close()


async def read_more(url: str) -> list[Any]:
    async with mq9.connect(url, timeout_s=WAIT_S) as client:
        [message] = await client.fetch("scans")
        found: list[Any] = [b"".join([chunk async for chunk in message.open()]) == FILE]
        found += [each.name for each in await client.schedule_list("scans")]
    connection = await nats.connect(url)
    found.append(
        (await (await connection.jetstream(timeout=30).key_value("colours")).get("sky")).value
    )
    await connection.close()
    return found


def status_of(port: int, path: str) -> int:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=WAIT_S) as reply:
            return int(reply.status)
    except urllib.error.HTTPError as failure:
        failure.close()
        return failure.code
    except OSError:
        return 0


@pytest.mark.slow
@pytest.mark.anyio
@needs("protocols.mqtt")
async def test_workers_become_the_first_broker(tmp_path: Path) -> None:
    """As in Kubernetes, the other brokers start first. Only the workers know their users."""
    data, (mqtt, monitor) = tmp_path / "data", free_ports(2)
    prepare_cluster(data, brokers=2, metas=1, is_shared=True)
    with started(
        tmp_path / "log",
        "server",
        "--data-dir",
        str(data),
        "--workers",
        "2",
        "--mqtt-port",
        str(mqtt),
    ) as server:
        url = lines_until_ready(server)[-1].split()[3]
        async with meta_client(cluster_files.load(data)) as client:
            await set_users(client, USERS, "")
        await store_more(url)
        with RawDevice(mqtt) as lamp:
            lamp.connect("lamp", is_clean=False, session_expiry_s=3600).subscribe("lamps/#", qos=1)
        with RawDevice(mqtt) as switch:
            switch.connect("switch").publish("lamps/all", b"on")
    async with MetaCluster(tmp_path, size=1, slots=256) as cluster:
        with ExitStack() as stack:

            def broker(name: str, directory: Path, *flags: str) -> Process:
                member = [
                    "--node-id",
                    name,
                    "--first-broker",
                    "one",
                    "--meta",
                    cluster.addresses[0],
                    "--peer-port",
                    "0",
                ]
                return stack.enter_context(
                    started(
                        tmp_path / f"{name}.log",
                        "broker",
                        "--data-dir",
                        str(directory),
                        *member,
                        *flags,
                    )
                )

            async def waits() -> bool | None:
                return status_of(monitor, "/healthz?in-sync=true") == 200 or None

            two = broker(
                "two", tmp_path / "two", "--monitor-port", str(monitor), "--mqtt-port", str(mqtt)
            )
            broker("three", tmp_path / "three")
            await until("the second broker to wait", waits, WAIT_S)
            assert [status_of(monitor, path) for path in ("/varz", "/healthz")] == [200, 503]
            one = broker("one", data)
            url = lines_until_ready(two)[-1].split()[3]
            await grown(cluster.client())
            assert one.stop(WAIT_S) == 0
            assert await read_more(url) == [True, "yearly", b"blue"]
            with RawDevice(mqtt) as lamp:
                assert (
                    lamp.connect("lamp", is_clean=False, session_expiry_s=3600).message().payload
                    == b"on"
                )
            async with cluster.client() as client:
                assert (await client.view()).config.access == USERS
    assert not [*data.glob("broker*/"), *data.glob("meta*/"), *data.glob("merging")]


@pytest.mark.slow
def test_merged_workers_can_run_again(original: Original, tmp_path: Path) -> None:
    """`mq9 cluster up` has merged the workers, and has ended before the conversion."""
    data = shutil.copytree(original.data, tmp_path / "data")
    with running(data, "--workers", "2"):
        pass  # some slots are being moved
    (tmp_path / "access").unlink()  # only the workers know the users
    assert directory_kinds.prepare_for_cluster(data, "", has_brokers=True)
    cluster_files.prepare(data, brokers=3, metas=3, port=0)
    with running(data) as server:
        assert read(server.url) == original.content
        assert use(server.url, original.fence) == original.use


@pytest.mark.slow
@needs("protocols.kafka")
def test_cluster_up_passes_settings_to_its_brokers(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "authority")
    SecretVolume(tmp_path / "tls", certificate := authority.issue("node", hosts=["127.0.0.1"]))
    (tmp_path / "users").write_text("anyone may manage >\n")
    (tmp_path / "mq9.toml").write_text("max_payload = 5000\nworkers = 4\nkafka_port = 0\n")
    options = {
        "data-dir": tmp_path / "data",
        "nodes": 2,
        "meta": 1,
        "slots": 4,
        "config": tmp_path / "mq9.toml",
        "ws-port": 0,
        "tls-cert": certificate.cert,
        "tls-key": certificate.key,
        "access-file": tmp_path / "users",
        "port": 0,
    }
    flags = [f"--{name}={value}" for name, value in options.items()]
    with started(
        tmp_path / "log", "cluster", "up", *flags, MQ9_HOST="127.0.0.2", MQ9_METRICS_PORT="0"
    ) as up:
        *brokers, _ = lines_until_ready(up)
        # these variables are for one server
        assert not re.search(r"127\.0\.0\.2|metrics=", "".join(brokers))
        assert len({*re.findall(r"(?:kafka=|websocket=wss://)(\S+)", "".join(brokers))}) == 4
        cli, tls = Cli(brokers[1].split()[1]), ["--tls-ca", str(certificate.ca), "--timeout", "60"]
        cli.ok("mailbox", "create", "orders", *tls)
        assert "may not send" in cli("send", "orders", "a", *tls).err
        assert "5000" in cli("send", "orders", "a" * 6000, *tls).err


# --- Directories ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_wrong_setting_changes_no_directory(tmp_path: Path) -> None:
    data = serve(tmp_path / "data", b"a")
    for flags, reason in (
        ("--max-payload=0", "--max-payload must be"),
        ("--nodes=0", "needs a broker"),
    ):
        assert reason in Cli(None)("cluster", "up", "--data-dir", str(data), flags).err
    assert not any((data / name).exists() for name in server_data.OF_PROCESSES)


@pytest.mark.slow
def test_way_out_for_a_server_beside_a_cluster(tmp_path: Path) -> None:
    data = serve(tmp_path / "my data", b"a")
    cluster_files.prepare(data, brokers=1, metas=1, port=0)
    serve(data / "broker1")
    assert not directory_kinds.prepare_for_server(data, 1), "a single server runs"
    Cli(None).ok("backup", str(data), str(tmp_path / "backup"))
    Cli(None).ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    assert rows_in_directory(tmp_path / "restored", Table.MESSAGE) == rows_in_directory(
        data, Table.MESSAGE
    )
    with pytest.raises(Mq9Error) as raised:
        directory_kinds.prepare_for_cluster(data, "", has_brokers=True)
    subprocess.run(["sh", "-c", raised.value.text.split("`")[1]], check=True)
    assert list(cluster_files.load(tmp_path / "my data-cluster").brokers) == ["broker1"]
    assert directory_kinds.prepare_for_cluster(data, "", has_brokers=True)


@pytest.mark.slow
def test_cluster_up_leaves_a_backup_intact(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    Cli(None).ok("backup", str(serve(tmp_path / "data", b"a")), str(backup))
    with pytest.raises(Mq9Error, match="is a backup"):
        directory_kinds.prepare_for_cluster(backup, "", has_brokers=True)
    Cli(None).ok("restore", "--merge", str(backup), str(tmp_path / "restored"))
    assert directory_kinds.prepare_for_cluster(tmp_path / "restored", "", has_brokers=True)


def test_server_runs_after_an_interrupted_cluster_up(tmp_path: Path) -> None:
    data = serve(tmp_path / "data", b"a")
    assert directory_kinds.prepare_for_cluster(data, "", has_brokers=True)
    cluster_files.prepare(data, brokers=3, metas=1, port=0)
    (data / "meta1").mkdir()
    assert not directory_kinds.prepare_for_server(data, 1)
    assert not any((data / name).exists() for name in (*server_data.OF_PROCESSES, "meta1"))
    serve(data, b"b")


@pytest.mark.parametrize("moved", [(), ("access.carried",), ("access.carried", "data.mdb")])
def test_next_start_finishes_a_merge(moved: tuple[str, ...], tmp_path: Path) -> None:
    data = tmp_path / "data"
    folder = serve(data / "merging", b"a")
    messages = rows_in_directory(folder, Table.MESSAGE)
    cluster_files.prepare(folder, brokers=1, metas=1, port=0, is_shared=True)
    (folder / "access.carried").write_text("users")
    serve(data / "broker1")
    for name in moved:
        (folder / name).rename(data / name)
    assert server_data.has_processes(data)
    assert directory_kinds.prepare_for_server(data, 1)
    assert (rows_in_directory(data, Table.MESSAGE), server_data.carried_users(data)) == (
        messages,
        "users",
    )
    assert not [path for path in data.iterdir() if path.is_dir()]
