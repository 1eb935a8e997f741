"""docker-compose.yml: Compose accepts it, the settings of the processes are valid, and the processes work
together."""

import json
import os
import socket
import stat
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from broker_node.installed import FOLDERS
from meta_service.settings import FIELDS as META_FIELDS
from meta_service.settings import parse_members
from meta_service.settings import resolve as resolve_meta
from mq9.common.config.settings import FIELDS, meta_addresses, resolve
from mq9.errors import RequestError
from tests.cli.conftest import Cli
from tests.deploy.composition import (
    BROKERS,
    COMPOSE,
    ENTRYPOINT,
    HEALTHY_S,
    METAS,
    ROOT,
    Composition,
    image_environment,
    services,
)
from tests.deploy.rendering import CHECK, RejectedError, builds_tools, run
from tests.support.extensions import needs

if "protocols.mqtt" in FOLDERS:
    from broker_node.protocols.mqtt.wire.packets import V3, Connect
    from tests.protocols.mqtt.raw import written

CLUSTER = {"keys", "balancer", *METAS, *BROKERS}


@pytest.fixture(scope="module")
def plain() -> dict[str, dict[str, Any]]:
    """The services without any environment variables."""
    return services({})


# --- Compose -----------------------------------------------------------------------------------------------------------


@builds_tools
@pytest.mark.parametrize(
    ("profiles", "expected"),
    [
        ((), CLUSTER),
        (("agent",), CLUSTER | {"agent"}),
        (("prometheus",), CLUSTER | {"prometheus"}),
        (("single",), {"single"}),
    ],
    ids=["up", "agent", "prometheus", "single"],
)
def test_compose_starts_the_services_of_a_profile(
    profiles: tuple[str, ...], expected: set[str]
) -> None:
    project = json.loads(run(CHECK, "compose", str(COMPOSE), *profiles))
    assert project["services"].keys() == expected
    published = [
        (port["host_ip"], port["published"])
        for service in project["services"].values()
        for port in service.get("ports", [])
    ]
    assert {host for host, _ in published} == {"127.0.0.1"}
    assert len(published) == len(set(published))


@builds_tools
def test_documented_down_includes_every_service(plain: dict[str, dict[str, Any]]) -> None:
    """`down` removes only the services of the selected profiles."""
    assert 'docker compose --profile "*" down' in COMPOSE.read_text()
    assert json.loads(run(CHECK, "compose", str(COMPOSE), "*"))["services"].keys() == plain.keys()


@builds_tools
def test_compose_rejects_an_invalid_file(tmp_path: Path) -> None:
    broken = tmp_path / "docker-compose.yml"
    for right, wrong in (
        ("    ports: [", "    port: ["),
        ("meta1: { condition", "meta9: { condition"),
    ):
        assert right in COMPOSE.read_text()
        broken.write_text(COMPOSE.read_text().replace(right, wrong, 1))
        with pytest.raises(RejectedError):
            run(CHECK, "compose", str(broken), "cluster")


# --- Content ----------------------------------------------------------------------------------------------------------


def test_every_variable_is_a_setting(plain: dict[str, dict[str, Any]]) -> None:
    settings = {f"MQ9_{name.upper()}" for name in FIELDS} | {
        f"MQ9_META_{name.upper()}" for name in META_FIELDS
    }
    named = {
        name for service in plain.values() for name in service.get("environment", {})
    } | image_environment().keys()
    # of the agent
    assert not {name for name in named if name.removesuffix("_FILE") not in settings} - {
        "MQ9_URL",
        "HOME",
    }


def test_image_needs_credentials_or_to_be_open() -> None:
    with pytest.raises(RequestError, match="MQ9_OPEN=true"):
        resolve({}, image_environment())
    assert resolve({}, image_environment() | {"MQ9_OPEN": "true"}).open


def test_file_contains_no_secret(plain: dict[str, dict[str, Any]]) -> None:
    secret = {f"MQ9_{name.upper()}" for name, field in FIELDS.items() if field.metadata["secret"]}
    secret |= {
        f"MQ9_META_{name.upper()}"
        for name, field in META_FIELDS.items()
        if field.metadata["secret"]
    }
    for service in plain.values():
        assert not [
            name
            for name, value in service.get("environment", {}).items()
            if name in secret and value
        ]
        assert "--" not in str(service.get("command"))


def test_containers_have_minimal_privileges(plain: dict[str, dict[str, Any]]) -> None:
    for name, service in plain.items():
        assert service["cap_drop"] == ["ALL"], name
        assert service["security_opt"] == ["no-new-privileges:true"], name
        assert service.get("read_only") or name == "prometheus"
        assert not {"privileged", "user", "pid"} & service.keys()


def test_brokers_start_after_the_meta_nodes_are_healthy(plain: dict[str, dict[str, Any]]) -> None:
    for name in METAS:
        assert plain[name]["depends_on"] == {
            "keys": {"condition": "service_completed_successfully"}
        }
    for name in BROKERS:
        assert plain[name]["depends_on"] == {
            meta: {"condition": "service_healthy"} for meta in METAS
        }
        settings = resolve(
            {}, {**image_environment(), **plain[name]["environment"], "MQ9_CLUSTER_TOKEN": "token"}
        )
        time_s = settings.lame_duck_grace_s + settings.lame_duck_close_s
        assert int(plain[name]["stop_grace_period"].removesuffix("s")) >= time_s + 15


@pytest.mark.parametrize(
    "file", [COMPOSE, ROOT / "deploy" / "compose-federation.yml"], ids=["cluster", "federation"]
)
def test_existing_image_is_neither_built_nor_pulled(file: Path) -> None:
    """With `build`, Compose would overwrite the tag. With the default, it would ask Docker Hub for a missing one."""
    own = [
        service for service in services({"MQ9_VERSION": "old"}, file).values() if "build" in service
    ]
    assert {(service["image"], service["pull_policy"]) for service in own} == {("mq9:old", "never")}


def test_members_of_the_cluster_are_healthy_with_their_data(
    plain: dict[str, dict[str, Any]],
) -> None:
    for name in (*METAS, *BROKERS):
        check = plain[name]["healthcheck"]
        assert check["test"][-1] == "--in-sync"
        assert int(check["interval"].removesuffix("s")) >= 30, (
            "each check costs the engine tens of milliseconds"
        )


def test_each_process_has_its_own_volume(plain: dict[str, dict[str, Any]]) -> None:
    volumes = [
        volume
        for name in (*METAS, *BROKERS, "single")
        for volume in plain[name]["volumes"]
        if "keys" not in volume
    ]
    volumes.remove("single:/var/lib/mq9-single")  # the first broker copies it
    assert len(set(volumes)) == 7
    assert {volume.partition(":")[2] for volume in volumes} == {"/var/lib/mq9"}
    assert {volume.partition(":")[0] for volume in volumes} < yaml.safe_load(COMPOSE.read_text())[
        "volumes"
    ].keys()


def test_all_processes_use_the_same_meta_nodes(plain: dict[str, dict[str, Any]]) -> None:
    addresses = set()
    for name in METAS:
        env = {
            **image_environment(),
            **plain[name]["environment"],
            "MQ9_META_SECRET": "s",
            "MQ9_META_TOKEN": "t",
        }
        settings = resolve_meta({}, env)
        assert settings.node == name
        assert {node: member.host for node, member in parse_members(settings).items()} == {
            node: node for node in METAS
        }
        addresses.add(tuple(member.api_address for member in parse_members(settings).values()))
    for name in BROKERS:
        broker = resolve(
            {}, {**image_environment(), **plain[name]["environment"], "MQ9_CLUSTER_TOKEN": "t"}
        )
        assert (broker.node_id, broker.peer_advertise) == (name, f"{name}:{broker.peer_port}")
        assert f"{broker.client_advertise}:{broker.port}" in plain[name]["ports"]
        addresses.add(tuple(meta_addresses(broker)))
    assert len(addresses) == 1


def test_prometheus_reads_all_processes(plain: dict[str, dict[str, Any]]) -> None:
    jobs = yaml.safe_load((ROOT / "deploy" / "prometheus.yml").read_text())["scrape_configs"]
    assert {job["metrics_path"] for job in jobs} == {"/metrics"}
    targets = [
        target for job in jobs for group in job["static_configs"] for target in group["targets"]
    ]
    brokers = [f"{name}:{FIELDS['monitor_port'].default}" for name in BROKERS]
    assert targets == brokers + [f"{name}:{META_FIELDS['monitor_port'].default}" for name in METAS]
    for prefix, names in (("MQ9", BROKERS), ("MQ9_META", METAS)):
        assert [
            plain[name]["environment"][f"{prefix}_MONITOR_ALLOWED_HOSTS"] for name in names
        ] == list(names)


# --- Processes --------------------------------------------------------------------------------------------------------


def test_keys_are_generated_once_and_private(composition: Composition) -> None:
    keys = {path.name: path.read_text() for path in composition.keys.iterdir()}
    assert keys.keys() == {"cluster-token", "meta-secret"}
    assert len(set(keys.values())) == 2
    assert {len(text) for text in keys.values()} == {64}
    assert {stat.S_IMODE(path.stat().st_mode) for path in composition.keys.iterdir()} == {0o600}
    composition.make_keys()
    assert {path.name: path.read_text() for path in composition.keys.iterdir()} == keys


@pytest.mark.parametrize(
    ("protocol", "first"), [("mqtt", 1883), ("amqp", 5672), ("http", 8080), ("kafka", 9092)]
)
def test_each_broker_publishes_its_own_port(
    composition: Composition, protocol: str, first: int
) -> None:
    composition.use_protocol(protocol)
    for port, name in (*enumerate(BROKERS, first), (first, "single")):
        service = composition.services[name]
        settings = resolve(
            {}, {**image_environment(), **service["environment"], "MQ9_CLUSTER_TOKEN": "t"}
        )
        assert getattr(settings, f"{protocol}_host") == settings.host
        assert service["ports"][-1] == f"127.0.0.1:{port}:{getattr(settings, f'{protocol}_port')}"
        assert settings.kafka_advertise == (f"127.0.0.1:{port}" if protocol == "kafka" else "")


@pytest.mark.parametrize("name", [*BROKERS, "single"])
def test_single_sign_on_reaches_each_broker(plain: dict[str, dict[str, Any]], name: str) -> None:
    issuer = "https://issuer.invalid"
    given = {"MQ9_OAUTH_ISSUER": issuer, "MQ9_OAUTH_KEYS": f"{issuer}/keys"}
    added = services(given, ROOT / "deploy" / "compose-sso.yml")[name]["environment"]
    secrets = {"MQ9_CLUSTER_TOKEN": "t", "MQ9_TOKEN": "t"}
    settings = resolve({}, image_environment() | plain[name]["environment"] | added | secrets)
    assert (settings.oauth_issuer, settings.oauth_client_id) == (issuer, "mq9")


def test_environment_variables_override_generated_keys(tmp_path: Path) -> None:
    composition = Composition(tmp_path, MQ9_CLUSTER_TOKEN="own token", MQ9_META_SECRET="own secret")
    assert composition.environment("meta1")["MQ9_META_TOKEN"] == "own token"
    assert composition.environment("meta1")["MQ9_META_SECRET"] == "own secret"
    assert composition.environment("broker1")["MQ9_CLUSTER_TOKEN"] == "own token"


def test_added_meta_nodes_have_the_settings_of_the_others() -> None:
    first = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["x-meta-environment"]
    added = yaml.safe_load((ROOT / "deploy" / "compose-meta5.yml").read_text())["x-environment"]
    del first["MQ9_META_MEMBERS"], added["MQ9_META_JOIN"]
    assert added == first


def test_alternates_reach_meta_nodes_and_brokers(tmp_path: Path) -> None:
    names = ("CLUSTER_TOKEN", "META_SECRET", "TOKEN", "PASSWORD")
    composition = Composition(tmp_path, **{f"MQ9_{name}_ALTERNATE": name for name in names})
    meta, broker = composition.environment("meta1"), composition.environment("broker1")
    assert meta["MQ9_META_TOKEN_ALTERNATE"] == "CLUSTER_TOKEN"
    assert meta["MQ9_META_SECRET_ALTERNATE"] == "META_SECRET"
    for name in ("CLUSTER_TOKEN", "TOKEN", "PASSWORD"):
        assert broker[f"MQ9_{name}_ALTERNATE"] == name


@pytest.mark.slow
def test_meta_nodes_are_healthy_after_their_election(composition: Composition) -> None:
    composition.spawn("meta1").read_line()
    assert not composition.is_healthy("meta1"), "a single meta node has no majority"
    for name in METAS[1:]:
        composition.spawn(name).read_line()
    composition.wait_healthy(*METAS)
    composition.processes["meta2"].stop()
    assert not composition.is_healthy("meta2")


@pytest.mark.slow
@needs("protocols.mqtt")
def test_single_broker_is_healthy_and_stores_messages(composition: Composition) -> None:
    composition.use_protocol("mqtt")
    process = composition.spawn("single")
    process.read_line()
    process.drain_output()
    composition.wait_healthy("single")
    url = f"nats://{composition.addresses['single']}:4222"
    _exchange_message(composition, [url, url, url])
    with socket.create_connection((composition.addresses["single"], 1883), HEALTHY_S) as device:
        device.sendall(written(Connect(V3, "device", is_clean=True, keep_alive_s=0), V3))
        assert device.recv(4, socket.MSG_WAITALL) == b"\x20\x02\0\0"


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_three_brokers_behave_like_one_broker(composition: Composition) -> None:
    composition.up()
    _exchange_message(
        composition, [f"nats://{composition.addresses[name]}:4222" for name in BROKERS]
    )
    # docker compose exec broker1 mq9-entrypoint cluster status
    status = subprocess.run(
        [str(ENTRYPOINT), "cluster", "status", "--json"],
        env=composition.environment("broker1"),
        capture_output=True,
        text=True,
        timeout=HEALTHY_S,
        check=False,
    )
    assert status.returncode == 0, status.stderr
    assert {broker["id"] for broker in json.loads(status.stdout)["brokers"]} == set(BROKERS)


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_three_brokers_with_certificates(composition: Composition) -> None:
    composition.use_certificates()
    composition.up()
    _exchange_message(
        composition, [f"nats://{composition.addresses[name]}:4222" for name in BROKERS]
    )


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_cluster_gets_the_data_of_the_single_broker(composition: Composition) -> None:
    single = composition.spawn("single")
    single.read_line()
    Cli(f"nats://{composition.addresses['single']}:4222").ok("mailbox", "create", "orders")
    assert single.stop() == 0
    # the second mount of the volume
    (composition.directory / "broker1-single").symlink_to("single")
    composition.up()
    Cli(f"nats://{composition.addresses['broker2']}:4222").ok(
        "mailbox", "info", "orders", "--timeout", "60"
    )
    assert composition.spawn("single").wait(HEALTHY_S) == 1
    assert "a cluster has copied the data" in single.log


def _exchange_message(composition: Composition, urls: list[str]) -> None:
    """Create a mailbox on the first broker, send on the second, fetch and acknowledge on the third, with the
    command line."""
    commands = [
        ["mailbox", "create", "a.box"],
        ["send", "a.box", "hello"],
        ["fetch", "a.box", "--group", "g", "--deliver", "earliest", "--ack", "--raw"],
    ]
    outputs = []
    for url, command in zip(urls, commands, strict=True):
        done = subprocess.run(
            ["mq9", *command],
            env={
                **os.environ,
                "PATH": composition.environment("single")["PATH"],
                "PYTHONPATH": str(ROOT),
                "MQ9_URL": url,
            },
            capture_output=True,
            text=True,
            timeout=HEALTHY_S,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        outputs.append(done.stdout.strip())
    assert outputs[2] == "hello"
