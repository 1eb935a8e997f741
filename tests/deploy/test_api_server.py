"""A real Kubernetes API server accepts the manifests of the chart, and its rules allow the scheduled backup only what it needs.

The server runs without machines, so it stores the pods and does not start them.
"""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.rendering import BUILDS_TOOLS, Manifest, rendered
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.real_time import block_for

PROGRAMS = ("etcd", "kube-apiserver", "kubectl", "openssl")
MISSING = [name for name in PROGRAMS if shutil.which(name) is None]
TOKEN = "administrator"
POLL_S = 1.0  # each probe starts kubectl
START_S = 120.0
RUN_TIMEOUT_S = 60
OPTIONS: dict[str, Any] = {
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    "metrics": {"dashboard": {"enabled": True}},
    "console": {
        "ingress": {
            "enabled": True,
            "host": "mq9.example.com",
            "className": "nginx",
            "tlsSecret": "console-tls",
        }
    },
    "tls": {
        "client": {"existingSecret": "client-tls"},
        "cluster": {"existingSecret": "cluster-tls"},
    },
    "backup": {"enabled": True, "target": "s3://backups/mq9"},
    "broker": {
        "extraVolumes": [{"name": "aws", "secret": {"secretName": "store"}}],
        "extraVolumeMounts": [{"name": "aws", "mountPath": "/etc/aws"}],
        "settings": {"archive": "s3://audit/mq9"},
        "websocket": {"enabled": True},
        "kafka": {"enabled": True},
        "mqtt": {"enabled": True},
        "mqttWebsocket": {"enabled": True},
    },
}
pytestmark = [
    *BUILDS_TOOLS,
    pytest.mark.slow,
    pytest.mark.skipif(
        bool(MISSING),
        reason=f"not installed: {', '.join(MISSING)} (conda-forge has kubernetes-server and etcd)",
    ),
]


class ApiServer:
    """Runs kubectl with a server."""

    def __init__(self, port: int, folder: Path) -> None:
        self._connection = [
            f"--server=https://127.0.0.1:{port}",
            f"--certificate-authority={folder / 'certs' / 'apiserver.crt'}",
        ]
        self._env = {"PATH": os.environ["PATH"], "HOME": str(folder)}

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        command = ["kubectl", *self._connection, f"--token={TOKEN}", *arguments]
        return subprocess.run(
            command,
            input=stdin,
            env=self._env,
            capture_output=True,
            text=True,
            timeout=RUN_TIMEOUT_S,
            check=False,
        )

    def create(self, namespace: str, manifests: list[Manifest]) -> None:
        """Create these objects in a new namespace that permits only pods with minimal privileges."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        first = {
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": namespace, "labels": labels},
        }
        for items in ([first], manifests):
            objects = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
            done = self.run("create", "--validate=strict", "-f", "-", stdin=objects)
            assert done.returncode == 0, done.stderr

    def allows(
        self, account: str, namespace: str, verb: str, resource: str, *arguments: str
    ) -> bool:
        """Whether a service account may do this."""
        user = f"--as=system:serviceaccount:{namespace}:{account}"
        return (
            self.run(
                "auth", "can-i", verb, resource, *arguments, user, "-n", namespace
            ).stdout.strip()
            == "yes"
        )


@pytest.fixture(scope="module")
def api_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    folder = tmp_path_factory.mktemp("kubernetes")
    client, peer, port = free_ports(3)
    store, members = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
    key = str(folder / "accounts.key")
    subprocess.run(
        ["openssl", "genrsa", "-out", key, "2048"],
        capture_output=True,
        timeout=RUN_TIMEOUT_S,
        check=True,
    )
    (folder / "tokens.csv").write_text(f'{TOKEN},admin,admin,"system:masters"\n')
    env = {"PATH": os.environ["PATH"], "HOME": str(folder)}
    commands = {
        "etcd": [
            f"--data-dir={folder / 'etcd'}",
            f"--listen-client-urls={store}",
            f"--advertise-client-urls={store}",
            f"--listen-peer-urls={members}",
            f"--initial-advertise-peer-urls={members}",
            f"--initial-cluster=default={members}",
        ],
        "kube-apiserver": [
            f"--etcd-servers={store}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={port}",
            f"--cert-dir={folder / 'certs'}",
            f"--token-auth-file={folder / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--endpoint-reconciler-type=none",
        ],
    }
    processes = [
        Process([name, *flags], folder / f"{name}.log", env) for name, flags in commands.items()
    ]
    try:
        for process in processes:
            process.spawn()
        server = ApiServer(port, folder)
        end_s = time.monotonic() + START_S
        while server.run("get", "--raw", "/readyz").stdout != "ok":
            assert time.monotonic() < end_s, processes[1].log
            assert all(process.running for process in processes), (
                processes[0].log + processes[1].log
            )
            block_for(POLL_S)
        yield server
    finally:
        for process in reversed(processes):
            if process.running:
                process.kill()


@pytest.mark.parametrize(
    "values", [{}, OPTIONS, {"mode": "single"}], ids=["defaults", "options", "single"]
)
def test_server_accepts_the_manifests(
    api_server: ApiServer, values: dict[str, Any], request: pytest.FixtureRequest
) -> None:
    namespace = request.node.callspec.id
    manifests = rendered(values, release="mq9", namespace=namespace)
    api_server.create(namespace, [*manifests, *_pods(manifests)])


def _pods(manifests: list[Manifest]) -> Iterator[Manifest]:
    """The pods that the controllers would create. The server checks the privileges only of pods."""
    for each in manifests:
        if each["kind"] not in {"StatefulSet", "CronJob", "Job"}:
            continue
        spec = each["spec"]["jobTemplate"]["spec"] if each["kind"] == "CronJob" else each["spec"]
        claims = [
            {"name": claim["metadata"]["name"], "emptyDir": {}}
            for claim in spec.get("volumeClaimTemplates", ())
        ]
        pod = {
            **spec["template"]["spec"],
            "volumes": [*spec["template"]["spec"].get("volumes", ()), *claims],
        }
        metadata = {
            "name": f"{each['metadata']['name']}-0",
            "namespace": each["metadata"]["namespace"],
        }
        yield {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod}


def test_backup_may_run_commands_only_in_the_servers(api_server: ApiServer) -> None:
    namespace, account = "backups", "mq9-backup"
    api_server.create(namespace, rendered(OPTIONS, release="mq9", namespace=namespace))
    for pod in ("mq9-broker-0", "mq9-broker-2", "mq9-meta-1"):
        for verb in ("get", "create"):
            assert api_server.allows(account, namespace, verb, f"pods/{pod}", "--subresource=exec")
    assert not api_server.allows(account, namespace, "create", "pods/other", "--subresource=exec")
    assert not api_server.allows(account, namespace, "get", "secrets")
