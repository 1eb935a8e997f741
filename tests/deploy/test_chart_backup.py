"""The scheduled backup of the Helm chart: its manifests, and its program with real servers.

A fake of the Kubernetes API runs the commands as local processes, with the environment of the pod.
"""

import json
import os
import runpy
import shutil
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any
from urllib.parse import parse_qs, urlsplit

import boto3
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response
from websockets.sync.server import ServerConnection, serve

from broker_node.storage.backup_age import COMPLETED_FILE
from tests.deploy.composition import BROKERS, ENTRYPOINT, Composition
from tests.deploy.rendering import CHART, RejectedError, builds_tools, of_kind, pods, rendered
from tests.support.certificates import Authority
from tests.support.releases import PREVIOUS, packages_of, running_in
from tests.support.s3 import BUCKET, s3_server

PROGRAM = CHART / "files" / "backup.py"
TARGET = f"s3://{BUCKET}/cluster"
TOKEN = "the token of the service account"  # of the fake
RUN_TIMEOUT_S = 300


# --- Manifests --------------------------------------------------------------------------------------------------------


@builds_tools
@pytest.mark.parametrize("mode", ["cluster", "single"])
def test_job_may_run_commands_only_in_the_pods_of_the_release(mode: str) -> None:
    manifests = rendered(
        {"mode": mode, "backup": {"enabled": True, "target": TARGET}, "broker": {"replicas": 2}}
    )
    (job,) = of_kind(manifests, "CronJob")
    spec = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (role,), (account,) = (
        of_kind(manifests, "Role", "backup"),
        of_kind(manifests, "ServiceAccount", "backup"),
    )
    (rule,) = role["rules"]
    names = {
        f"{each['metadata']['name']}-{number}"
        for each in of_kind(manifests, "StatefulSet")
        for number in range(each["spec"]["replicas"])
    }
    assert (rule["resources"], set(rule["resourceNames"])) == (["pods/exec"], names)
    assert spec["serviceAccountName"] == account["metadata"]["name"]
    (container,) = spec["containers"]
    assert {
        word.removeprefix("--broker=") for word in container["args"] if word.startswith("--broker=")
    } == {name for name in names if "-broker-" in name}
    deadline_s = job["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"]
    assert f"--deadline={deadline_s}" in container["args"]
    assert ("--cluster" in container["args"]) == (mode == "cluster")
    (program,) = of_kind(manifests, "ConfigMap", "backup")
    assert program["data"]["backup.py"] == PROGRAM.read_text()
    assert {container["name"] for _, pod in pods(manifests) for container in pod["containers"]} >= {
        "broker"
    }


@builds_tools
def test_servers_can_reach_the_store() -> None:
    env = [{"name": "AWS_ENDPOINT_URL", "value": "http://minio.storage:9000"}]
    values = {
        "backup": {"enabled": True, "target": TARGET},
        "broker": {"extraEnv": env},
        "meta": {"extraEnv": env},
    }
    for policy in of_kind(rendered(values), "NetworkPolicy"):
        assert policy["spec"]["egress"][-1] == {"ports": [{"port": 9000}]}


@builds_tools
def test_backup_needs_a_store() -> None:
    for target in ("", "/backups"):
        with pytest.raises(RejectedError, match="/backup/target"):
            rendered({"backup": {"enabled": True, "target": target}})


# --- The program ------------------------------------------------------------------------------------------------------


def _pass_input(stream: ServerConnection, stdin: IO[bytes] | None) -> None:
    """The end of the connection is the end of the input."""
    if stdin is not None:
        with stdin, suppress(ConnectionClosed):
            while True:
                message = stream.recv(decode=False)
                assert message[0] == 0
                stdin.write(message[1:])


@contextmanager
def _kubernetes(
    account: Path, environments: Mapping[str, Mapping[str, str]]
) -> Iterator[dict[str, str]]:
    """An API that runs commands in these pods. Yields the variables that Kubernetes sets in each container."""
    pair = Authority(account / "authority").issue("kubernetes")
    shutil.copy(pair.ca, account / "ca.crt")
    (account / "token").write_text(TOKEN)

    def run(stream: ServerConnection) -> None:
        assert stream.request is not None
        assert stream.request.headers["Authorization"] == f"Bearer {TOKEN}"
        url = urlsplit(stream.request.path)
        prefix, pod, action = url.path.rsplit("/", 2)
        assert (prefix, action) == ("/api/v1/namespaces/agents/pods", "exec")
        query = parse_qs(url.query)
        assert query["container"] == ["meta" if pod.startswith("meta") else "broker"]
        stdin = subprocess.PIPE if "stdin" in query else subprocess.DEVNULL
        with (
            subprocess.Popen(
                query["command"],
                env={**environments[pod]},
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                bufsize=0,
            ) as done,
            suppress(ConnectionClosed),
        ):
            assert done.stdout is not None
            assert done.stderr is not None
            threading.Thread(target=_pass_input, args=(stream, done.stdin), daemon=True).start()
            while data := done.stdout.read(10):  # a line can be in several messages
                stream.send(b"\x01" + data)
            stream.send(b"\x02" + done.stderr.read())
            failure = {
                "status": "Failure",
                "message": f"command terminated with non-zero exit code {done.wait()}",
            }
            stream.send(
                b"\x03" + json.dumps(failure if done.returncode else {"status": "Success"}).encode()
            )

    failures = [503]  # of the first request

    def check_pod(stream: ServerConnection, request: Request) -> Response | None:
        if failures:
            return stream.respond(failures.pop(), "busy")
        is_known = urlsplit(request.path).path.split("/")[-2] in environments
        return None if is_known else stream.respond(404, "no such pod")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    with serve(
        run,
        "127.0.0.1",
        0,
        ssl=context,
        process_request=check_pod,
        subprotocols=["v4.channel.k8s.io"],
    ) as server:  # type: ignore[list-item]
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield {
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(server.socket.getsockname()[1]),
        }
        server.shutdown()
        thread.join()


def _back_up(
    account: Path, variables: dict[str, str], *arguments: str
) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        str(PROGRAM),
        TARGET,
        "--namespace=agents",
        f"--account={account}",
        *arguments,
    ]
    return subprocess.run(
        command,
        env={"PATH": os.environ["PATH"], **variables},
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )


def _environments(
    composition: Composition, folder: Path, store: dict[str, str], *names: str
) -> dict[str, dict[str, str]]:
    """The environments of these services, with the credentials of the store and the programs of the image."""
    programs = folder / "bin"
    programs.mkdir()
    (programs / "mq9-entrypoint").symlink_to(ENTRYPOINT)
    result = {}
    for name in names:
        env = composition.environment(name)
        result[name] = {**env, **store, "PATH": f"{programs}:{env['PATH']}"}
    return result


def _run(env: Mapping[str, str], *arguments: str) -> str:
    done = subprocess.run(
        ["mq9-entrypoint", *arguments],
        env={**env},
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
def test_backup_of_a_single_broker_can_be_restored(
    composition: Composition, tmp_path: Path
) -> None:
    process = composition.spawn("single")
    process.read_line()
    process.drain_output()
    with s3_server() as store:
        environments = _environments(composition, tmp_path, store, "single")
        client = {
            **environments["single"],
            "MQ9_URL": f"nats://{composition.addresses['single']}:4222",
        }
        _run(client, "mailbox", "create", "orders")
        _run(client, "send", "orders", "the first order")
        with _kubernetes(tmp_path, environments) as variables:
            done = _back_up(tmp_path, variables, "--broker=single", "--deadline=300")
            assert done.returncode == 0, done.stderr
            failed = _back_up(
                tmp_path, variables, "--broker=single", f"--directory={tmp_path}/nonexistent"
            )
            absent = _back_up(tmp_path, variables, "--broker=absent")
        target = done.stdout.splitlines()[-1].removeprefix("complete: ")
        _run(client, "restore", f"{target}/single", str(tmp_path / "restored"))
        _run(client, "verify", str(tmp_path / "restored"))
        assert (failed.returncode, absent.returncode) == (1, 1)
        assert absent.stderr == "absent: server rejected WebSocket connection: HTTP 404\n"
        assert (
            "/nonexistent is not a writable directory\nsingle: command terminated" in failed.stderr
        )
    assert not list((composition.directory / "single").glob("mq9-backup-*"))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("absent", ["", "broker1"])
def test_backup_of_a_cluster_can_be_restored(
    composition: Composition, tmp_path: Path, absent: str
) -> None:
    """Each broker gets its own data, and all meta nodes get those of the one with the newest log.

    The job cannot start a command in the pod `absent`, which later starts with an empty volume.
    """
    composition.up()
    with s3_server() as store:
        environments = _environments(composition, tmp_path, store, *composition.processes)
        client = {
            **environments["broker1"],
            "MQ9_URL": f"nats://{composition.addresses['broker1']}:4222",
        }
        _run(client, "mailbox", "create", "orders")
        _run(client, "send", "orders", "the first order")
        reachable = {name: env for name, env in environments.items() if name != absent}
        with _kubernetes(tmp_path, reachable) as variables:
            done = _back_up(
                tmp_path, variables, *(f"--broker={name}" for name in BROKERS), "--cluster"
            )
        assert done.returncode == 0, done.stdout + done.stderr
        _run(client, "send", "orders", "an order after the backup")
        target = done.stdout.splitlines()[-1].removeprefix("complete: ")
        assert Path(environments["broker2"]["MQ9_DATA_DIR"], COMPLETED_FILE).exists()
        parts = {*BROKERS, "meta"} - {absent}
        assert _objects(store, target) >= {f"{name}/backup.json" for name in parts} | {
            "status.json"
        }
        assert set(composition.close().values()) == {0}
        for name, env in environments.items():
            data = Path(env["MQ9_DATA_DIR" if name in BROKERS else "MQ9_META_DATA_DIR"])
            data.rename(data.with_name("old"))
            if name != absent:
                _run(env, "restore", f"{target}/{name if name in BROKERS else 'meta'}", str(data))
    composition.up()
    assert _run(client, "fetch", "orders", "--group", "g", "--deliver", "earliest", "--raw").split(
        "\n"
    ) == [
        "the first order",
        "",
    ]


def _objects(store: dict[str, str], url: str) -> set[str]:
    """The names of the objects with this prefix."""
    keys = {
        "aws_access_key_id": "test",
        "aws_secret_access_key": "test",
        "region_name": "us-east-1",
    }
    client: Any = boto3.client("s3", endpoint_url=store["AWS_ENDPOINT_URL"], **keys)
    prefix = url.removeprefix(f"s3://{BUCKET}/")
    found = client.list_objects_v2(Bucket=BUCKET, Prefix=prefix)["Contents"]
    client.close()
    return {each["Key"].removeprefix(f"{prefix}/") for each in found}


@pytest.mark.slow
def test_job_finishes_in_a_pod_of_the_previous_release(tmp_path: Path) -> None:
    """During an upgrade, the new job runs beside old brokers."""
    finish = runpy.run_path(str(PROGRAM))["FINISH"]
    python = [*running_in(packages_of(PREVIOUS, tmp_path)), sys.executable]
    with s3_server() as store:
        command = [*python, "-c", finish, f"{TARGET}/status.json", "{}"]
        subprocess.run(command, env=os.environ | store, check=True, timeout=RUN_TIMEOUT_S)
        assert _objects(store, TARGET) == {"status.json"}
