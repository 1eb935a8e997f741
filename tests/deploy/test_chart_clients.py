"""How clients reach a release: brokers without storage, advertised addresses, and the pod of `helm test`."""

from typing import Any

import pytest

from mq9.common.config.settings import Settings, resolve
from tests.deploy.kube import kubernetes
from tests.deploy.rendering import (
    BUILDS_TOOLS,
    CHART,
    HELMS,
    POD_IP,
    Manifest,
    environment,
    of_kind,
    rendered,
    run,
    selects,
)

pytestmark = BUILDS_TOOLS
KINDS = ("StatefulSet", "Deployment")


def _template(manifests: list[Manifest], kind: str) -> Manifest:
    template: Manifest = of_kind(manifests, kind, "broker")[0]["spec"]["template"]
    return template


def _settings(manifests: list[Manifest], kind: str) -> Settings:
    return resolve({}, environment(_template(manifests, kind)["spec"]["containers"][0], "pod"))


def test_brokers_without_storage_have_an_address_and_no_volume() -> None:
    manifests = rendered(
        {
            "broker": {"settings": {"ack_wait_ms": 60_000, "weight": 50}},
            "tls": {"cluster": {"existingSecret": "tls"}},
            "stateless": {"replicas": 2, "settings": {"max_connections": 5}},
        }
    )
    storing, stateless = (_settings(manifests, kind) for kind in KINDS)
    assert (storing.weight, storing.first_broker) == (50, "box-mq9-broker-0")
    assert storing.max_connections != 5
    assert (stateless.weight, stateless.ack_wait_ms, stateless.max_connections) == (0, 60_000, 5)
    assert stateless.peer_advertise == f"{POD_IP}:9324"
    assert stateless.cluster_tls_name == "pod.box-mq9-broker.agents.svc.cluster.local"
    assert [each["name"] for each in _template(manifests, "Deployment")["spec"]["volumes"]] == [
        "tmp",
        "cluster-tls",
    ]


def test_both_kinds_share_the_service_but_not_the_budget() -> None:
    manifests = rendered({"stateless": {"autoscaling": {"enabled": True}}})
    labels = [_template(manifests, kind)["metadata"]["labels"] for kind in KINDS]
    shared = [
        {"matchLabels": each["spec"]["selector"]}
        for each in of_kind(manifests, "Service", "broker")
    ]
    shared += [
        each["spec"]["podSelector"] for each in of_kind(manifests, "NetworkPolicy", "broker")
    ]
    assert [[selects(selector, each) for each in labels] for selector in shared] == [
        [True, True]
    ] * 3
    budgets = {
        each["metadata"]["name"]: each["spec"]["selector"]
        for each in of_kind(manifests, "PodDisruptionBudget", "broker")
    }
    matches = {
        name: [selects(selector, each) for each in labels] for name, selector in budgets.items()
    }
    assert matches == {"box-mq9-broker": [True, False], "box-mq9-stateless": [False, True]}
    (deployment,), (scaler,) = (
        of_kind(manifests, "Deployment"),
        of_kind(manifests, "HorizontalPodAutoscaler"),
    )
    assert "replicas" not in deployment["spec"], (
        "an upgrade would overwrite the number of the autoscaler"
    )
    assert scaler["spec"]["scaleTargetRef"]["name"] == deployment["metadata"]["name"]


@pytest.mark.parametrize(
    ("broker", "address"),
    [
        ({"advertise": "none"}, "none.invalid:4222"),
        ({"advertise": "mq9.example.com:4222"}, "mq9.example.com:4222"),
        ({"extraEnv": [{"name": "MQ9_CLIENT_ADVERTISE", "value": "a:1"}]}, "a:1"),
    ],
)
def test_brokers_advertise_the_address_of_the_values(broker: Manifest, address: str) -> None:
    kafka = {"enabled": True, "advertise": "$(POD_NAME).example.com:9092"}
    manifests = rendered({"broker": {**broker, "kafka": kafka}, "stateless": {"replicas": 1}})
    assert [_settings(manifests, kind).client_advertise for kind in KINDS] == [address] * 2
    assert _settings(manifests, "StatefulSet").kafka_advertise == "pod.example.com:9092"


@pytest.mark.parametrize("tag", [20261228, 1.5, "1.10"])
def test_pod_of_the_test_runs_where_the_brokers_run(tag: Any) -> None:
    secrets, tolerations = [{"name": "registry"}], [{"operator": "Exists"}]
    values = {
        "enabled": True,
        "image": {"tag": tag},
        "imagePullSecrets": secrets,
        "broker": {"tolerations": tolerations},
    }
    spec = of_kind(rendered(values), "Pod", "test")[0]["spec"]
    assert (spec["imagePullSecrets"], spec["tolerations"]) == (secrets, tolerations)
    assert spec["containers"][0]["image"] == f"mq9:{tag}"
    assert spec["containers"][0]["resources"].keys() == {"requests", "limits"}


def test_all_brokers_can_advertise_one_kafka_address() -> None:
    manifests = rendered(
        {
            "broker": {"kafka": {"enabled": True, "advertise": "mq9:9092"}},
            "stateless": {"replicas": 1},
        }
    )
    assert {
        _settings(manifests, kind).kafka_advertise for kind in ("StatefulSet", "Deployment")
    } == {"mq9:9092"}


@pytest.mark.parametrize(
    ("kind", "advertise", "warns"),
    [("ClusterIP", "pods", False), ("LoadBalancer", "pods", True), ("NodePort", "none", False)],
)
def test_notes_warn_of_pods_that_clients_cannot_reach(
    kind: str, advertise: str, warns: bool
) -> None:
    values = f"service.type={kind},broker.advertise={advertise},auth.existingSecret=auth,cluster.existingSecret=cluster"
    command = (
        "install",
        "box",
        str(CHART),
        "--dry-run=server",
        "--disable-openapi-validation",
        "--set",
        values,
    )
    with kubernetes([]) as address:
        output = run(HELMS[0], *command, "--kube-apiserver", address)
    assert ("Set broker.advertise=none" in output) is warns


def test_service_mesh_need_not_guess_a_protocol() -> None:
    """Istio would wait for the client, but these servers speak first or use gRPC."""
    ports = [port for each in of_kind(rendered({}), "Service") for port in each["spec"]["ports"]]
    assert {(port["name"], port.get("appProtocol")) for port in ports} == {
        *((name, "tcp") for name in ("client", "peer", "api", "raft")),
        ("monitor", None),
    }
