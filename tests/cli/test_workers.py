"""`mq9 server --workers N`: clients see one server, and a dead worker is started again."""

import json
import os
import re
import selectors
import signal
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

import mq9
from broker_node.storage.lmdb_store import LmdbStore
from mq9.cli.common import exits
from mq9.common.config.features import FEATURE_LEVEL
from tests.cli.conftest import COMMAND, Cli, environment
from tests.support.certificates import Authority, SecretVolume
from tests.support.ports import free_ports, prepare_cluster
from tests.support.process import Process, open_pidfd
from tests.support.raw import RawClient

BOXES = [f"box{number}" for number in range(8)]  # on both workers


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def check(server: Process) -> str:
    url = re.search(r"ready (nats://\S+) workers=2", server.read_line(60))
    assert url is not None, server.log
    server.drain_output()
    processes = children(server.pid)
    assert len(processes) == 3, "two workers and a meta node"
    assert not [pid for pid in processes if b"s3cret" in Path(f"/proc/{pid}/cmdline").read_bytes()]
    address = urlsplit(url[1])
    with RawClient(str(address.hostname), int(address.port or 0)) as raw:
        assert raw.info["mq9_level"] == FEATURE_LEVEL
    assert Cli(url[1])("mailbox", "ls").code == exits.NOT_ALLOWED
    cli = Cli(url[1].replace("//", "//s3cret@"))
    for box in BOXES:
        cli.ok("mailbox", "create", box)
        cli.ok("send", box, "before")
    with os.fdopen(open_pidfd(processes[-1])) as worker:
        os.kill(processes[-1], signal.SIGKILL)
        # until its end, its socket accepts connections, and then resets them
        with selectors.DefaultSelector() as ended:
            ended.register(worker, selectors.EVENT_READ)
            assert ended.select(60)
    for box in BOXES:
        cli.ok("send", box, "after", "--timeout", "30")
        assert cli.ok("query", box, "--json").out.count('"payload"') == 2
    return url[1].replace("//", "//s3cret@")


@pytest.mark.slow
def test_workers_share_a_port_and_restart(tmp_path: Path) -> None:
    flags = [
        "--workers",
        "2",
        "--port",
        "0",
        "--monitor-port",
        "-1",
        "--embedding",
        "none",
        "--data-dir",
        str(tmp_path / "data"),
    ]
    prepare_cluster(tmp_path / "data", brokers=2, metas=1, is_shared=True)
    server = Process(
        [*COMMAND, "server", *flags], tmp_path / "server.log", environment(MQ9_TOKEN="s3cret")
    )
    server.spawn()
    try:
        with mq9.connect_sync(check(server)) as client:
            client.send(BOXES[0], "connected")
            server.stop()
    finally:
        code = server.stop()
    assert code == 0, server.log
    logs = server.log + "".join(path.read_text() for path in (tmp_path / "data").rglob("*.log"))
    assert "no other broker accepts them" in logs


@pytest.mark.slow
# nats-py passes it to aiohttp
@pytest.mark.filterwarnings("ignore:parameter 'timeout':DeprecationWarning")
def test_workers_with_certificates_for_clients(tmp_path: Path) -> None:
    """NATS and WebSocket clients need a certificate on each connection, whichever worker gets it."""
    authority = Authority(tmp_path / "authority")
    [ws_port] = free_ports(1)
    files = SecretVolume(tmp_path / "tls", authority.issue("server"))
    flags = [
        text
        for name, path in files.settings().items()
        for text in (f"--{name.replace('_', '-')}", path)
    ]
    flags += [
        "--tls-verify",
        "--workers",
        "2",
        "--port",
        "0",
        "--ws-port",
        str(ws_port),
        "--monitor-port",
        "-1",
    ]
    flags += [
        "--embedding",
        "none",
        "--lame-duck-grace-s",
        "0",
        "--data-dir",
        str(tmp_path / "data"),
    ]
    prepare_cluster(tmp_path / "data", brokers=2, metas=1, is_shared=True)
    server = Process([*COMMAND, "server", *flags], tmp_path / "server.log", environment())
    server.spawn()
    try:
        url = re.search(r"ready (nats://\S+) workers=2", server.read_line(60))
        assert url is not None, server.log
        server.drain_output()
        pair = authority.issue("client")
        for address in (url[1], f"wss://127.0.0.1:{ws_port}"):
            for box in BOXES[:4]:  # each with a connection of its own
                with mq9.connect_sync(
                    address, tls_ca=str(pair.ca), tls_cert=str(pair.cert), tls_key=str(pair.key)
                ) as client:
                    client.mailbox_create(box, exist_ok=True)
                    client.send(box, "hello")
        assert Cli(url[1])("send", BOXES[0], "no certificate").code == exits.NOT_REACHABLE
    finally:
        code = server.stop()
    assert code == 0, server.log


def _releases(data: Path) -> list[str]:
    status = Cli(None).ok("cluster", "status", "--json", "--data-dir", str(data)).json
    return [each["release"] for each in (*status["meta"], *status["brokers"])]


def _status(host: str, port: int, path: str) -> int:
    with closing(HTTPConnection(host, port, timeout=60)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


@pytest.mark.slow
@pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux supports all addresses of 127.0.0.0/8"
)
def test_monitoring_of_workers_is_at_the_monitor_host(tmp_path: Path) -> None:
    """The directory has a worker, and the command has no --workers, as after `helm rollback`. Access tokens work too."""
    host, (monitor, metrics) = "127.0.0.2", free_ports(2)
    key = ECAlgorithm.to_jwk(ec.generate_private_key(ec.SECP256R1()).public_key(), as_dict=True)
    (tmp_path / "keys").write_text(json.dumps({"keys": [key]}))
    flags = [
        "--port",
        "0",
        "--monitor-host",
        host,
        "--monitor-port",
        str(monitor),
        "--metrics-port",
        str(metrics),
    ]
    flags += [
        "--oauth-issuer",
        "https://issuer.invalid",
        "--oauth-audience",
        "mq9",
        "--oauth-keys",
        str(tmp_path / "keys"),
    ]
    flags += [
        "--access-file",
        str(tmp_path / "access"),
        "--embedding",
        "none",
        "--data-dir",
        str(tmp_path / "data"),
    ]
    prepare_cluster(tmp_path / "data", brokers=1, metas=1, is_shared=True)
    server = Process([*COMMAND, "server", *flags], tmp_path / "server.log", environment())
    server.spawn()
    try:
        assert " workers=1 " in server.read_line(60), server.log
        assert (_status(host, monitor, "/varz"), _status(host, metrics, "/metrics")) == (200, 200)
        while not all(releases := _releases(tmp_path / "data")):  # until the first heartbeat
            assert server.running
        assert releases == [mq9.__version__] * 2
    finally:
        code = server.stop()
    assert code == 0, server.log


@pytest.mark.slow
def test_refused_workers_leave_the_data_of_the_server(tmp_path: Path) -> None:
    data = tmp_path / "data"
    LmdbStore(data).close()
    flags = [
        "--workers",
        "2",
        "--open",
        "--access-file",
        str(tmp_path / "access"),
        "--data-dir",
        str(data),
    ]
    done = subprocess.run(
        [*COMMAND, "server", *flags],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "would accept everybody" in done.stderr
    assert (data / "data.mdb").exists()
    assert not (data / "cluster.json").exists()
