"""`restore.from` of the Helm chart: its manifests, and the program of its init container with a real meta service."""

import subprocess
import sys
from pathlib import Path

import pytest

from broker_node.maintenance.cluster_files import load
from tests.cli.cluster_up import end, register, start
from tests.cli.conftest import Cli, environment
from tests.deploy.rendering import CHART, builds_tools, of_kind, rendered
from tests.support.server import ServerProcess

PROGRAM = (CHART / "files" / "restore.py").read_text()


@builds_tools
def test_only_brokers_with_storage_get_the_container() -> None:
    store = {"name": "AWS_ENDPOINT_URL", "value": "http://store:9000"}
    values = {
        "restore": {"from": "s3://backups/monday"},
        "broker": {"extraEnv": [store]},
        "stateless": {"replicas": 1},
    }
    manifests = rendered(values)
    [brokers], [stateless] = (
        of_kind(manifests, kind, "broker") for kind in ("StatefulSet", "Deployment")
    )
    [container] = brokers["spec"]["template"]["spec"]["initContainers"]
    assert container["command"] == ["python", "-c", PROGRAM]
    assert container["args"] == [f"{brokers['metadata']['name']}-0", "s3://backups/monday"]
    assert store in container["env"]
    assert "initContainers" not in stateless["spec"]["template"]["spec"]
    assert "'port': 9000" in str(of_kind(manifests, "NetworkPolicy"))
    assert "initContainers" not in str(rendered({}))


@pytest.mark.slow
def test_only_the_first_pod_of_a_new_cluster_restores(
    server: ServerProcess, tmp_path: Path
) -> None:
    Cli(None).ok("backup", str(server.data_dir), str(tmp_path / "backup"))
    up = start(tmp_path / "cluster")
    files = load(up.directory)

    def run(pod: str, volume: str) -> str:
        cluster = {"MQ9_META": files.meta_addresses[0], "MQ9_CLUSTER_TOKEN": files.secret("token")}
        env = environment(POD_NAME=pod, MQ9_DATA_DIR=str(tmp_path / volume), **cluster)
        command = [sys.executable, "-c", PROGRAM, "pod-0", str(tmp_path / "backup")]
        return subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=60, check=True
        ).stdout

    try:
        assert "pod-0 restores" in run("pod-1", "second")
        assert f"restored {tmp_path}" in run("pod-0", "first")
        assert "this volume has data" in run("pod-0", "first")
        register(up, "pod-0", "pod-1", "pod-2")
        assert "the cluster has data" in run("pod-0", "lost")
    finally:
        end(up)
    assert [
        path.parent.name
        for path in tmp_path.glob("*/data.mdb")
        if path.parent.name not in {"backup", "data"}
    ] == ["first"]


@builds_tools
def test_risks_are_accepted_only_by_their_values() -> None:
    values = {"allowNetworkDisk": True, "restore": {"from": "s3://b/a", "takeArchive": True}}
    accepted, default = str(rendered(values)), str(rendered({"restore": {"from": "s3://b/a"}}))
    for text in ("MQ9_ALLOW_NETWORK_DISK", "MQ9_META_ALLOW_NETWORK_DISK", "'--take-archive'"):
        assert (text in accepted, text in default) == (True, False)
