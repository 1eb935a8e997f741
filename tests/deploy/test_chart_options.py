"""The optional parts of the Helm chart: ids of the pods, volumes, the console behind an Ingress, alerts, the dashboard, and the
way to the store of the archive."""

import json
from typing import Any

import pytest
import yaml

from mq9.common.config.settings import resolve
from scripts.helm_files import COPIES, ROOT
from tests.deploy.rendering import (
    BUILDS_TOOLS,
    Manifest,
    RejectedError,
    environment,
    of_kind,
    pods,
    rendered,
)

ARCHIVE: dict[str, Any] = {"archive": "s3://audit/mq9"}
pytestmark = BUILDS_TOOLS


def _broker(manifests: list[Manifest]) -> Manifest:
    (stateful_set,) = of_kind(manifests, "StatefulSet", "broker")
    spec: Manifest = stateful_set["spec"]["template"]["spec"]
    return spec


def _rules(manifests: list[Manifest], direction: str) -> list[Manifest]:
    (policy,) = of_kind(manifests, "NetworkPolicy", "broker")
    rules: list[Manifest] = policy["spec"][direction]
    return rules


def test_openshift_can_assign_the_ids() -> None:
    """OpenShift rejects pods with ids outside the range of their namespace. The other rules remain."""
    manifests = rendered(
        {"podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None}}
    )
    contexts = [pod["securityContext"] for _, pod in pods(manifests)]
    assert len(contexts) == 3
    for context in contexts:
        assert context == {
            "runAsNonRoot": True,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        }


def test_all_pods_use_other_ids() -> None:
    manifests = rendered({"podSecurityContext": {"runAsUser": 2000, "fsGroup": 3000}})
    ids = [
        [pod["securityContext"][name] for name in ("runAsUser", "runAsGroup", "fsGroup")]
        for _, pod in pods(manifests)
    ]
    assert ids == [[2000, 10001, 3000]] * 3


def test_brokers_mount_additional_volumes() -> None:
    volume, mount = (
        {"name": "aws", "secret": {"secretName": "store"}},
        {"name": "aws", "mountPath": "/tmp/.aws"},  # noqa: S108
    )
    spec = _broker(rendered({"broker": {"extraVolumes": [volume], "extraVolumeMounts": [mount]}}))
    assert volume in spec["volumes"]
    assert mount in spec["containers"][0]["volumeMounts"]


@pytest.mark.parametrize(
    ("value", "name", "port"),
    [
        ("mqtt", "mqtt", 1883),
        ("mqttWebsocket", "mqtt-ws", 8083),
        ("amqp", "amqp", 5672),
        ("http", "http", 8081),
    ],
)
def test_clients_reach_the_port_of_their_protocol(value: str, name: str, port: int) -> None:
    """The connection passes the load balancer and the network policy. Each port works without the others."""
    manifests = rendered(
        {"broker": {value: {"enabled": True}}, "service": {"type": "LoadBalancer"}}
    )
    (service,) = [
        each["spec"]
        for each in of_kind(manifests, "Service")
        if each["spec"].get("type") == "LoadBalancer"
    ]
    assert service["ports"][1:] == [{"name": name, "port": port, "targetPort": name}]
    assert _rules(manifests, "ingress")[0] == {"ports": [{"port": "client"}, {"port": name}]}
    container = _broker(manifests)["containers"][0]
    assert {"name": name, "containerPort": port} in container["ports"]
    settings = resolve({}, environment(container, "box-mq9-broker-0"))
    assert getattr(settings, f"{name.removesuffix('-ws')}_host") == settings.host
    ports = {
        "mqtt": settings.mqtt_port,
        "mqtt-ws": settings.mqtt_ws_port,
        "amqp": settings.amqp_port,
        "http": settings.http_port,
    }
    assert ports == dict.fromkeys(ports, -1) | {name: port}
    assert ("box-mq9" in settings.http_allowed_hosts.split(",")) is (name == "http")


def test_console_is_available_behind_an_ingress() -> None:
    """The request passes the Ingress, the Service, the network policy and the check of the host name."""
    ingress = {
        "enabled": True,
        "host": "mq9.example.com",
        "className": "nginx",
        "tlsSecret": "console-tls",
    }
    broker = {"settings": {"monitor_allowed_hosts": "prometheus.example.com"}}
    manifests = rendered({"console": {"ingress": ingress}, "broker": broker})
    (rule,) = of_kind(manifests, "Ingress")[0]["spec"]["rules"]
    (path,) = rule["http"]["paths"]
    assert (path["path"], path["pathType"]) == ("/console", "Prefix")
    backend = path["backend"]["service"]
    (service,) = [
        each
        for each in of_kind(manifests, "Service")
        if each["metadata"]["name"] == backend["name"]
    ]
    (port,) = service["spec"]["ports"]
    assert (rule["host"], backend["port"]["name"], port["targetPort"]) == (
        "mq9.example.com",
        port["name"],
        "monitor",
    )
    (stateful_set,) = of_kind(manifests, "StatefulSet", "broker")
    assert service["spec"]["selector"] == stateful_set["spec"]["selector"]["matchLabels"]
    settings = resolve({}, environment(_broker(manifests)["containers"][0], "box-mq9-broker-0"))
    assert settings.monitor_allowed_hosts == "mq9.example.com,prometheus.example.com"
    (allowed,) = [
        each["from"]
        for each in _rules(manifests, "ingress")
        if each["ports"] == [{"port": "monitor"}]
    ]
    controller = {
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "ingress-nginx"}}
    }
    assert allowed == [{"podSelector": {}}, controller]


def test_ingress_needs_a_host_name() -> None:
    """Without one, brokers would reject all requests, because they check the host name."""
    with pytest.raises(RejectedError, match="/console/ingress/host"):
        rendered({"console": {"ingress": {"enabled": True}}})


def test_alerts_and_dashboard_are_those_of_deploy() -> None:
    metrics = {
        "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
        "dashboard": {"enabled": True},
    }
    manifests = rendered({"metrics": metrics})
    (rule,) = of_kind(manifests, "PrometheusRule")
    assert rule["spec"] == yaml.safe_load((ROOT / "deploy" / "alerts.yml").read_text())
    assert rule["metadata"]["labels"]["release"] == "prometheus"
    (dashboard,) = of_kind(manifests, "ConfigMap", "broker")
    assert json.loads(dashboard["data"]["mq9.json"]) == json.loads(
        (ROOT / "deploy" / "grafana-dashboard.json").read_text()
    )
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"


def test_chart_has_the_current_alerts_and_dashboard() -> None:
    """If this test fails, run `make docs`."""
    for source, copy in COPIES.items():
        assert copy.read_bytes() == source.read_bytes()


@pytest.mark.parametrize(
    ("endpoint", "port"),
    [
        ("", 443),
        ("https://s3.example.com", 443),
        ("http://minio.storage:9000", 9000),
        ("http://store.example.com/path", 80),
    ],
)
def test_archive_can_reach_its_store(endpoint: str, port: int) -> None:
    env = [{"name": "AWS_ENDPOINT_URL", "value": endpoint}] if endpoint else []
    egress = _rules(rendered({"broker": {"settings": ARCHIVE, "extraEnv": env}}), "egress")
    assert egress[-1] == {"ports": [{"port": port}]}
    agent = [{"ipBlock": {"cidr": cidr}} for cidr in ("169.254.170.23/32", "fd00:ec2::23/128")]
    assert egress[-2] == {"ports": [{"port": 80}], "to": agent}, "for EKS Pod Identity"
    assert egress[:-2] == _rules(rendered({}), "egress")


def test_service_has_only_the_fields_of_its_type() -> None:
    fields = {
        "nodePort": 30_000,
        "externalTrafficPolicy": "Local",
        "loadBalancerClass": "a",
        "loadBalancerSourceRanges": ["::/0"],
    }
    (spec,) = [
        each["spec"]
        for each in of_kind(rendered({"service": fields}), "Service")
        if "type" in each["spec"]
    ]
    assert not fields.keys() & {*spec, *spec["ports"][0]}
