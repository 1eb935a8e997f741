"""The Helm chart, rendered by Helm: the manifests for different values, and the values that it rejects."""

import base64
import json
import re
from pathlib import Path
from typing import Any

import pytest

from broker_node.cluster.membership.broker_session import LEAVE_S
from broker_node.cluster.membership.peer_status import PEERS_WAIT_S
from broker_node.cluster.node import NOTICE_S, SETTLE_S
from broker_node.process.server import FLUSH_S_MAX
from meta_service.settings import FIELDS as META_FIELDS
from meta_service.settings import parse_members
from meta_service.settings import resolve as resolve_meta
from mq9.common.config.settings import FIELDS, Settings, meta_addresses, resolve
from tests.deploy.kube import upgraded
from tests.deploy.rendering import (
    BUILDS_TOOLS,
    CHART,
    CHECK,
    HELMS,
    Manifest,
    RejectedError,
    environment,
    of_kind,
    pods,
    rendered,
    run,
    selects,
)
from tests.interop.programs import Program

COMPONENT = "app.kubernetes.io/component"
ROLLBACK = "rollback-check"
ANYBODY = "anybody"
ANYWHERE = "0.0.0.0"  # noqa: S104  # compared
DISK_S = 5  # time to commit the staged data after the last client is closed
TMP = {"name": "tmp", "mountPath": "/tmp"}  # noqa: S108  # the mount of an empty volume
pytestmark = BUILDS_TOOLS

EXPOSED: dict[str, Any] = {
    "tls": {
        "client": {"existingSecret": "client-tls", "verify": True},
        "cluster": {"existingSecret": "cluster-tls"},
    },
    "service": {
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "loadBalancerSourceRanges": ["10.0.0.0/8"],
    },
    "metrics": {"serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}}},
    "broker": {
        "replicas": 5,
        "antiAffinity": "hard",
        "zoneFromPodLabel": True,
        "websocket": {"enabled": True, "port": 8080},
        "kafka": {"enabled": True, "port": 9092},
        "mqtt": {"enabled": True, "port": 8883},
        "mqttWebsocket": {"enabled": True},
        "topologySpreadConstraints": [
            {
                "maxSkew": 1,
                "topologyKey": "topology.kubernetes.io/zone",
                "whenUnsatisfiable": "ScheduleAnyway",
            }
        ],
        "settings": {
            "ack_wait_ms": 60_000,
            "max_mailbox_bytes": 107_374_182_400,
            "lame_duck_grace_s": 2.5,
            "lame_duck_close_s": 4,
            "sync": False,
            "naming": "extended",
        },
        "extraEnv": [
            {
                "name": "MQ9_EMBEDDING_KEY",
                "valueFrom": {"secretKeyRef": {"name": "models", "key": "key"}},
            }
        ],
    },
    "meta": {
        "replicas": 5,
        "antiAffinity": "none",
        "settings": {"session_s": 6, "barrier_s": 0.25},
    },
    "networkPolicy": {"clientFrom": [{"namespaceSelector": {"matchLabels": {"agents": "yes"}}}]},
}
CASES: dict[str, dict[str, Any]] = {
    "defaults": {},
    "single": {"mode": "single"},
    "exposed": EXPOSED,
    "bare": {
        "auth": {"mode": "none"},
        "cluster": {"existingSecret": "own-secret"},
        "networkPolicy": {"enabled": False},
        "serviceAccount": {"create": False},
        "meta": {
            "replicas": 1,
            "persistence": {"enabled": False},
            "podDisruptionBudget": {"enabled": False},
        },
        "broker": {"persistence": {"enabled": False}},
    },
    "passwords": {
        "auth": {"mode": "password"},
        "networkPolicy": {"restrictEgress": False},
        "fullnameOverride": "mail",
    },
    "single-secured": {
        "mode": "single",
        "auth": {"mode": "password", "existingSecret": "own-secret"},
        "tls": {"client": {"existingSecret": "client-tls"}},
    },
}


@pytest.fixture(scope="module")
def charts() -> dict[str, list[Manifest]]:
    """The manifests of all cases in an empty cluster, without the hook for rollbacks. The strict checker has accepted them."""
    found = {name: upgraded([], values) for name, values in CASES.items()}
    return {
        name: [each for each in chart if each["metadata"]["labels"][COMPONENT] != ROLLBACK]
        for name, chart in found.items()
    }


@pytest.fixture(params=CASES)
def manifests(request: pytest.FixtureRequest, charts: dict[str, list[Manifest]]) -> list[Manifest]:
    return charts[request.param]


def _set(manifests: list[Manifest], component: str) -> Manifest:
    (stateful_set,) = of_kind(manifests, "StatefulSet", component)
    return stateful_set


def _container(manifests: list[Manifest], component: str) -> Manifest:
    container: Manifest = _set(manifests, component)["spec"]["template"]["spec"]["containers"][0]
    return container


def _broker_settings(manifests: list[Manifest], number: int = 0) -> Settings:
    name = f"{_set(manifests, 'broker')['metadata']['name']}-{number}"
    env = environment(_container(manifests, "broker"), name)
    assert not [
        each
        for each in env
        if each.startswith("MQ9_") and each.removeprefix("MQ9_").lower() not in FIELDS
    ]
    return resolve({}, env)


# --- Resources -------------------------------------------------------------------------------------------------------


def test_cluster_has_all_resources_for_two_stateful_sets(charts: dict[str, list[Manifest]]) -> None:
    kinds = sorted(each["kind"] for each in charts["defaults"])
    assert kinds == sorted(
        ["StatefulSet"] * 2
        + ["Service"] * 3
        + ["PodDisruptionBudget"] * 2
        + ["NetworkPolicy"] * 2
        + ["Secret"] * 2
        + ["ServiceAccount", "Pod", "ConfigMap"]
    )
    assert [_set(charts["defaults"], role)["spec"]["replicas"] for role in ("meta", "broker")] == [
        3,
        3,
    ]


def test_single_broker_has_no_meta_service(charts: dict[str, list[Manifest]]) -> None:
    kinds = sorted(each["kind"] for each in charts["single"])
    assert kinds == sorted(
        ["StatefulSet", "Service", "Service", "NetworkPolicy", "Secret", "ServiceAccount", "Pod"]
    )
    assert _set(charts["single"], "broker")["spec"]["replicas"] == 1
    assert _container(charts["single"], "broker")["args"] == ["server"]
    assert not _broker_settings(charts["single"]).node_id


def test_names_are_valid_and_unique_in_the_namespace(manifests: list[Manifest]) -> None:
    names = [(each["kind"], each["metadata"]["name"]) for each in manifests]
    assert len(names) == len(set(names))
    assert {each["metadata"]["namespace"] for each in manifests} == {"agents"}
    assert all(re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", name) for _, name in names)


# --- Consistency ------------------------------------------------------------------------------------------------------


def _selectors(each: Manifest) -> list[dict[str, str]]:
    """The pod labels that a manifest selects."""
    spec = each.get("spec", {})
    if each["kind"] == "Service":
        return [spec["selector"]]
    selectors = [spec[key]["matchLabels"] for key in ("selector", "podSelector") if key in spec]
    for direction, side in (("ingress", "from"), ("egress", "to")):
        peers = [peer for rule in spec.get(direction, []) for peer in rule.get(side, [])]
        selectors += [
            peer["podSelector"]["matchLabels"] for peer in peers if peer.get("podSelector")
        ]
    return selectors


def test_each_selector_matches_the_pods_of_one_role(manifests: list[Manifest]) -> None:
    labels = [labels for labels, _ in pods(manifests)]
    for each in manifests:
        if each["kind"] == "ServiceMonitor":
            continue
        for selector in _selectors(each):
            if selector[COMPONENT] == "drain-check":  # this pod exists only in an upgrade
                continue
            matches = sum(set(selector.items()) <= set(pod_labels.items()) for pod_labels in labels)
            assert matches == 1, (
                f"{each['kind']} {each['metadata']['name']} selects {matches} kinds of pods"
            )


def test_service_monitors_select_the_headless_services(charts: dict[str, list[Manifest]]) -> None:
    services = of_kind(charts["exposed"], "Service")
    monitors = of_kind(charts["exposed"], "ServiceMonitor")
    assert len(monitors) == 2
    for monitor in monitors:
        selector = set(monitor["spec"]["selector"]["matchLabels"].items())
        (service,) = [
            each for each in services if selector <= set(each["metadata"]["labels"].items())
        ]
        (endpoint,) = monitor["spec"]["endpoints"]
        assert endpoint["port"] in {port["name"] for port in service["spec"]["ports"]}
        assert endpoint["path"] == "/metrics"


def test_headless_services_publish_pods_before_they_are_ready(manifests: list[Manifest]) -> None:
    services = {each["metadata"]["name"]: each["spec"] for each in of_kind(manifests, "Service")}
    for each in of_kind(manifests, "StatefulSet"):
        spec = services[each["spec"]["serviceName"]]
        assert spec["clusterIP"] == "None"
        assert spec["publishNotReadyAddresses"]
        assert each["spec"]["podManagementPolicy"] == "Parallel"


def test_ports_match_the_settings_and_have_the_same_names(manifests: list[Manifest]) -> None:
    defaults = {
        "broker": {
            "client": FIELDS["port"],
            "monitor": FIELDS["monitor_port"],
            "peer": FIELDS["peer_port"],
        },
        "meta": {
            "api": META_FIELDS["port"],
            "raft": META_FIELDS["raft_port"],
            "monitor": META_FIELDS["monitor_port"],
        },
        "test": {},
    }
    named = {
        port["name"] for _, pod in pods(manifests) for port in pod["containers"][0].get("ports", [])
    }
    for labels, pod in pods(manifests):
        ports = {
            port["name"]: port["containerPort"] for port in pod["containers"][0].get("ports", [])
        }
        known = defaults[labels["app.kubernetes.io/component"]]
        others = {"websocket": 8080, "kafka": 9092, "mqtt": 8883, "mqtt-ws": 8083}
        assert {
            name: known[name].default for name in ports if name in known
        } | others == ports | others
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            handler = pod["containers"][0].get(probe, {})
            targets = [handler[how]["port"] for how in ("httpGet", "tcpSocket") if how in handler]
            assert set(targets) <= named
    for each in of_kind(manifests, "Service"):
        assert {port["targetPort"] for port in each["spec"]["ports"]} <= named
    for each in of_kind(manifests, "NetworkPolicy"):
        rules = [*each["spec"].get("ingress", []), *each["spec"].get("egress", [])]
        assert {port["port"] for rule in rules for port in rule["ports"]} <= named | {53}


def test_mounted_volumes_exist(manifests: list[Manifest]) -> None:
    for each in of_kind(manifests, "StatefulSet"):
        spec = each["spec"]["template"]["spec"]
        volumes = {volume["name"] for volume in spec["volumes"]}
        claims = {
            claim["metadata"]["name"] for claim in each["spec"].get("volumeClaimTemplates", [])
        }
        assert not volumes & claims
        assert {
            mount["name"] for mount in spec["containers"][0]["volumeMounts"]
        } == volumes | claims


def test_secrets_of_the_pods_are_created_or_configured(manifests: list[Manifest]) -> None:
    created = {each["metadata"]["name"]: set(each["data"]) for each in of_kind(manifests, "Secret")}
    configured = {"own-secret", "client-tls", "cluster-tls", "models"}
    for _, pod in pods(manifests):
        refs = [
            entry["valueFrom"]["secretKeyRef"]
            for entry in pod["containers"][0]["env"]
            if "secretKeyRef" in str(entry)
        ]
        assert not [
            ref
            for ref in refs
            if not ref.get("optional")
            if ref["name"] not in configured and ref["key"] not in created.get(ref["name"], ())
        ]
        volumes = [
            volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume
        ]
        assert set(volumes) <= configured


# --- Settings of the processes ----------------------------------------------------------------------------------------


def test_environment_of_the_brokers_is_valid(manifests: list[Manifest]) -> None:
    stateful = _set(manifests, "broker")
    peers = set()
    for number in range(stateful["spec"]["replicas"]):
        settings = _broker_settings(manifests, number)
        assert settings.host == settings.monitor_host == ANYWHERE
        peers.add(
            (
                settings.server_name,
                settings.node_id,
                settings.peer_advertise,
                settings.client_advertise,
            )
        )
        for file in (
            settings.tls_cert,
            settings.tls_ca,
            settings.cluster_tls_cert,
            settings.cluster_tls_ca,
        ):
            mounts = [
                mount["mountPath"] for mount in _container(manifests, "broker")["volumeMounts"]
            ]
            assert not file or str(Path(file).parent) in mounts
    assert len(peers) == stateful["spec"]["replicas"]


def test_environment_of_the_meta_nodes_is_valid(manifests: list[Manifest]) -> None:
    """The brokers must know the addresses of the meta nodes."""
    broker = _broker_settings(manifests)
    stateful = next(iter(of_kind(manifests, "StatefulSet", "meta")), None)
    assert bool(broker.node_id) == (stateful is not None)
    for number in range(stateful["spec"]["replicas"] if stateful else 0):
        assert stateful is not None
        env = environment(_container(manifests, "meta"), f"{stateful['metadata']['name']}-{number}")
        assert not [
            name for name in env if name.removeprefix("MQ9_META_").lower() not in META_FIELDS
        ]
        settings = resolve_meta({}, env)
        members = parse_members(settings)
        assert settings.token
        assert settings.secret
        assert len(members) == stateful["spec"]["replicas"]
        assert [member.api_address for member in members.values()] == meta_addresses(broker)
        domain = f".{stateful['spec']['serviceName']}.agents.svc.cluster.local"
        assert all(member.host == name + domain for name, member in members.items())


def test_settings_in_the_values_reach_the_processes(charts: dict[str, list[Manifest]]) -> None:
    settings = _broker_settings(charts["exposed"])
    configured = EXPOSED["broker"]["settings"]
    assert {name: getattr(settings, name) for name in configured} == configured
    assert settings.ws_port == 8080
    assert (settings.mqtt_host, settings.mqtt_port, settings.mqtt_ws_port) == (ANYWHERE, 8883, 8083)
    assert settings.tls_verify
    assert settings.embedding_key
    meta = resolve_meta({}, environment(_container(charts["exposed"], "meta"), "box-mq9-meta-0"))
    assert (meta.session_s, meta.barrier_s) == (6, 0.25)


def test_grace_period_is_long_enough_for_a_drain(manifests: list[Manifest]) -> None:
    """Before SIGKILL, there must be time for the pause before SIGTERM, the lame duck mode, all waits of a
    stop, and the disk."""
    settings = _broker_settings(manifests)
    spec = _set(manifests, "broker")["spec"]["template"]["spec"]
    command = spec["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert command[0] == "sleep"
    assert int(command[1]) >= 1, (
        "Kubernetes must remove the pod from the Services while the broker still accepts clients"
    )
    drain_s = int(command[1]) + settings.lame_duck_grace_s + settings.lame_duck_close_s
    stop_s = NOTICE_S + 2 * PEERS_WAIT_S + SETTLE_S + LEAVE_S + FLUSH_S_MAX
    assert spec["terminationGracePeriodSeconds"] >= drain_s + stop_s + DISK_S


def test_secrets_appear_only_as_references(manifests: list[Manifest]) -> None:
    secret = {env for env, field in _secret_names()}
    values = [
        base64.b64decode(value).decode()
        for each in of_kind(manifests, "Secret")
        for value in each["data"].values()
    ]
    for _, pod in pods(manifests):
        (container,) = pod["containers"]
        for entry in container["env"]:
            assert entry["name"] not in secret or "secretKeyRef" in entry["valueFrom"]
        visible = json.dumps(
            {**container, "env": [entry for entry in container["env"] if "value" in entry]}
        )
        assert not [value for value in values if len(value) > 8 and value in visible]


def _secret_names() -> list[tuple[str, str]]:
    brokers = [
        (f"MQ9_{name.upper()}", name) for name, field in FIELDS.items() if field.metadata["secret"]
    ]
    return brokers + [
        (f"MQ9_META_{name.upper()}", name)
        for name, field in META_FIELDS.items()
        if field.metadata["secret"]
    ]


# --- Pods -------------------------------------------------------------------------------------------------------------


def test_pods_have_minimal_privileges(manifests: list[Manifest]) -> None:
    for _, pod in pods(manifests):
        assert not pod["automountServiceAccountToken"]
        assert not pod["enableServiceLinks"], "otherwise Kubernetes sets MQ9_PORT to tcp://..."
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["runAsUser"] == pod["securityContext"]["fsGroup"] == 10001
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        for container in pod["containers"]:
            context = container["securityContext"]
            assert context["readOnlyRootFilesystem"]
            assert not context["allowPrivilegeEscalation"]
            assert context["capabilities"] == {"drop": ["ALL"]}
            assert TMP in container["volumeMounts"]


def test_probes_use_the_right_pages(manifests: list[Manifest]) -> None:
    for each in of_kind(manifests, "StatefulSet"):
        container = each["spec"]["template"]["spec"]["containers"][0]
        assert {"startupProbe", "livenessProbe", "readinessProbe"} <= container.keys()
        assert "requests" in container["resources"]
        assert container["readinessProbe"]["httpGet"]["path"] == "/healthz?in-sync=true"
        assert container["livenessProbe"]["httpGet"]["path"] in {"/varz", "/raftz"}, (
            "a restart does not help against a full disk or a lost majority"
        )


def _selected(manifests: list[Manifest], selector: Manifest) -> set[str]:
    """The roles of the pods that match a selector."""
    return {labels[COMPONENT] for labels, _ in pods(manifests) if selects(selector, labels)}


def _anti_affinity(stateful: Manifest) -> list[Manifest]:
    rules = stateful["spec"]["template"]["spec"].get("affinity", {}).get("podAntiAffinity", {})
    preferred = rules.get("preferredDuringSchedulingIgnoredDuringExecution", [])
    return [
        *rules.get("requiredDuringSchedulingIgnoredDuringExecution", []),
        *(each["podAffinityTerm"] for each in preferred),
    ]


def test_startup_probe_allows_a_slow_start(manifests: list[Manifest]) -> None:
    """Checking a store or receiving a snapshot can take minutes."""
    for each in of_kind(manifests, "StatefulSet"):
        probe = each["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
        assert probe["failureThreshold"] * probe["periodSeconds"] >= 300


def test_update_waits_only_for_the_readiness_probe(manifests: list[Manifest]) -> None:
    """Some versions of Kubernetes ignore minReadySeconds for parallel pods."""
    for each in of_kind(manifests, "StatefulSet"):
        assert each["spec"]["updateStrategy"] == {"type": "RollingUpdate"}
        assert "minReadySeconds" not in each["spec"]


def test_volumes_survive_the_release(manifests: list[Manifest]) -> None:
    for each in of_kind(manifests, "StatefulSet"):
        if each["spec"].get("volumeClaimTemplates"):
            assert each["spec"]["persistentVolumeClaimRetentionPolicy"] == {
                "whenDeleted": "Retain",
                "whenScaled": "Retain",
            }


def test_pods_prefer_different_zones(charts: dict[str, list[Manifest]]) -> None:
    for role in ("meta", "broker"):
        pod = _set(charts["defaults"], role)["spec"]["template"]["spec"]
        (spread,) = pod["topologySpreadConstraints"]
        assert spread["topologyKey"] == "topology.kubernetes.io/zone"
        assert spread["whenUnsatisfiable"] == "ScheduleAnyway"
        assert _selected(charts["defaults"], spread["labelSelector"]) == {role}


def test_lost_pod_blocks_no_eviction() -> None:
    lost = {"podDisruptionBudget": {"lostPods": [1]}}
    manifests = rendered({"broker": {"replicas": 4, **lost}})
    (budget,) = of_kind(manifests, "PodDisruptionBudget", "broker")
    assert (budget["spec"]["minAvailable"], "maxUnavailable" in budget["spec"]) == (2, False)
    assert budget["spec"]["selector"]["matchExpressions"][-1] == {
        "key": "statefulset.kubernetes.io/pod-name",
        "operator": "NotIn",
        "values": [f"{_set(manifests, 'broker')['metadata']['name']}-1"],
    }
    with pytest.raises(RejectedError, match="cannot have been rebuilt"):
        rendered({"broker": {"replicas": 3, **lost}})


def test_disruption_budgets_and_anti_affinity_follow_the_values(
    charts: dict[str, list[Manifest]],
) -> None:
    budgets = {
        role: of_kind(charts["defaults"], "PodDisruptionBudget", role)
        for role in ("broker", "meta")
    }
    for role, (budget,) in budgets.items():
        assert budget["spec"]["maxUnavailable"] == 1
        assert _selected(charts["defaults"], budget["spec"]["selector"]) == {role}
    assert len(of_kind(charts["bare"], "PodDisruptionBudget")) == 1
    affinity = {
        (case, role): _set(charts[case], role)["spec"]["template"]["spec"]
        .get("affinity", {})
        .get("podAntiAffinity", {})
        .keys()
        for case in ("defaults", "exposed")
        for role in ("meta", "broker")
    }
    soft, hard = (
        {"preferredDuringSchedulingIgnoredDuringExecution"},
        {"requiredDuringSchedulingIgnoredDuringExecution"},
    )
    assert affinity == {
        ("defaults", "meta"): soft,
        ("defaults", "broker"): soft,
        ("exposed", "broker"): hard,
        ("exposed", "meta"): set(),
    }


def _allowed(
    manifests: list[Manifest], role: str, direction: str
) -> dict[tuple[str, str | int], object]:
    """(protocol, port) -> the allowed peers: the roles of pods, ANYBODY, or the peers from the values."""
    (policy,) = of_kind(manifests, "NetworkPolicy", role)
    assert _selected(manifests, policy["spec"]["podSelector"]) == {role}
    allowed: dict[tuple[str, str | int], object] = {}
    for rule in policy["spec"][direction]:
        peers = rule.get("from" if direction == "ingress" else "to")
        is_of_pods = all(
            peer.keys() == {"podSelector"} and peer["podSelector"] for peer in peers or ()
        )
        roles = (
            {name for peer in peers or () for name in _selected(manifests, peer["podSelector"])}
            if is_of_pods
            else None
        )
        for port in rule["ports"]:
            key = (port.get("protocol", "TCP"), port["port"])
            assert key not in allowed, f"{key} twice"
            allowed[key] = ANYBODY if peers is None else roles or peers
    return allowed


def test_network_policies_allow_only_necessary_connections(
    charts: dict[str, list[Manifest]],
) -> None:
    cluster = charts["defaults"]
    namespace: list[Manifest] = [{"podSelector": {}}]
    dns: dict[tuple[str, str | int], object] = {("UDP", 53): ANYBODY, ("TCP", 53): ANYBODY}
    assert _allowed(cluster, "broker", "ingress") == {
        ("TCP", "client"): ANYBODY,
        ("TCP", "monitor"): namespace,
        ("TCP", "peer"): {"broker"},
    }
    assert _allowed(cluster, "broker", "egress") == {
        **dns,
        ("TCP", "peer"): {"broker"},
        ("TCP", "api"): {"meta"},
    }
    assert _allowed(cluster, "meta", "ingress") == {
        ("TCP", "api"): {"broker", "meta"},
        ("TCP", "raft"): {"meta"},
        ("TCP", "monitor"): namespace,
    }
    assert _allowed(cluster, "meta", "egress") == {
        **dns,
        ("TCP", "raft"): {"meta"},
        ("TCP", "api"): {"meta"},
    }
    assert _allowed(charts["single"], "broker", "ingress").keys() == {
        ("TCP", "client"),
        ("TCP", "monitor"),
    }
    assert _allowed(charts["single"], "broker", "egress") == dns
    exposed = _allowed(charts["exposed"], "broker", "ingress")
    assert (
        exposed["TCP", "client"]
        == exposed["TCP", "websocket"]
        == EXPOSED["networkPolicy"]["clientFrom"]
    )
    assert (
        exposed["TCP", "client"]
        == exposed["TCP", "kafka"]
        == exposed["TCP", "mqtt"]
        == exposed["TCP", "mqtt-ws"]
    )


def test_pods_of_one_role_prefer_different_machines(manifests: list[Manifest]) -> None:
    for each in of_kind(manifests, "StatefulSet"):
        for term in _anti_affinity(each):
            assert term["topologyKey"] == "kubernetes.io/hostname"
            assert _selected(manifests, term["labelSelector"]) == {
                each["metadata"]["labels"][COMPONENT]
            }


def test_network_policies_exist_unless_the_values_disable_them(
    charts: dict[str, list[Manifest]],
) -> None:
    kinds = {
        case: [each["spec"]["policyTypes"] for each in of_kind(charts[case], "NetworkPolicy")]
        for case in charts
    }
    assert kinds == {
        case: {"bare": [], "passwords": [["Ingress"]] * 2}.get(
            case, [["Ingress", "Egress"]] * (1 if "single" in case else 2)
        )
        for case in CASES
    }


# --- Values -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "path"),
    [
        ({"mode": "both"}, "/mode"),
        ({"meta": {"replicas": 2}}, "/meta/replicas"),
        ({"broker": {"replicas": 0}}, "/broker/replicas"),
        ({"broker": {"settings": {"no_such_setting": 1}}}, "/broker/settings"),
        ({"broker": {"settings": {"token": "plain text"}}}, "/broker/settings"),
        ({"broker": {"settings": {"ack_wait_ms": "long"}}}, "/broker/settings/ack_wait_ms"),
        ({"broker": {"settings": {"naming": "wild"}}}, "/broker/settings/naming"),
        ({"meta": {"settings": {"secret": "plain text"}}}, "/meta/settings"),
        ({"tls": {"client": {"verify": True}}}, "/tls/client/existingSecret"),
        ({"auth": {"mode": "token", "token": "plain text"}}, "/auth"),
        ({"broker": {"persistence": {"size": "big"}}}, "/broker/persistence/size"),
        ({"service": {"port": 70_000}}, "/service/port"),
        ({"image": {"digest": "latest"}}, "/image/digest"),
        ({"typo": 1}, "additional properties 'typo'"),
    ],
    ids=lambda value: json.dumps(value) if isinstance(value, dict) else "",
)
def test_invalid_values_are_rejected_with_their_path(values: dict[str, Any], path: str) -> None:
    with pytest.raises(RejectedError) as failure:
        rendered(values)
    assert path in str(failure.value)


@pytest.mark.parametrize("helm", HELMS, ids=lambda helm: helm.name)
def test_helm_lint_reports_no_problem(helm: Program) -> None:
    assert "0 chart(s) failed" in run(helm, "lint", str(CHART), "--strict")


def test_checker_rejects_invalid_manifests() -> None:
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "a"},
        "spec": {"containers": [{"name": "a", "image": "a"}]},
    }
    run(CHECK, "manifests", stdin=json.dumps(pod))
    changes: list[dict[str, Any]] = [
        {"spec": {"container": []}},
        {"kind": "Pot"},
        {"spec": {"containers": [{"name": 1}]}},
    ]
    for change in changes:
        with pytest.raises(RejectedError, match="document 1"):
            run(CHECK, "manifests", stdin=json.dumps({**pod, **change}))
