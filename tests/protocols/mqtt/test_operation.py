"""What operators have for MQTT clients: `mq9 mqtt`, the monitoring pages, the metrics, and `mq9 cluster up`."""

import json
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.passwords import hash_password
from broker_node.maintenance.cluster_files import assign_ports, load, prepare
from mq9.cli.common import exits
from tests.cli.cluster_up import end, start
from tests.cli.conftest import Cli
from tests.protocols.mqtt.raw import Dial, RawDevice
from tests.support.server import ServerProcess

TOKEN = "token-of-the-operator"
QUEUE_MAX = 3


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("operation")
    users = "".join(
        f"user {name} password={hash_password('secret')}\n" for name in ("north", "south")
    )
    (directory / "access").write_text(f"{users}anyone may publish, subscribe, receive >\n")
    settings: dict[str, Any] = {
        "token": TOKEN,
        "access_file": str(directory / "access"),
        "max_mailbox_messages": QUEUE_MAX,
    }
    server = ServerProcess(directory, mqtt_port=0, monitor_port=0, **settings).start()
    yield server
    assert server.stop() == 0
    server.check_log()


@pytest.fixture
def operator(broker: ServerProcess) -> Cli:
    cli = Cli(broker.url)
    cli.env["MQ9_TOKEN"] = TOKEN
    return cli


def _persistent(device: RawDevice, client_id: str, user: str = "north") -> RawDevice:
    return device.connect(
        client_id, user=user, password=b"secret", is_clean=False, session_expiry_s=3600
    )


def _leave(device: RawDevice, client_id: str, operator: Cli) -> None:
    """The broker closes the socket before it has stored the end of the connection."""
    device.disconnect()
    while operator.ok("mqtt", "info", client_id, "--json").json["connected"]:
        pass


def _get(broker: ServerProcess, path: str) -> str:
    with urllib.request.urlopen(broker.monitor_url + path, timeout=60) as reply:  # noqa: S310  # the server of this test
        return str(reply.read().decode())


def _metrics(broker: ServerProcess) -> dict[str, float]:
    return {
        name: float(value)
        for name, value in re.findall(
            r"^mq9_mqtt_(\w+) (\S+)$", _get(broker, "/metrics"), re.MULTILINE
        )
    }


def test_operator_sees_a_full_queue_and_removes_it(
    broker: ServerProcess, operator: Cli, dial: Dial, own_name: str
) -> None:
    before = _metrics(broker)
    device = _persistent(dial(broker), own_name)
    device.subscribe(f"{own_name}/#", qos=1)
    _leave(device, own_name, operator)
    sender = dial(broker).connect(f"to-{own_name}", user="south", password=b"secret")
    for level, priority in (
        ("old", "low"),
        ("v1.2", "low"),
        ("a b", "normal"),
        ("stop", "critical"),
    ):
        sender.publish(f"{own_name}/{level}", b"payload", user=(("mq9-priority", priority),))

    (listed,) = operator.ok("mqtt", "ls", own_name.upper()).lines
    assert listed.split("\t")[:4] == [own_name, "north", "offline", "3"]
    found = operator.ok("mqtt", "info", own_name, "--json").json
    assert found["filters"] == [{"filter": f"{own_name}/#", "qos": 1}]
    waiting = [
        (each["topic"].removeprefix(own_name), each["priority"], each["bytes"])
        for each in found["next"]
    ]
    assert waiting == [("/stop", "critical", 7), ("/a b", "normal", 7), ("/v1.2", "low", 7)]
    assert 3000 < found["expires_at"] - found["next"][0]["created_at"] <= 3601
    assert f"{own_name}/stop\tcritical" in operator.ok("mqtt", "info", own_name).out

    now = _metrics(broker)
    assert [
        now[name] - before[name]
        for name in ("sessions", "queued_messages_total", "dropped_messages_total")
    ] == [1, 4, 1]
    assert min(now["connections"], now["sessions_offline"], now["filters"]) >= 1
    page = json.loads(_get(broker, "/varz"))["mqtt"]
    assert (page["port"], page["sessions"], page["dropped_messages"]) == (
        broker.mqtt_port,
        now["sessions"],
        now["dropped_messages_total"],
    )
    (row,) = [
        each
        for each in json.loads(_get(broker, "/connz"))["connections"]
        if each.get("mqtt_client") == f"to-{own_name}"
    ]
    assert (row["type"], row["version"], row["in_msgs"]) == ("mqtt", "5.0", 4)
    assert own_name not in _get(broker, "/mailz?sort=messages"), "this page needs no login"

    operator.ok("mqtt", "rm", own_name)
    gone = operator("mqtt", "info", own_name)
    assert (gone.code, own_name in gone.err) == (exits.NOT_FOUND, True)
    assert not _persistent(dial(broker), own_name).connack.has_session


@pytest.mark.slow
def test_removal_ends_only_the_session_of_one_user(
    broker: ServerProcess, operator: Cli, dial: Dial, own_name: str
) -> None:
    north, south = (_persistent(dial(broker), own_name, user) for user in ("north", "south"))
    _persistent(dial(broker), f"{own_name}-longer")
    assert "select one of 'north', 'south' with --of" in operator("mqtt", "rm", own_name).err
    operator.ok("mqtt", "rm", own_name, "--of", "north")
    north.until_closed()
    assert south.flush() == []
    left = operator.ok("mqtt", "ls", own_name, "--json").json["sessions"]
    assert [(each["client_id"], each["user"], each["connected"]) for each in left] == [
        (own_name, "south", True),
        (f"{own_name}-longer", "north", True),
    ]


def test_only_operators_see_sessions_and_no_token(
    broker: ServerProcess, operator: Cli, dial: Dial, own_name: str
) -> None:
    address = operator.ok("mailbox", "create", own_name, "--private").out.strip()
    assert _persistent(dial(broker), own_name).subscribe(f"$mq9/{address}/+", qos=1) == [1]
    found = operator.ok("mqtt", "info", own_name, "--json").json
    assert found["filters"] == [{"filter": f"$mq9/{address.partition('~')[0]}/+", "qos": 1}]
    assert "$mqtt" not in operator.ok("mailbox", "ls", "--all").out
    user = Cli(broker.url)
    user.env |= {"MQ9_USER": "north", "MQ9_PASSWORD": "secret"}
    for command in (("mqtt", "ls"), ("mailbox", "info", f"$mailboxes.{found['id']}")):
        assert user(*command, "--json").json["code"] == "FORBIDDEN"


# --- A cluster on one machine -------------------------------------------------------------------------------------------


def test_local_cluster_keeps_and_continues_its_ports(tmp_path: Path) -> None:
    def ports(brokers: int, first: int | None) -> list[int | None]:
        files = prepare(tmp_path, brokers=brokers, metas=1, port=None)
        assign_ports(files, "mqtt", first)
        files.save()
        return [each.get("mqtt") for each in load(tmp_path).brokers.values()]

    assert ports(2, None) == [None, None]
    assert ports(2, 1883) == [1883, 1884]
    assert ports(3, None) == [1883, 1884, 1885]
    free = ports(3, 0)
    more = ports(4, None)
    assert (more[:3], len(set(more) - {None, 1883, 1884, 1885})) == (free, 4)
    assert ports(4, -1) == [None] * 4


@pytest.mark.slow
def test_sessions_of_a_local_cluster_are_in_one_list(tmp_path: Path) -> None:
    """The port in the environment is that of the first broker: the others would not start with the same one."""
    quick: dict[str, Any] = {
        "MQ9_EMBEDDING": "none",
        "MQ9_DISK_RESERVE": "0",
        "MQ9_LAME_DUCK_GRACE_S": "0",
        "MQ9_LAME_DUCK_CLOSE_S": "0",
    }
    up = start(tmp_path / "cluster", nodes=2, MQ9_MQTT_PORT="0", **quick)
    try:
        files = load(up.directory)
        cli = Cli(files.client_urls["broker1"])
        cli.env["MQ9_TOKEN"] = up.ok("console", "--key").out.strip()
        names = [f"device-{number}" for number in range(8)]  # in slots of both brokers
        for number, name in enumerate(names):
            with RawDevice(files.brokers[f"broker{number % 2 + 1}"]["mqtt"]) as device:
                device.connect(name, is_clean=False, session_expiry_s=3600)
                assert device.subscribe("all", qos=1) == [1]
        cli.ok("mqtt", "rm", names.pop(), "--timeout", "60")
        assert [
            each["client_id"]
            for each in cli.ok("mqtt", "ls", "--json", "--timeout", "60").json["sessions"]
        ] == names
    finally:
        end(up)
