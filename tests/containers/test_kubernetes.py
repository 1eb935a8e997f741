"""What happens to a running release. The scenarios share it; after a failure, the next one gets a new release."""

import zlib
from collections.abc import Iterator
from typing import Any

import pytest

from tests.containers.host import Host, output_of, until
from tests.containers.images import Image
from tests.containers.release import (
    BROKERS,
    META,
    PROTOCOLS,
    SMALL,
    Release,
    Values,
    is_ready,
    restarts,
)
from tests.containers.results import (
    IDLE_GOAL_PERCENT,
    IDLE_S,
    KILLED_S,
    PLANNED_S,
    Results,
    verdict,
)
from tests.support.real_time import block_for

VALUES = {"broker": PROTOCOLS}
TICKS_PER_S = 100  # in /proc


@pytest.fixture(scope="module")
def installed() -> Iterator[list[Release]]:
    releases: list[Release] = []
    yield releases
    for release in releases:
        release.close()


@pytest.fixture
def release(
    request: pytest.FixtureRequest,
    installed: list[Release],
    kubernetes: Host,
    results: Results,
    image: Image,
) -> Iterator[Release]:
    if not installed:
        installed.append(Release(kubernetes, results, image, "shared"))
        installed[0].apply(VALUES)
    installed[0].settle()
    failures = request.session.testsfailed
    yield installed[0]
    if request.session.testsfailed > failures:
        installed.pop().close()


def _restarted(release: Release) -> list[str]:
    return [name for name, pod in release.pods().items() if restarts(pod)]


def _members(status: Any) -> dict[str, int]:
    """The number of slots that each broker stores."""
    return {each["id"]: each["leads"] + each["follows"] for each in status["brokers"]}


def _times_s(release: Release, pod: str) -> tuple[float, float]:
    """The processor time of all processes of the pod, and the time since the start of the machine."""
    *processes, uptime = release.kubectl(
        "exec", pod, "--", "sh", "-c", "cat /proc/[0-9]*/stat /proc/uptime"
    ).splitlines()
    # user and system
    ticks = [
        int(number) for status in processes for number in status.rpartition(")")[2].split()[11:13]
    ]
    return sum(ticks) / TICKS_PER_S, float(uptime.split()[0])


def test_idle_pods_stay_ready(release: Release, results: Results) -> None:
    """It is the first scenario, so the cluster is empty. The figure includes the replies to the probes."""
    block_for(IDLE_S / 3)  # the start has ended
    before = {pod: _times_s(release, pod) for pod in (*BROKERS, *META)}
    block_for(IDLE_S)
    percents = []
    for pod, (used_s, begin_s) in before.items():
        total_s, end_s = _times_s(release, pod)
        percents.append(100 * (total_s - used_s) / (end_s - begin_s))
    goal = verdict(f"{IDLE_GOAL_PERCENT} %", is_met=sum(percents) < IDLE_GOAL_PERCENT)
    text = f"{sum(percents):.1f} % of a processor, of which the brokers use {sum(percents[: len(BROKERS)]):.1f}"
    results.remark("Kubernetes: six idle pods", text, goal)
    assert all(percents), "heartbeats need some time, so the server was not measured"
    assert release.is_complete()
    assert not _restarted(release)


def test_install_passes_helm_test(release: Release) -> None:
    assert not _restarted(release)
    with release.clients().load("Kubernetes: helm test", PLANNED_S, meta=release.meta):
        output_of(release.helm("test", "mq9"))


def test_refused_values_change_nothing(release: Release) -> None:
    before = release.identities()
    refused: list[tuple[Values, str]] = [
        ({"meta": {"replicas": 2}}, "replicas"),
        ({"mode": "single"}, "mode"),
        ({"broker": {"replicas": 1}}, "broker.replicas"),
        ({"broker": {"settings": {"workers": 2}}}, "only for mode=single"),
        ({"meta": {"settings": {"lease_s": 600}}}, "meta.settings.session_s"),
        ({"fullnameOverride": "other"}, "fullnameOverride"),
        ({"tls": {"cluster": {"existingSecret": "certificate"}}}, "tls.cluster"),
    ]
    history = output_of(release.helm("history", "mq9"))
    for values, name in refused:
        done = release.try_values(values)
        assert done.returncode, values
        assert name in done.stderr
    assert output_of(release.helm("history", "mq9")) == history
    assert release.identities() == before


def test_drain_without_a_spare_broker_is_refused(release: Release) -> None:
    assert (
        release.attempt(
            "exec", BROKERS[0], "--", "mq9-entrypoint", "cluster", "drain", BROKERS[2], "--wait"
        ).returncode
        == 1
    )
    assert not any(each["draining"] for each in release.cluster("status")["brokers"])


def test_other_protocols_work_through_the_service(release: Release) -> None:
    release.use_protocols("Kubernetes: MQTT, Kafka, AMQP and HTTP")


def test_watch_continues_during_hand_overs(release: Release) -> None:
    slot = zlib.crc32(b"$js.KV_state") % 256
    with release.clients().load("Kubernetes: watch during hand-overs", PLANNED_S, bucket="state"):
        for _ in BROKERS:
            state = next(each for each in release.settle()["slots"] if each["slot"] == slot)
            successor = BROKERS[(BROKERS.index(state["primary"]) + 1) % len(BROKERS)]
            assert release.cluster("transfer", str(slot), successor)["primary"] == successor


def test_rolling_upgrade_keeps_all_slots_writable(release: Release) -> None:
    before = release.identities()
    changed = {"podAnnotations": {"upgrade": "1"}}
    with release.clients().load(
        "Kubernetes: rolling upgrade", PLANNED_S, bucket="upgrade", meta=release.meta
    ):
        release.apply({"broker": changed, "meta": changed})
    assert not set(before.values()) & set(release.identities().values())


def test_rollback_replaces_a_pod_that_cannot_start(release: Release) -> None:
    """The chart cannot see that this file is missing."""
    revision, before = release.revision(), release.identities()
    missing = [{"name": name, "value": "/missing"} for name in ("MQ9_TLS_CERT", "MQ9_TLS_KEY")]
    with release.clients().load(
        "Kubernetes: wrong file, and rollback", PLANNED_S, meta=release.meta
    ):
        output_of(release.try_values({"broker": {"extraEnv": missing}}))
        until("the new pod fails", lambda: BROKERS[2] in _restarted(release))
        release.roll_back(revision)
    assert [
        name for name, identity in release.identities().items() if identity != before[name]
    ] == [BROKERS[2]]


def test_evictions_keep_all_slots_writable(release: Release) -> None:
    """Each eviction follows as soon as the disruption budget permits it."""
    leader = next(
        each["node"] for each in release.cluster("status")["meta"] if each["role"] == "leader"
    )
    with release.clients().load("Kubernetes: evictions", PLANNED_S, meta=release.meta):
        for pod in (leader, *BROKERS):
            release.evict(pod)
        release.wait()


def test_eviction_waits_for_the_data_of_a_lost_volume(release: Release) -> None:
    claim = f"data-{BROKERS[1]}"
    volume = release.get("pvc", claim)["spec"]["volumeName"]
    clients = release.clients()
    clients.run("ballast.py", clients.url, clients.token, "add")
    with clients.load("Kubernetes: lost volume, then an eviction", PLANNED_S, meta=release.meta):
        release.kubectl("delete", "pvc", claim, "--wait=false")
        release.evict(BROKERS[1])
        release.evict(BROKERS[2])
        assert (
            next(each for each in release.cluster("status")["brokers"] if each["id"] == BROKERS[1])[
                "not_in_sync"
            ]
            == 0
        )
        release.wait()
    assert release.get("pvc", claim)["spec"]["volumeName"] != volume
    clients.run("ballast.py", clients.url, clients.token, "remove")


def test_killed_broker_pods_lose_nothing(release: Release) -> None:
    """All one after another, so that each client loses its own broker."""
    with release.clients().load("Kubernetes: each broker killed", KILLED_S):
        for pod in BROKERS:
            release.kill(pod)
            release.settle()


def test_killed_meta_leader_loses_nothing(release: Release) -> None:
    leader = next(
        each["node"] for each in release.cluster("status")["meta"] if each["role"] == "leader"
    )
    with release.clients().load("Kubernetes: meta leader killed", KILLED_S):
        release.kill(leader)
        release.settle()


def test_all_pods_deleted_together_return(release: Release) -> None:
    """DNS still has the old addresses when the new pods start."""
    with release.clients().load("Kubernetes: all pods deleted"):
        release.kubectl("delete", "pods", *BROKERS, *META, "--wait=false")
        release.settle()
    assert not _restarted(release)


def test_scaling_up_and_down_moves_the_slots(release: Release) -> None:
    clients, fourth, revision = release.clients(), "mq9-broker-3", release.revision()
    with clients.load("Kubernetes: 3 to 4 brokers", PLANNED_S, meta=release.meta) as before:
        release.apply({"broker": {"replicas": 4}})
        until(
            "the new broker has its share", lambda: _members(release.settle()).get(fourth, 0) > 150
        )
    assert f"store slots: {fourth}" in release.refused_rollback(revision)
    with clients.load("Kubernetes: 4 to 3 brokers", PLANNED_S, meta=release.meta):
        release.cluster("drain", fourth, "--wait")
        release.apply({"broker": {"replicas": 3}})
        release.cluster("forget", fourth)
        release.kubectl("delete", "pvc", f"data-{fourth}")
    assert _members(release.settle()) == dict.fromkeys(BROKERS, 256)
    assert clients.count(before) == {"lost": 0, "twice": 0}


def test_stateless_brokers_come_and_go(release: Release) -> None:
    """The clients connect to the pod that is killed or stopped, and must find another broker."""
    stored = dict.fromkeys(BROKERS, 256)
    clients = release.clients()
    with clients.load("Kubernetes: brokers without storage come", PLANNED_S, meta=release.meta):
        release.apply({"stateless": {"replicas": 2, **SMALL}})
    pods = {name: pod for name, pod in release.pods().items() if "stateless" in name}
    assert _members(release.settle()) == {**stored, **dict.fromkeys(pods, 0)}
    assert not any(
        "persistentVolumeClaim" in volume
        for pod in pods.values()
        for volume in pod["spec"]["volumes"]
    )
    killed, stopped = pods
    with clients.through(pods[killed]["status"]["podIP"]).load(
        "Kubernetes: broker without storage killed", KILLED_S
    ):
        release.kill(killed)
        release.wait()
    assert is_ready(release.pods()[killed])
    direct = clients.through(pods[stopped]["status"]["podIP"])
    with direct.sending("Kubernetes: brokers without storage go") as ledger:
        release.apply({"stateless": {"replicas": 0}})
    clients.check("Kubernetes: brokers without storage go", ledger, PLANNED_S)
    until(
        "the meta service has forgotten them",
        lambda: _members(release.cluster("status")) == stored,
        60,
    )
