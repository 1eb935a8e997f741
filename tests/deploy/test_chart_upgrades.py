"""The numbers that the chart derives, and the values and upgrades that it refuses."""

import json
import os
import subprocess
from contextlib import nullcontext
from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.settings import MetaSettings, parse_nodes
from meta_service.settings import resolve as resolve_meta
from mq9.common.config.features import FLOOR_RELEASE
from tests.deploy.composition import program_path
from tests.deploy.kube import upgraded
from tests.deploy.rendering import (
    BUILDS_TOOLS,
    Manifest,
    RejectedError,
    environment,
    of_kind,
    rendered,
)
from tests.meta.cluster import MetaCluster, bootstrapped
from tests.meta.commands import register

pytestmark = BUILDS_TOOLS
SINGLE = {"mode": "single"}
CHANGED = {"image": {"tag": "next"}}


def _brokers(replicas: int, **more: Any) -> Manifest:
    return {"broker": {"replicas": replicas, **more}}


def _object(kind: str, name: str, **more: Any) -> Manifest:
    return {
        "apiVersion": "v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": "agents"},
        **more,
    }


@cache
def _first_manifests(values_json: str) -> list[Manifest]:
    """Many tests upgrade the same release. None of them may change these manifests."""
    return upgraded([], json.loads(values_json))


def _installed(values: Manifest, *, not_ready: str = "") -> list[Manifest]:
    """The StatefulSets, Secrets and pods of a release."""
    manifests = _first_manifests(json.dumps(values))
    sets = of_kind(manifests, "StatefulSet")
    names = [
        f"{each['metadata']['name']}-{number}"
        for each in sets
        for number in range(each["spec"]["replicas"])
    ]
    pods = [
        _object(
            "Pod",
            name,
            status={"conditions": [{"type": "Ready", "status": str(name != not_ready)}]},
        )
        for name in names
    ]
    return [*sets, *pods, *of_kind(manifests, "Secret")]


@pytest.fixture(scope="module")
def default_release() -> list[Manifest]:
    return _installed({})


def _meta_settings(manifests: list[Manifest], **flags: int) -> MetaSettings:
    (container,) = of_kind(manifests, "StatefulSet", "meta")[0]["spec"]["template"]["spec"][
        "containers"
    ]
    (numbers,) = of_kind(manifests, "ConfigMap", "meta")
    assert container["envFrom"] == [{"configMapRef": {"name": numbers["metadata"]["name"]}}]
    return resolve_meta(flags, numbers["data"] | environment(container, "box-mq9-meta-0"))


@pytest.mark.parametrize(
    ("values", "numbers"),
    [
        (_brokers(1) | {"meta": {"replicas": 1}}, (1, 1, 0, 0)),
        (_brokers(2), (2, 1, 1, 1)),
        ({}, (3, 2, 1, 1)),
        (_brokers(9, podDisruptionBudget={"maxUnavailable": "50%"}), (3, 2, 1, 1)),
        (
            {
                "meta": {
                    "settings": {"min_in_sync": 3},
                    "podDisruptionBudget": {"maxUnavailable": 2},
                }
            },
            (3, 3, 0, 1),
        ),
        (
            _brokers(5, podDisruptionBudget={"maxUnavailable": 4})
            | {"meta": {"settings": {"replication_factor": 5}}},
            (5, 2, 3, 1),
        ),
    ],
)
def test_replication_and_budgets_follow_the_size(
    values: Manifest, numbers: tuple[int, ...]
) -> None:
    manifests = rendered(values)
    settings = _meta_settings(manifests)
    budgets = [
        of_kind(manifests, "PodDisruptionBudget", role)[0]["spec"]["maxUnavailable"]
        for role in ("broker", "meta")
    ]
    assert (settings.replication_factor, settings.min_in_sync, *budgets) == numbers
    assert settings.raise_replication


@pytest.mark.parametrize(
    ("values", "limits"),
    [
        ({}, (3, 2)),
        ({"settings": {"min_in_sync": 1}}, (3, 1)),
        ({"extraEnv": [{"name": "MQ9_META_REPLICATION_FACTOR", "value": "1"}]}, (1, 1)),
        (
            {
                "extraEnv": [
                    {
                        "name": "MQ9_META_REPLICATION_FACTOR",
                        "valueFrom": {"secretKeyRef": {"key": "a"}},
                    }
                ]
            },
            (0, 0),
        ),
    ],
)
def test_number_of_brokers_changes_no_pod(values: Manifest, limits: tuple[int, int]) -> None:
    charts = [
        rendered(_brokers(count) | {"meta": values, "stateless": {"replicas": 1}})
        for count in (1, 2, 5)
    ]
    one, two, five = (
        [
            each["spec"]["template"]
            for each in chart
            if each["kind"] in {"StatefulSet", "Deployment"}
        ]
        for chart in charts
    )
    assert one == two == five
    settings = _meta_settings(charts[0], replication_factor=1)
    assert (settings.replication_factor_max, settings.min_in_sync_max) == limits


@pytest.mark.parametrize("before", [_brokers(2), {"meta": {"settings": {"replication_factor": 2}}}])
def test_checks_know_the_installed_replication(before: Manifest) -> None:
    objects = _installed(before)
    assert upgraded(objects, _brokers(2))
    with pytest.raises(RejectedError, match="has 2 replicas"):
        upgraded(objects, _brokers(1))


@pytest.mark.parametrize(
    ("values", "text"),
    [
        (_brokers(1) | {"meta": {"settings": {"replication_factor": 3}}}, "no slot would accept"),
        (
            _brokers(1) | {"meta": {"extraEnv": [{"name": "MQ9_META_MIN_IN_SYNC", "value": "2"}]}},
            "no slot would accept",
        ),
        (SINGLE | {"stateless": {"replicas": 1}}, "need a cluster"),
        (_brokers(3, settings={"weight": 0}), "set stateless.replicas"),
        (
            _brokers(
                3, advertise="none", extraEnv=[{"name": "MQ9_CLIENT_ADVERTISE", "value": "a:1"}]
            ),
            "the same address",
        ),
        (
            _brokers(3, websocket={"enabled": True}, http={"enabled": True, "port": 8080}),
            "are both 8080",
        ),
        (
            {"stateless": {"autoscaling": {"enabled": True, "minReplicas": 11}}},
            "more than maxReplicas",
        ),
        ({"stateless": {"autoscaling": {"enabled": True}, "resources": {}}}, "requests.cpu"),
    ],
)
def test_contradicting_values_are_refused(values: Manifest, text: str) -> None:
    with pytest.raises(RejectedError, match=text):
        rendered(values)


@pytest.mark.parametrize(
    ("values", "text"),
    [
        (SINGLE, "Keep mode=cluster"),
        (_brokers(2), "has 3 replicas"),
        ({"broker": {"persistence": {"size": "30Gi"}}}, "--cascade=orphan"),
        (
            {"meta": {"persistence": {"storageClass": "fast"}}},
            "meta.persistence.storageClass cannot change",
        ),
        ({"broker": {"persistence": {"enabled": False}}}, "Keep true"),
        ({"fullnameOverride": "other"}, "Keep nameOverride"),
        ({"meta": {"settings": {"slots": 64}}}, "has 256 slots"),
        ({"meta": {"settings": {"disk_reserve": 2 << 30}}}, "always count as full"),
        ({"tls": {"cluster": {"existingSecret": "certificate"}}}, "cannot form a cluster"),
    ],
)
def test_harmful_upgrades_are_refused(
    default_release: list[Manifest], values: Manifest, text: str
) -> None:
    with pytest.raises(RejectedError, match=text):
        upgraded(default_release, values)
    assert upgraded(default_release, values | {"upgradeChecks": False})


def test_server_becomes_only_a_cluster_with_its_slots() -> None:
    with pytest.raises(RejectedError, match="has 256 slots"):
        upgraded(_installed(SINGLE), {"meta": {"settings": {"slots": 64}}})


def test_new_secret_may_be_the_next_step_of_a_rotation() -> None:
    def secret(name: str, token: str, alternate: str) -> Manifest:
        data = {"cluster-token": token, "cluster-token-alternate": alternate, "meta-secret": "bQ=="}
        return _object("Secret", name, data=data)

    old, new = "b2xk", "bmV3"
    release = [*_installed({"cluster": {"existingSecret": "step1"}}), secret("step1", old, new)]
    values = {"cluster": {"existingSecret": "next"}}
    assert upgraded([*release, secret("next", new, old)], values)
    with pytest.raises(RejectedError, match="Rotate it with the key cluster-token-alternate"):
        upgraded([*release, secret("next", new, "")], values)


def test_secret_of_the_cluster_changes_only_its_name(default_release: list[Manifest]) -> None:
    (data,) = [
        each["data"] for each in default_release if each["metadata"]["name"] == "box-mq9-cluster"
    ]
    values = {"cluster": {"existingSecret": "own"}}
    assert upgraded([*default_release, _object("Secret", "own", data=data)], values)
    with pytest.raises(RejectedError, match="meta-secret in own differs"):
        upgraded(
            [*default_release, _object("Secret", "own", data=data | {"meta-secret": "b3RoZXI="})],
            values,
        )


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (SINGLE, {}),
        (SINGLE, SINGLE),
        (_brokers(1), {}),
        ({}, _brokers(5, persistence={"size": "20480Mi"}) | CHANGED),
    ],
)
def test_growing_keeps_the_token_and_the_immutable_fields(
    before: Manifest, after: Manifest
) -> None:
    objects = _installed(before)
    manifests = upgraded(objects, after)
    assert of_kind(manifests, "Secret", "broker") == of_kind(
        [each for each in objects if each["kind"] == "Secret"], "Secret", "broker"
    )
    old, new = (of_kind(each, "StatefulSet", "broker")[0]["spec"] for each in (objects, manifests))
    assert all(old[key] == new[key] for key in ("selector", "serviceName", "podManagementPolicy"))
    assert not of_kind(manifests, "Pod", "drain-check")


def test_a_hook_changes_the_meta_nodes(default_release: list[Manifest]) -> None:
    def hook_for(replicas: int) -> Manifest:
        manifests = upgraded(default_release, {"meta": {"replicas": replicas}})
        (hook,) = of_kind(manifests, "Pod", "drain-check")
        return hook["spec"]["containers"][0]

    assert hook_for(1)["args"][:-2] == ["remove", "box-mq9-meta-1", "box-mq9-meta-2"]
    growing = hook_for(5)
    *words, nodes, asked, _ = growing["args"]
    assert words == ["add", "--no-wait"]
    running = [f"box-mq9-meta-{each}" for each in range(3)]
    assert [each.split(".")[0] for each in asked.removeprefix("--meta=").split(",")] == running
    assert list(parse_nodes(nodes.split(","))) == [f"box-mq9-meta-{each}" for each in range(5)]
    assert {"MQ9_META", "MQ9_CLUSTER_TOKEN"} <= {each["name"] for each in growing["env"]}


def test_volumes_of_an_earlier_installation_count() -> None:
    claims = [
        _object("PersistentVolumeClaim", f"data-box-mq9-meta-{number}") for number in range(2)
    ]
    assert upgraded(claims, {})
    assert upgraded([*claims, *_installed(SINGLE)], SINGLE)  # after the rollback of a conversion
    for values in (SINGLE, {"meta": {"replicas": 1}}):
        with pytest.raises(RejectedError, match="remain from an earlier cluster"):
            upgraded(claims, values)


def test_volumes_of_brokers_count_without_their_pods() -> None:
    claims = [
        _object("PersistentVolumeClaim", f"data-box-mq9-{name}")
        for name in ("meta-1", "broker-0", "broker-1")
    ]
    assert upgraded(claims, _brokers(2))
    with pytest.raises(RejectedError, match="has 2 replicas"):
        upgraded(claims, _brokers(1))


@pytest.mark.parametrize("role", ["broker", "meta"])
def test_rolling_update_needs_the_other_pods(role: str) -> None:
    objects = _installed({}, not_ready=f"box-mq9-{role}-0")
    with pytest.raises(RejectedError, match=f"not ready: box-mq9-{role}-0"):
        upgraded(objects, CHANGED)
    assert upgraded(objects, _brokers(4))  # restarts no pod
    # begins with the pod that is not ready
    assert upgraded(_installed({}, not_ready=f"box-mq9-{role}-2"), CHANGED)


@pytest.mark.anyio
async def test_hook_stops_the_removal_of_a_broker_without_a_drain(tmp_path: Path) -> None:
    (hook,) = of_kind(upgraded(_installed(_brokers(4)), {}), "Pod", "drain-check")
    (container,) = hook["spec"]["containers"]
    async with (
        MetaCluster(tmp_path, size=1, lease_s=60, session_s=120) as cluster,
        cluster.client() as client,
    ):
        await bootstrapped(cluster, brokers=3)
        (holder, *_) = (await client.view()).slots[0].replicas
        # the new broker gets no slot
        await client.admin(meta.AdminRequest(configure=meta.Configure(rebalance=False)))
        await client.register(register("box-mq9-broker-3"))
        env = {**os.environ, "PATH": program_path(), "MQ9_META": ",".join(cluster.addresses)}

        def check(*more: str) -> subprocess.CompletedProcess[str]:
            command = [*container["command"], *container["args"], *more]
            return subprocess.run(
                command, env=env, capture_output=True, text=True, timeout=60, check=False
            )

        refused = check()
        assert refused.returncode == 1
        assert "mq9-entrypoint cluster drain --wait box-mq9-broker-3" in refused.stderr
        for name in ("box-mq9-broker-3", holder):
            await client.admin(meta.AdminRequest(drain=meta.Drain(node=name)))
        assert check().returncode == 0
        assert f"drain --wait {holder}" in check(holder).stderr


@pytest.mark.parametrize(
    ("version", "metas", "is_refused"),
    [("0.10.0", 3, True), ("0.9.0", 3, True), ("0.10.0", 0, False), ("0.11.0", 3, False)],
)
def test_rolling_upgrade_comes_from_the_floor(
    default_release: list[Manifest], version: str, metas: int, is_refused: bool
) -> None:
    objects = deepcopy(default_release)
    (meta_nodes,) = of_kind(objects, "StatefulSet", "meta")
    meta_nodes["metadata"]["labels"]["app.kubernetes.io/version"] = version
    meta_nodes["spec"]["replicas"] = metas
    refusal = pytest.raises(RejectedError, match=f"Upgrade to release {FLOOR_RELEASE} first")
    with refusal if is_refused else nullcontext():
        assert upgraded(objects, CHANGED)
