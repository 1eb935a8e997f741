"""Processes in hosts of their own, with the names and the certificate that the Helm chart gives to its pods."""

import re
from pathlib import Path
from typing import Final

import pytest

import mq9
from tests.cluster.namespaces import Network, unavailable
from tests.deploy.composition import ROOT, program_path
from tests.deploy.rendering import CHART
from tests.support.certificates import Authority, SecretVolume
from tests.support.process import Process

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(bool(unavailable()), reason="needs namespaces"),
]

PODS: Final = {"m0": "mq9-meta-0", "b0": "mq9-broker-0", "b1": "mq9-broker-1"}
ANYWHERE: Final = "0.0.0.0"  # noqa: S104  # in a network of its own


def _host(pod: str) -> str:
    """The name that the headless Service gives to a pod."""
    return f"{pod}.{pod.rpartition('-')[0]}.agents.svc.cluster.local"


def _documented_names() -> list[str]:
    """The names that the certificate must contain, according to values.yaml."""
    names = re.findall(r"\*\.\S+\.svc\.cluster\.local", (CHART / "values.yaml").read_text())
    assert len(names) == 2
    return [name.replace("FULLNAME", "mq9").replace("NAMESPACE", "agents") for name in names]


async def _send_across_brokers(network: Network) -> None:
    """Create mailboxes through one broker, and send to them through the other."""
    urls = [f"nats://{network.hosts[name]}:4222" for name in ("b0", "b1")]
    async with mq9.connect(urls[0]) as first, mq9.connect(urls[1]) as second:
        for number in range(8):  # in slots of both brokers
            mailbox = await first.mailbox_create(f"box{number}", timeout_s=60)
            await second.send(mailbox, "hello", timeout_s=60)


async def test_pods_with_one_wildcard_certificate(tmp_path: Path) -> None:
    volume = SecretVolume(
        tmp_path / "tls", Authority(tmp_path / "authority").issue("mq9", hosts=_documented_names())
    )
    files = volume.files._asdict()
    processes: dict[str, Process] = {}
    with Network(PODS) as network:
        hosts = tmp_path / "hosts"
        hosts.write_text(
            "".join(f"{network.hosts[name]} {_host(pod)}\n" for name, pod in PODS.items())
        )

        def start(name: str, command: str, **settings: object) -> None:
            # `ip netns exec` gives the command a view of the file system of its own.
            with_names = ["sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', str(hosts)]
            prefix = "MQ9_META_" if command == "meta" else "MQ9_"
            env = {f"{prefix}{key.upper()}": str(value) for key, value in settings.items()}
            env |= {"PATH": program_path(), "PYTHONPATH": str(ROOT)}
            process = Process(
                [*network.wrap(name), *with_names, "mq9", command], tmp_path / f"{name}.log", env
            )
            processes[name] = process
            process.spawn()

        try:
            start(
                "m0",
                "meta",
                node=PODS["m0"],
                members=f"{PODS['m0']}={_host(PODS['m0'])}",
                host=ANYWHERE,
                raft_host=ANYWHERE,
                data_dir=tmp_path / "m0",
                token="token",
                secret="secret",
                slots=4,
                replication_factor=2,
                **{f"tls_{kind}": path for kind, path in files.items()},
            )
            for name in ("b0", "b1"):
                host = _host(PODS[name])
                start(
                    name,
                    "broker",
                    node_id=PODS[name],
                    meta=f"{_host(PODS['m0'])}:9323",
                    host=ANYWHERE,
                    peer_host=ANYWHERE,
                    peer_advertise=f"{host}:9324",
                    client_advertise=f"{host}:4222",
                    data_dir=tmp_path / name,
                    open=True,
                    embedding="none",
                    cluster_token="token",
                    lame_duck_grace_s=0,
                    lame_duck_close_s=0,
                    **{f"cluster_tls_{kind}": path for kind, path in files.items()},
                )
            for process in processes.values():
                process.read_line(60)
                process.drain_output()
            await _send_across_brokers(network)
        finally:
            codes = {name: process.stop() for name, process in reversed(processes.items())}
    logs = "\n".join(process.log for process in processes.values())
    assert not any(codes.values()), f"{codes}\n{logs}"
    assert "Traceback" not in logs, logs
