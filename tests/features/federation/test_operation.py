"""What an operator does: the setup of the manual, the Compose example, the Helm values, monitoring, and a change to workers."""

import asyncio
import json
import re
import shlex
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.common.config.peers import Endpoint, parse_peers
from mq9.common.config.settings import resolve
from tests.client.proxy import Proxy
from tests.conftest import MakeServer
from tests.deploy.composition import ROOT, Composition, program_path
from tests.deploy.rendering import (
    CHECK,
    RejectedError,
    builds_tools,
    environment,
    of_kind,
    rendered,
    run,
)
from tests.features.federation.linked_servers import (
    TOKEN,
    eu_settings,
    next_message,
    status_when,
    us_settings,
)
from tests.support.ports import free_ports
from tests.support.process import Process

COMPOSE = ROOT / "deploy" / "compose-federation.yml"
QUICK = {
    "MQ9_EMBEDDING": "none",
    "MQ9_DISK_RESERVE": "0",
    "MQ9_LAME_DUCK_GRACE_S": "0.05",
    "MQ9_LAME_DUCK_CLOSE_S": "0.05",
}
WAIT_S = 180

pytestmark = pytest.mark.timeout(600)


class Terminal:
    """Runs lines of a shell in one directory. Servers continue in the background."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.env = {
            "PATH": program_path(),
            "PYTHONPATH": str(ROOT),
            "HOME": str(directory),
            "NO_COLOR": "1",
            **QUICK,
        }
        self.servers: list[Process] = []

    def run(self, line: str) -> str:
        if line.startswith("export "):
            name, _, value = line.removeprefix("export ").partition("=")
            self.env[name] = self.run(f'printf %s "{value}"')
            return ""
        if line.startswith("mq9 server"):
            command = ["sh", "-c", f"cd {shlex.quote(str(self.directory))} && exec {line}"]
            self.servers.append(
                server := Process(
                    command, self.directory / f"{len(self.servers)}.log", dict(self.env)
                )
            )
            server.spawn()
            while " ready nats://" not in server.read_line(WAIT_S):
                pass
            server.drain_output()
            return ""
        done = subprocess.run(
            ["sh", "-c", line],
            cwd=self.directory,
            env=self.env,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path)
    yield terminal
    for server in terminal.servers:
        if server.running:
            server.stop(WAIT_S)
        assert "Traceback" not in server.log


@pytest.mark.slow
def test_setup_of_the_manual(terminal: Terminal) -> None:
    block = re.findall(
        r"```console\n(.*?)```", (ROOT / "docs" / "run" / "federation.md").read_text(), re.DOTALL
    )[0]
    ports = dict(zip(("4222", "4223", "8222", "8223"), map(str, free_ports(4)), strict=True))
    terminal.env |= {
        "MQ9_PORT": ports["4222"],
        "MQ9_MONITOR_PORT": ports["8222"],
        "MQ9_URL": f"nats://127.0.0.1:{ports['4222']}",
    }
    lines = re.sub(r"\b[48]22[23]\b", lambda found: ports[found[0]], block).splitlines()
    assert len(lines) <= 10
    *_, fetched, peers = [terminal.run(line) for line in lines]
    assert fetched == "hello\n"
    assert re.search(r"^us\tconnected\t0\t.*\t1\t-$", peers, re.MULTILINE), peers

    terminal.run("mq9 mailbox create other")
    us = f"--server nats://127.0.0.1:{ports['4223']}"
    terminal.run(f"mq9 send other@eu again {us}")
    while not json.loads(terminal.run(f"mq9 peers --json {us}"))["peers"][0]["refused"]:
        pass
    assert "us may not send other" in terminal.run(f"mq9 dlq ls refused.eu {us}")
    terminal.run(f"mq9 grant add 'us may send other' && mq9 dlq redrive refused.eu --all {us}")
    assert terminal.run("mq9 fetch other --wait 60s --raw") == "again\n"

    def page(path: str) -> str:
        with urllib.request.urlopen(
            f"http://127.0.0.1:{ports['8223']}/{path}", timeout=WAIT_S
        ) as reply:
            return str(reply.read().decode())

    assert 'mq9_peer_connected{peer="eu"} 1.0' in page("metrics")
    assert 'mq9_peer_refused_messages_total{peer="eu"} 1.0' in page("metrics")
    assert [
        (each["name"], each["connected"]) for each in json.loads(page("backlogz"))["other_clusters"]
    ] == [("eu", True)]


@pytest.mark.long
@pytest.mark.anyio
async def test_outbox_and_marks_after_backup_and_conversion(
    start_server: MakeServer, terminal: Terminal, tmp_path: Path
) -> None:
    """`eu` has the first messages, and `us` has no receipt. Then `us` is restored from a backup, and both change to workers."""
    boxes = [f"box{number}" for number in range(8)]
    eu = start_server(**eu_settings(tmp_path), port=free_ports(1)[0])
    async with Proxy(eu.port) as proxy:
        us = start_server(**us_settings(proxy.url))
        async with (
            mq9.connect(us.url, token=TOKEN) as here,
            mq9.connect(eu.url, token=TOKEN) as there,
        ):
            await status_when(here, lambda status: status["connected"])
            proxy.lose_replies = True
            for box in boxes:
                await there.mailbox_create(box)
                # without an idempotency id
                await here.command("MSG.SEND", f"{box}@eu", fields={"first": 1})
            await status_when(there, lambda status: status["received"] == len(boxes))
            for box in boxes:
                await here.send(f"{box}@eu", b"second")
        await asyncio.to_thread(us.kill)
    eu.stop()
    terminal.env |= {
        "MQ9_TOKEN": TOKEN,
        "MQ9_MONITOR_PORT": "-1",
        "MQ9_PEER_KEY": us.values["peer_key"],
    }
    terminal.run(
        f"mq9 verify {eu.data_dir} && mq9 backup {us.data_dir} copy && mq9 restore copy us && mq9 verify us"
    )
    port = free_ports(1)[0]
    terminal.run(
        f"mq9 server --workers 2 --data-dir us --port {port} --cluster-name us --peers eu={eu.url}"
    )
    async with mq9.connect(f"nats://127.0.0.1:{port}", token=TOKEN) as here:
        await status_when(here, lambda status: status["waiting_messages"] == 2 * len(boxes))
        while "no link to other clusters: eu" not in (
            status := terminal.run("mq9 cluster status --data-dir us")
        ):
            pass
        assert re.search(r"^eu\tno link", status, re.MULTILINE), status
        access = f"--access-file {tmp_path / 'access'}"
        terminal.run(
            f"mq9 server --workers 2 --data-dir {eu.data_dir} --port {eu.port} --cluster-name eu --peers us {access}"
        )
        await status_when(
            here, lambda status: status["connected"] and not status["waiting_messages"]
        )
    async with mq9.connect(eu.url, token=TOKEN) as there:
        for box in boxes:
            assert sorted(message.payload for message in await there.query(box)) == [
                b"second",
                b'{"first":1}',
            ]


@pytest.mark.long
@pytest.mark.anyio
async def test_servers_of_the_compose_example_reach_each_other(tmp_path: Path) -> None:
    composition = Composition(tmp_path, COMPOSE, MQ9_TOKEN=TOKEN)
    variables = composition.services["us"]["environment"]
    variables["MQ9_PEERS"] = variables["MQ9_PEERS"].replace(
        "//eu:", f"//{composition.addresses['eu']}:"
    )
    composition.make_keys()
    try:
        for name in ("us", "eu"):
            composition.services[name]["environment"] |= QUICK
            composition.spawn(name).read_line(WAIT_S)
        composition.wait_healthy("us", "eu")
        us, eu = (f"nats://{composition.addresses[name]}:4222" for name in ("us", "eu"))
        async with mq9.connect(us, token=TOKEN) as here, mq9.connect(eu, token=TOKEN) as there:
            await there.mailbox_create("orders.in")
            await here.send("orders.in@eu", b"hello")
            assert (await next_message(there, "orders.in")).payload == b"hello"
    finally:
        assert set(composition.close().values()) == {0}


@builds_tools
def test_compose_accepts_the_example() -> None:
    assert json.loads(run(CHECK, "compose", str(COMPOSE)))["services"].keys() == {
        "keys",
        "us",
        "eu",
    }


@builds_tools
def test_chart_has_values_for_peers() -> None:
    federation = {
        "name": "us",
        "peers": {"eu": "tls://eu.example.com:443", "asia": ""},
        "existingSecret": "s",
        "privateCa": True,
    }
    manifests = rendered({"federation": federation})
    spec = of_kind(manifests, "StatefulSet", "broker")[0]["spec"]["template"]["spec"]
    settings = resolve({}, environment(spec["containers"][0], "mq9-broker-0"))
    peers = parse_peers(settings.cluster_name, settings.peers, settings.peer_key)
    assert peers == {
        "asia": ((), ""),
        "eu": ((Endpoint("eu.example.com", 443, needs_tls=True),), "a secret"),
    }
    assert str(Path(settings.peer_ca).parent) in [
        mount["mountPath"] for mount in spec["containers"][0]["volumeMounts"]
    ]
    assert {"ports": [{"port": 443}]} in of_kind(manifests, "NetworkPolicy", "broker")[0]["spec"][
        "egress"
    ]
    for missing in ("name", "existingSecret"):
        with pytest.raises(RejectedError, match=f"federation.{missing}"):
            rendered({"federation": federation | {missing: ""}})


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"peers": "eu"}, "needs --cluster-name"),
        ({"cluster_name": "US"}, "is no name of a cluster"),
        ({"cluster_name": "us", "peers": "us"}, "which is this cluster"),
        ({"cluster_name": "us", "peers": "tls://eu.example.com"}, "write NAME=tls://HOST:PORT"),
        ({"cluster_name": "us", "peers": "eu=eu.example.com:4222"}, "write eu=tls://HOST:PORT"),
        (
            {"cluster_name": "us", "peers": "eu=tls://s3cret@eu.example.com"},
            "put the key into MQ9_PEER_KEY",
        ),
        (
            {"cluster_name": "us", "peers": "eu=tls://a,asia=tls://b", "peer_key": "s3cret"},
            "a key of its own",
        ),
        (
            {"cluster_name": "us", "peers": "eu=tls://a", "peer_key": "asia=s3cret"},
            "has no address in --peers",
        ),
    ],
)
def test_wrong_setting_names_its_correction(values: dict[str, Any], text: str) -> None:
    with pytest.raises(mq9.Mq9Error, match=re.escape(text)) as failure:
        resolve(values, {})
    assert "s3cret" not in failure.value.text
