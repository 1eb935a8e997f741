"""The sources of settings, their order, and the errors for invalid values."""

from pathlib import Path
from typing import Any

import pytest

from mq9.common.config import limits
from mq9.common.config.settings import FIELDS, Settings, env, flag, meta_addresses, resolve
from mq9.errors import RequestError


def test_defaults_apply_without_any_source() -> None:
    assert resolve({}, {}) == Settings()


def test_flag_overrides_environment_overrides_file(tmp_path: Path) -> None:
    config = tmp_path / "mq9.toml"
    config.write_text('port = 1\nmonitor_port = 2\nuser = "file"\nping_interval_s = 7\n')
    environ = {"MQ9_PORT": "3", "MQ9_USER": "environment", "HOME": "/", "MQ9_UNRELATED": "x"}
    settings = resolve({"port": "4", "host": None}, environ, str(config))
    assert (settings.port, settings.monitor_port, settings.user, settings.ping_interval_s) == (
        4,
        2,
        "environment",
        7.0,
    )
    assert settings.host == Settings().host


def test_empty_environment_variable_is_a_value() -> None:
    assert resolve({}, {"MQ9_HOST": "", "MQ9_TOKEN": "t"}).host == ""


@pytest.mark.parametrize(
    ("text", "value"),
    [("1", True), ("TRUE", True), ("yes", True), ("on", True), ("0", False), ("False", False)],
)
def test_boolean_texts_are_parsed(text: str, value: bool) -> None:
    assert resolve({}, {"MQ9_TLS_VERIFY": text}).tls_verify is value


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("port", "x"),
        ("port", "1.5"),
        ("port", -1),
        ("port", 65_536),
        ("port", True),
        ("monitor_port", -2),
        ("max_payload", limits.PAYLOAD_BYTES_HARD_MAX + 1),
        ("max_payload", 0),
        ("max_connections", 0),
        ("write_deadline_s", 0),
        ("write_deadline_s", "nan"),
        ("ping_interval_s", "soon"),
        ("ping_interval_s", float("inf")),
        ("default_ttl_s", -1),
        ("dedup_window_s", 1),
        ("storage", "tape"),
        ("log_level", "loud"),
        ("tls_verify", "perhaps"),
        ("tls_verify", 2),
        ("host", 1),
    ],
)
def test_error_for_an_invalid_value_names_the_flag(name: str, value: Any) -> None:
    with pytest.raises(RequestError, match=flag(name)):
        resolve({name: value}, {})


@pytest.mark.parametrize(
    "name", [name for name, field in FIELDS.items() if field.metadata["secret"]]
)
def test_error_for_an_invalid_secret_does_not_contain_it(name: str, tmp_path: Path) -> None:
    config = tmp_path / "mq9.toml"
    config.write_text(f"{name} = true\n")
    with pytest.raises(RequestError, match=flag(name)) as failure:
        resolve({}, {}, str(config))
    assert "True" not in failure.value.text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("port = ", "settings file"),
        ("prot = 1", "no such setting: prot"),
        ("port = [1]", "--port"),
        ("port = 1.5", "--port"),
        ("port = 1\n\xff", "cannot read .*mq9.toml: line 2 is not UTF-8"),
    ],
)
def test_invalid_settings_file_is_rejected(tmp_path: Path, text: str, reason: str) -> None:
    config = tmp_path / "mq9.toml"
    config.write_bytes(text.encode("latin-1"))
    with pytest.raises(RequestError, match=reason):
        resolve({}, {}, str(config))


@pytest.mark.parametrize("end", ["\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_settings_file_as_editors_save_it(tmp_path: Path, encoding: str, end: str) -> None:
    config = tmp_path / "mq9.toml"
    config.write_bytes(f"# T\u00fcr\u2028port = 1{end}port = 4333{end}".encode(encoding))
    assert resolve({}, {}, str(config)) == Settings(port=4333)


def test_error_names_a_missing_settings_file(tmp_path: Path) -> None:
    with pytest.raises(RequestError, match=r"absent\.toml"):
        resolve({}, {}, str(tmp_path / "absent.toml"))


@pytest.mark.parametrize("name", FIELDS)
def test_every_default_is_a_valid_value(name: str) -> None:
    default = getattr(Settings(), name)
    assert resolve({name: default}, {env(name): "wrong"}) == Settings()
    if not isinstance(default, bool):
        assert resolve({}, {env(name): str(default)}) == Settings()


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"oauth_issuer": "https://id.example.org"}, "go together"),
        (
            {"oauth_issuer": "i", "oauth_audience": "mq9", "oauth_keys": "keys"},
            "needs --access-file",
        ),
        ({"access_file": "access", "node_id": "b1", "meta": "127.0.0.1:9323"}, "single broker"),
        ({"host": "10.0.0.1", "user": "u"}, "without credentials"),
        ({"host": "", "tls_cert": "c.pem"}, "without credentials"),
        ({"ws_host": "::", "ws_port": "0"}, "without credentials"),
        ({"kafka_host": "10.0.0.1", "kafka_port": "9092"}, "without credentials"),
        ({"kafka_host": "::", "kafka_port": "9092", "token": "t"}, "needs --kafka-advertise"),
        ({"kafka_advertise": "broker"}, "--kafka-advertise must be host:port"),
    ],
)
def test_contradicting_access_settings_are_rejected(values: dict[str, str], reason: str) -> None:
    with pytest.raises(RequestError, match=reason):
        resolve(values, {})


@pytest.mark.parametrize(
    "values",
    [
        {"password": "p"},
        {"token": "t"},
        {"access_file": "access"},
        {"tls_verify": "true"},
        {"open": "true"},
    ],
)
def test_broker_with_credentials_may_use_other_interfaces(values: dict[str, str]) -> None:
    assert (
        resolve({"host": "10.0.0.1", "ws_host": "10.0.0.1", "ws_port": "0", **values}, {}).host
        == "10.0.0.1"
    )


MEMBER = {"node_id": "b1", "meta": "127.0.0.1:9323, meta2:9323"}


def test_cluster_member_listens_on_localhost_by_default() -> None:
    settings = resolve(MEMBER, {})
    assert meta_addresses(settings) == ["127.0.0.1:9323", "meta2:9323"]
    assert (settings.peer_host, settings.peer_port) == ("127.0.0.1", 9324)


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"node_id": "b1"}, "go together"),
        ({"meta": "127.0.0.1:9323"}, "go together"),
        ({**MEMBER, "meta": "127.0.0.1"}, "--meta must be host:port"),
        ({**MEMBER, "meta": "h:70000"}, "--meta must be host:port"),
        ({**MEMBER, "peer_advertise": "host"}, "--peer-advertise"),
        ({**MEMBER, "client_advertise": ":4222"}, "--client-advertise"),
        ({**MEMBER, "peer_host": "10.0.0.1"}, "needs --cluster-token or --cluster-tls-cert"),
        ({**MEMBER, "peer_host": "example.org"}, "needs --cluster-token or --cluster-tls-cert"),
        ({**MEMBER, "peer_host": "::", "cluster_token": "t"}, "--peer-advertise"),
        ({**MEMBER, "cluster_tls_cert": "c.pem"}, "go together"),
        ({**MEMBER, "storage": "memory"}, "--storage lmdb"),
        ({**MEMBER, "zone": "z" * 300}, "at most"),
        ({**MEMBER, "weight": "-1"}, "--weight"),
    ],
)
def test_contradicting_cluster_settings_are_rejected(values: dict[str, str], reason: str) -> None:
    with pytest.raises(RequestError, match=reason):
        resolve(values, {})


@pytest.mark.parametrize(
    "values",
    [
        {"peer_host": "10.0.0.1", "cluster_token": "t"},
        {
            "peer_host": "10.0.0.1",
            "cluster_tls_cert": "c",
            "cluster_tls_key": "k",
            "cluster_tls_ca": "a",
        },
        {"peer_host": "::", "cluster_token": "t", "peer_advertise": "b1.example.org:9324"},
        {"peer_host": "::1"},
    ],
)
def test_authenticated_brokers_may_use_other_interfaces(values: dict[str, str]) -> None:
    assert resolve({**MEMBER, **values}, {}).node_id == "b1"


def test_variables_of_kubernetes_services_are_no_settings() -> None:
    links = {
        "MQ9_PORT": "tcp://10.0.0.7:4222",
        "MQ9_MQTT_PORT": "tcp://[fd00::7]:1883",
        "MQ9_SERVICE_HOST": "10.0.0.7",
    }
    assert resolve({}, links) == Settings()
    with pytest.raises(RequestError, match="--port must be a whole number"):
        resolve({}, {"MQ9_PORT": "nats://10.0.0.7:4222"})
