"""Each setting that the chart accepts lets the servers start: the rendered pods go to the real parsers of the settings.

A run of Helm takes long. So the parser first sorts the values. The chart must accept the good ones, which go into few runs, and
must refuse each bad one.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

import pytest
import yaml

from broker_node.access.oauth import TokenVerifier
from broker_node.cli.servers import workers
from meta_service import settings as meta_settings
from mq9.common.config import settings as broker_settings
from mq9.errors import Mq9Error, error
from mq9.testing.clock import ManualClock
from scripts.helm_schema import SCHEMA
from tests.deploy.rendering import (
    BUILDS_TOOLS,
    CHART,
    HELMS,
    KUBERNETES,
    Manifest,
    RejectedError,
    environment,
    of_kind,
    rendered,
    run,
)

pytestmark = BUILDS_TOOLS
# of the variables in the Dockerfile, the chart replaces all others
IMAGE = {"MQ9_METRICS_PORT": "9090"}
OAUTH = {
    "oauth_issuer": "https://issuer.invalid",
    "oauth_audience": "mq9",
    "oauth_keys": "https://issuer.invalid/keys",
}
TEXTS = {
    "archive": ["s3://bucket/prefix", "s3:///prefix"],
    "ws_advertise": ["[::1]:443", "host:70000"],
    "webhook_networks": [
        "10.0.0.0/8, LocalHost,fd00::/8 ::1 192.168.0.0/255.255.0.0",
        "10.0.0.256",
        "10.0.0.0/33",
        "a:b",
    ],
    "proxy_networks": ["10.0.0.0/8, fd00::1", "balancer"],
    "zone": ["é" * 129],
}
NUMBERS = {"workers": [2], "metrics_port": [4222, 8222, 9324]}
EXACT_MAX = 1 << 53  # Helm reads all numbers as floats
# The parser accepts these values, and no pod could work with them.
USELESS = {("weight", 0), ("workers", 64), ("disk_reserve", EXACT_MAX)}


class Role(NamedTuple):
    """A section of the values, in one mode."""

    key: str
    mode: str = "cluster"

    def values(self, settings: Manifest) -> Manifest:
        return {
            "mode": self.mode,
            self.key: {
                "settings": settings,
                **({"replicas": 1} if self.key == "stateless" else {}),
            },
        }


ROLES = [Role("broker", "single"), Role("meta"), Role("broker"), Role("stateless")]


def _render(values: Manifest) -> list[Manifest]:
    """With one version of Helm. Other tests compare the versions."""
    text = run(
        HELMS[-1],
        "template",
        "box",
        str(CHART),
        "--kube-version",
        KUBERNETES,
        "-f",
        "-",
        stdin=json.dumps(values),
    )
    return [each for each in yaml.load_all(text, yaml.CSafeLoader) if each]


def _process(role: Role, manifests: list[Manifest]) -> tuple[str, dict[str, str]]:
    """The command and the variables of the first pod."""
    kind = "Deployment" if role.key == "stateless" else "StatefulSet"
    (owner,) = of_kind(manifests, kind, "meta" if role.key == "meta" else "broker")
    (container,) = owner["spec"]["template"]["spec"]["containers"]
    shared = of_kind(manifests, "ConfigMap", "meta")[0]["data"] if "envFrom" in container else {}
    (command,) = container["args"]
    return command, IMAGE | shared | environment(container, f"{owner['metadata']['name']}-0")


def _start(command: str, variables: Mapping[str, str]) -> Any:
    """The checks of a start that need no file. Returns the settings."""
    if command == "meta":
        return meta_settings.resolve({}, variables)
    settings = broker_settings.resolve({}, variables)
    if settings.workers > 1:
        workers._check(settings)
        workers._check_access_file(settings)
    if settings.oauth_issuer:
        TokenVerifier(settings, ManualClock(), lambda: None)
    ports = [
        value
        for name in broker_settings.FIELDS
        if name.endswith("_port")
        if (value := getattr(settings, name)) > 0
    ]
    if not settings.node_id:
        ports.remove(settings.peer_port)
    if len({settings.port, *ports}) <= len(ports):
        raise error("INVALID_REQUEST", reason="a port is used twice")
    return settings


@cache
def _defaults(role: Role) -> tuple[str, dict[str, str]]:
    return _process(role, _render(role.values({})))


def _is_valid(role: Role, settings: Manifest) -> bool:
    command, variables = _defaults(role)
    prefix = "MQ9_META_" if command == "meta" else "MQ9_"
    try:
        _start(
            command,
            variables | {prefix + name.upper(): str(value) for name, value in settings.items()},
        )
    except Mq9Error:
        return False
    return not USELESS.intersection(settings.items())


def _schema(role: Role) -> Manifest:
    section = "meta" if role.key == "meta" else "broker"
    properties: Manifest = json.loads(SCHEMA.read_text())["properties"][section]["properties"][
        "settings"
    ]["properties"]
    return properties


def _candidates(role: Role) -> Iterator[tuple[str, Any]]:
    """Values that the schema permits, for each setting."""
    # The chart derives these from other values: see test_chart_upgrades.py.
    derived = {
        "replication_factor",
        "min_in_sync",
        *(["weight"] if role.key == "stateless" else []),
    }
    for name, rule in _schema(role).items():
        if "minimum" in rule:
            values = [rule["minimum"], min(rule["maximum"], EXACT_MAX), *NUMBERS.get(name, ())]
        else:
            values = rule.get("enum") or (
                [False, True] if rule["type"] == "boolean" else ["", "text", *TEXTS.get(name, ())]
            )
        if name not in derived:
            yield from ((name, value) for value in values)


def _batches(role: Role) -> list[Manifest]:
    """All valid values, in few sets that are valid as a whole."""
    batches: list[Manifest] = []
    for name, value in _candidates(role):
        if not _is_valid(role, {name: value}) or (role.key, name) == (
            "stateless",
            "catch_up_wait_s",
        ):
            continue
        batch = next(
            (
                each
                for each in batches
                if name not in each and _is_valid(role, each | {name: value})
            ),
            None,
        )
        if batch is None:
            batches.append({name: value})
        else:
            batch[name] = value
    return batches


@pytest.mark.parametrize("role", ROLES, ids="-".join)
def test_valid_settings_reach_the_process(role: Role) -> None:
    batches = _batches(role)
    assert len({name for batch in batches for name in batch}) >= len(_schema(role)) - 4
    for batch in batches:
        settings = _start(*_process(role, _render(role.values(batch))))
        assert settings == replace(settings, **batch)


@pytest.mark.parametrize(
    "role",
    [*ROLES[:2], *(pytest.param(each, marks=pytest.mark.long) for each in ROLES[2:])],
    ids="-".join,
)
def test_settings_that_stop_the_process_are_refused(role: Role) -> None:
    invalid = [
        (name, value) for name, value in _candidates(role) if not _is_valid(role, {name: value})
    ]
    assert invalid
    for name, value in invalid:
        if (role.key, name) != ("stateless", "disk_reserve"):  # it has no disk
            with pytest.raises(RejectedError, match=name):
                _render(role.values({name: value}))


@pytest.mark.parametrize("role", ROLES[:2], ids="-".join)
def test_numbers_outside_their_range_are_refused(role: Role) -> None:
    rules = {
        name: rule for name, rule in _schema(role).items() if rule["type"] in {"integer", "number"}
    }
    for end, factor, step in (("minimum", 1, -1), ("maximum", 2, 0)):
        settings = {name: factor * rule[end] + step for name, rule in rules.items()}
        assert not [name for name, value in settings.items() if _is_valid(role, {name: value})]
        with pytest.raises(RejectedError) as refusal:
            _render(role.values(settings))
        assert not [name for name in settings if f"/settings/{name}'" not in str(refusal.value)]


def _broker(mode: str = "single", **values: Any) -> Manifest:
    return {"mode": mode, "broker": values}


def _variable(name: str, value: str = "") -> list[Manifest]:
    return [
        {
            "name": name,
            **(
                {"value": value}
                if value
                else {"valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}}
            ),
        }
    ]


@pytest.mark.parametrize(
    "values",
    [
        _broker(
            settings={"workers": 4, "access_file": "/var/lib/mq9/access", **OAUTH},
            kafka={"enabled": True},
        ),
        _broker("cluster", settings={"zone": "a", **OAUTH}, zoneFromPodLabel=True),
        _broker(
            "cluster",
            settings=OAUTH | {"oauth_audience": ""},
            extraEnv=_variable("MQ9_OAUTH_AUDIENCE"),
        ),
        _broker(
            "cluster",
            settings=OAUTH | {"oauth_client_id": "console", "oauth_scopes": "openid groups"},
            extraEnv=_variable("MQ9_OAUTH_CLIENT_SECRET"),
        ),
        _broker(settings={"metrics_port": -1}, http={"enabled": True, "port": 9090}),
        {
            "federation": {
                "name": "eu",
                "peers": {"us": "tls://[::1]", "asia": ""},
                "existingSecret": "key",
            }
        },
    ],
)
def test_settings_work_together(values: Manifest) -> None:
    assert (
        _start(*_process(Role("broker"), _render(values))).monitor_host in broker_settings.WILDCARDS
    )


@pytest.mark.parametrize(
    ("values", "text"),
    [
        (_broker(settings={"workers": 2, "storage": "memory"}), "needs a disk"),
        (_broker("cluster", settings={"oauth_client_id": "console"}), "needs oauth_issuer"),
        (_broker(settings=OAUTH), "needs broker.settings.access_file"),
        (
            _broker("cluster", settings=OAUTH | {"oauth_keys": "http://issuer.invalid"}),
            "must begin with https://",
        ),
        (_broker("cluster", extraEnv=_variable("MQ9_WORKERS", "2")), "only for mode=single"),
        (_broker("cluster", advertise="host:99999"), "broker.advertise must be"),
        (_broker(http={"enabled": True, "port": 9090}), "are both 9090"),
        (_broker(http={"enabled": True}) | {"service": {"port": 8081}}, "service.port"),
        (_broker(resources={"requests": {"memory": "4Gi"}}), "more than its limit"),
        (
            _broker(extraVolumeMounts=[{"name": "keys", "mountPath": "/keys"}]),
            "not in broker.extraVolumes",
        ),
        (
            {"meta": {"extraEnv": _variable("MQ9_META_LEASE_S", "600")}},
            "1.5 x lease_s, which is 900",
        ),
        ({"stateless": {"replicas": 1, "settings": {"workers": 2}}}, "stateless.settings.workers"),
        ({"federation": {"name": "user"}}, "Choose another name"),
        ({"federation": {"name": "eu", "peers": {"eu": ""}}}, "which is this cluster"),
        (
            {
                "federation": {
                    "name": "eu",
                    "peers": {"us": "tls://host:port"},
                    "existingSecret": "key",
                }
            },
            "federation.peers.us",
        ),
    ],
)
def test_settings_that_contradict_each_other_are_refused(values: Manifest, text: str) -> None:
    with pytest.raises(RejectedError, match=text):
        _render(values)


def test_reused_values_may_have_an_empty_edition() -> None:
    """`helm upgrade --reuse-values` brings the defaults of the installed chart."""
    assert rendered({"edition": ""})
    with pytest.raises(RejectedError, match="edition"):
        rendered({"edition": "0.8"})
