"""Scenarios that need a release of their own: other values at the installation, or another image."""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

import mq9
from mq9.common.config.features import FEATURE_LEVEL
from tests.containers.clients import python_in
from tests.containers.host import ROOT, Host, output_of, until
from tests.containers.images import Image
from tests.containers.release import BROKERS, META, PROTOCOLS, SMALL, Release
from tests.containers.results import KILLED_S, PLANNED_S
from tests.support.certificates import SECRET_NAMES, Authority
from tests.support.releases import PREVIOUS

NewRelease = Callable[[str], Release]


def _wait_for_three_copies(release: Release) -> None:
    def has_copies() -> bool:
        status = release.settle()
        return status["cluster"]["min_in_sync"] == 2 and all(
            sorted(slot["in_sync"]) == BROKERS for slot in status["slots"]
        )

    until("each slot is on three brokers", has_copies)


def _wait_for_meta_nodes(release: Release, names: list[str]) -> None:
    def are_members() -> bool:
        roles = {each["node"]: each["role"] for each in release.settle()["meta"]}
        voting_roles = ["follower"] * (len(names) - 1) + ["leader"]
        return sorted(roles) == names and sorted(roles.values()) == voting_roles

    until(f"the meta nodes are {names}", are_members)


def test_secret_with_a_line_break_admits_clients(new_release: NewRelease) -> None:
    release = new_release("line-break")
    release.create("Secret", "own", stringData={"token": "secret\n"})
    release.apply({"mode": "single", "auth": {"existingSecret": "own"}})
    with release.clients(token="secret").load("Kubernetes: Secret with a line break"):
        output_of(release.helm("test", "mq9"))


def test_clients_outside_survive_killed_pods(new_release: NewRelease, image: Image) -> None:
    release = new_release("outside")
    service = {"type": "NodePort", "nodePort": 30422, "externalTrafficPolicy": "Local"}
    release.apply({"service": service, "broker": {"advertise": "none"}})
    node = release.pods()[BROKERS[0]]["status"]["hostIP"]
    outside = replace(
        release.clients(), python=python_in("host", image.name), url=f"nats://{node}:30422"
    )
    with outside.load("Kubernetes: killed brokers, NodePort", KILLED_S):
        for pod in BROKERS:
            release.kill(pod)
            release.settle()


def test_upgrade_from_an_earlier_image_and_chart(
    new_release: NewRelease, kubernetes: Host, earlier: Image
) -> None:
    kubernetes.share(earlier.name)
    release = new_release("earlier")
    release.apply({"broker": PROTOCOLS}, earlier)
    release.settle()
    with release.clients().load(
        f"Kubernetes: upgrade from {PREVIOUS.name}", PLANNED_S, meta=release.meta
    ):
        release.apply({})
    assert {pod["spec"]["containers"][0]["image"] for pod in release.pods().values()} == {
        release.image.name
    }
    _wait_for_three_copies(release)
    until(
        "the upgrade is complete",
        lambda: release.cluster("status")["cluster"]["feature_level"] == FEATURE_LEVEL,
        60,
    )
    status = release.cluster("status")
    assert {each["release"] for each in (*status["brokers"], *status["meta"])} == {mq9.__version__}
    release.use_protocols(f"Kubernetes: other protocols after the upgrade from {PREVIOUS.name}")


def test_workers_come_and_a_rollback_removes_them(new_release: NewRelease) -> None:
    """The only server must restart, so its clients wait."""

    def workers() -> int:
        return len(release.cluster("status", "--data-dir", "/var/lib/mq9/broker")["brokers"])

    release = new_release("workers")
    release.apply({"mode": "single", "broker": PROTOCOLS})
    clients = release.clients()
    with clients.load("Kubernetes: server to two workers") as before:
        release.apply({"broker": {"settings": {"workers": 2}}})
        until("both workers run", lambda: workers() == 2)
    release.use_protocols("Kubernetes: other protocols with two workers")
    with clients.load("Kubernetes: rollback of the workers"):
        release.roll_back(1)
        until("one worker is left", lambda: workers() == 1)
    assert clients.count(before) == {"lost": 0, "twice": 0}


def test_template_can_be_applied_again(new_release: NewRelease) -> None:
    """As Argo CD does it. The second rendering has another Job, and must keep the token."""
    release = new_release("template")

    def apply(**more: object) -> object:
        values = json.dumps(
            {**release.values, "mode": "single", "image": {"tag": release.image.tag}, **more}
        )
        manifests = release.helm(
            "template", "mq9", release.image.chart, "--skip-tests", "--values", "-", text=values
        )
        release.kubectl("apply", "-f", "-", text=output_of(manifests))
        release.kubectl("wait", "--for=condition=Complete", "jobs", "--all", "--timeout=240s")
        release.wait()
        return release.get("secret", "mq9-auth")["data"]

    first = apply()
    with release.clients().load("Kubernetes: helm template, applied again"):
        assert apply() == apply(podSecurityContext={"fsGroupChangePolicy": "Always"}) == first
    assert len(release.get("jobs")["items"]) == 2


def test_one_broker_grows_to_three(new_release: NewRelease) -> None:
    release = new_release("one")
    release.apply({"broker": {"replicas": 1}, "meta": {"replicas": 1}})
    before = {pod["metadata"]["uid"] for pod in release.pods().values()}
    with release.clients().load("Kubernetes: 1 to 3 brokers", PLANNED_S):
        release.apply({"broker": {"replicas": 3}})
        _wait_for_three_copies(release)
    assert before < {pod["metadata"]["uid"] for pod in release.pods().values()}


def test_meta_service_grows_and_shrinks(new_release: NewRelease) -> None:
    release = new_release("meta")
    release.apply({"meta": {"replicas": 1}})
    with release.clients().load("Kubernetes: 1 to 3 meta nodes", KILLED_S):
        release.apply({"meta": {"replicas": 3}})
        _wait_for_meta_nodes(release, META)
        release.kill(META[0])
        _wait_for_meta_nodes(release, META)
    # The remaining node restarts together with a broker, so clients wait.
    with release.clients().load("Kubernetes: 3 meta nodes to 1"):
        release.apply({"meta": {"replicas": 1}})
        _wait_for_meta_nodes(release, META[:1])


def test_mode_single_becomes_a_cluster(new_release: NewRelease) -> None:
    """The only server must restart, so its clients wait."""
    release = new_release("single")
    release.apply({"mode": "single"})
    with release.clients().load("Kubernetes: mode single to cluster"):
        release.apply({"mode": "cluster"})
        _wait_for_three_copies(release)
    assert "mode=single cannot read its data" in release.refused_rollback(1)


def test_certificates_for_clients_and_cluster(new_release: NewRelease, tmp_path: Path) -> None:
    release = new_release("certificates")
    brokers, meta = (
        f"*.{name}.{release.namespace}.svc.cluster.local" for name in ("mq9-broker", "mq9-meta")
    )
    public, internal = Authority(tmp_path, "public"), Authority(tmp_path, "internal")
    pairs = {
        "client": public.issue("client", hosts=[release.service, brokers]),
        "cluster": internal.issue("cluster", hosts=[brokers, meta]),
    }
    for name, pair in pairs.items():
        release.secret_of_files(
            name, dict(zip(SECRET_NAMES, (pair.cert, pair.key, pair.ca), strict=True))
        )
    release.apply(
        {
            "tls": {name: {"existingSecret": name} for name in pairs},
            "stateless": {"replicas": 1, **SMALL},
        }
    )
    assert len(release.settle()["brokers"]) == 4
    clients = release.clients(authority=public.cert.read_text())
    with clients.load("Kubernetes: eviction with certificates", PLANNED_S):
        release.evict(BROKERS[1])
        release.wait()
    without = (
        "env",
        "-u",
        "MQ9_CLUSTER_TLS_CERT",
        "-u",
        "MQ9_CLUSTER_TLS_KEY",
        "mq9-entrypoint",
        "cluster",
        "status",
    )
    assert release.attempt("exec", BROKERS[0], "--", *without).returncode


@pytest.fixture
def store(kubernetes: Host) -> Iterator[list[dict[str, str]]]:
    """An S3 server. The value is the environment for pods."""
    command = [
        *kubernetes.beside,
        sys.executable,
        "-m",
        "tests.containers.programs.store",
        kubernetes.address(),
    ]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout
        yield [
            {"name": name, "value": value}
            for name, value in json.loads(process.stdout.readline()).items()
        ]


def _back_up(release: Release) -> str:
    """Run the job of the chart. Returns the URL of the backup."""

    def is_complete() -> bool:
        status = release.get("job", "first-backup")["status"]
        assert not status.get("failed"), release.kubectl("logs", "job/first-backup")
        return bool(status.get("succeeded"))

    release.kubectl("create", "job", "first-backup", "--from=cronjob/mq9-backup")
    until("the backup is complete", is_complete)
    found = re.search(r"s3://backups/mq9/[\dTZ-]+", release.kubectl("logs", "job/first-backup"))
    assert found
    return found[0]


def test_backup_of_the_job_restores_into_any_size(
    new_release: NewRelease, store: list[dict[str, str]]
) -> None:
    values = {"broker": {"extraEnv": store}, "meta": {"extraEnv": store}}
    original = new_release("backup")
    original.apply({**values, "backup": {"enabled": True, "target": "s3://backups/mq9"}})
    with original.clients().sending("Kubernetes: before the backup") as before:
        original.settle()
    with original.clients().load("Kubernetes: backup job", PLANNED_S):
        url = _back_up(original)
    original.close()
    for mode in ("single", "cluster"):
        restored = new_release(f"restored-{mode}")
        restored.apply({**values, "mode": mode, "restore": {"from": url}})
        if mode == "cluster":
            _wait_for_three_copies(restored)
        counts = restored.clients().count(before)
        restored.results.add(
            f"Kubernetes: restore, mode {mode}",
            before.acknowledged,
            counts["lost"],
            "",
            "",
            "none",
            "",
        )
        assert counts == {"lost": 0, "twice": 0}
        restored.close()
