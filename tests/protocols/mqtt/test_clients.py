"""Unmodified MQTT clients: paho, mqtt.js and the mosquitto tools. Also over WebSocket, and with client certificates."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

import mq9
from tests.interop.programs import Program, prepare
from tests.protocols.mqtt.paho_device import HOST, TIMEOUT_S, VERSIONS, Device
from tests.support.certificates import Authority, Pair, client_context
from tests.support.server import ServerProcess

pytestmark = pytest.mark.interop
GRANTS: Final = """\
user sensor certificate=sensor.example.org
sensor may publish, subscribe, send, receive, manage >
sensor never subscribe secret
"""
MQTT_JS: Final = Program(
    "mqtt.js",
    "js",
    ("node", "npm"),
    (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
    command=("node", "{source}/device.mjs"),
    root=Path(__file__).parent,
)
MQTT_JS_LINES: Final = [
    "PREFIX/live/state on qos=1 retained",
    "PREFIX/live/0 grüß qos=0",
    "PREFIX/live/1 grüß qos=1",
    "PREFIX/live/2 grüß qos=2",
    "PREFIX/live/large 300000 bytes qos=1",
    "PREFIX/live/will gone qos=1",
    "$mq9/PREFIX/critical stop qos=1",
    "PREFIX/queued while offline qos=1",
]
each_version = pytest.mark.parametrize("version", VERSIONS)
needs_tools = pytest.mark.skipif(
    not shutil.which("mosquitto_sub"), reason="mosquitto_sub is missing (Debian: mosquitto-clients)"
)


class ServerWithCertificate(NamedTuple):
    """A server, and the certificate that its clients need."""

    server: ServerProcess
    authority: Authority | None = None
    pair: Pair | None = None

    def port(self, *, websocket: bool = False) -> int:
        return self.server.mqtt_ws_port if websocket else self.server.mqtt_port

    def device(
        self,
        name: str,
        version: str = "5.0",
        *,
        is_persistent: bool = False,
        websocket: bool = False,
    ) -> Device:
        device = Device(
            name,
            self.port(websocket=websocket),
            version=version,
            is_persistent=is_persistent,
            websocket=websocket,
        )
        return (
            device.with_tls(client_context(self.authority, self.pair)) if self.authority else device
        )

    def agent(self) -> mq9.SyncClient:
        return mq9.connect_sync(
            self.server.url,
            tls=client_context(self.authority, self.pair) if self.authority else None,
        )

    def tool(self, name: str, version: str, *arguments: str) -> list[str]:
        """The command line of a mosquitto tool."""
        command = [
            f"mosquitto_{name}",
            "-h",
            HOST,
            "-p",
            str(self.port()),
            "-V",
            version.replace(".0", "").replace(".", ""),
        ]
        if self.pair:
            command += [
                "--cafile",
                str(self.pair.ca),
                "--cert",
                str(self.pair.cert),
                "--key",
                str(self.pair.key),
            ]
        return [*command, *arguments]


@pytest.fixture
def plain(shared_mqtt: ServerProcess) -> ServerWithCertificate:
    return ServerWithCertificate(shared_mqtt)


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerWithCertificate]:
    directory = tmp_path_factory.mktemp("secure")
    authority = Authority(directory)
    (directory / "access").write_text(GRANTS)
    values: dict[str, Any] = {
        "tls_verify": True,
        "access_file": directory / "access",
        **authority.issue("broker").settings(),
    }
    server = ServerProcess(
        directory, mqtt_port=0, mqtt_ws_port=0, embedding="none", **values
    ).start()
    yield ServerWithCertificate(
        server, authority, authority.issue("sensor", hosts=["sensor.example.org"])
    )
    assert server.stop() == 0
    server.check_log()


@pytest.fixture(params=["plain", pytest.param("secure", marks=pytest.mark.slow)])
def site(request: pytest.FixtureRequest) -> ServerWithCertificate:
    found: ServerWithCertificate = request.getfixturevalue(request.param)
    return found


def run(command: list[str]) -> list[str]:
    """The lines that a program prints."""
    done = subprocess.run(
        command, capture_output=True, encoding="utf-8", timeout=TIMEOUT_S, check=False
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return done.stdout.splitlines()


@each_version
@pytest.mark.parametrize("websocket", [False, True], ids=["tcp", "websocket"])
def test_paho_gets_its_messages_with_each_qos(
    site: ServerWithCertificate, own_name: str, version: str, *, websocket: bool
) -> None:
    payload = bytes(range(256)) * 400
    with site.device(own_name, version, websocket=websocket) as device:
        assert device.subscribe(f"{own_name}/+/v1.2 beta", 2) == 2
        for qos in (0, 1, 2):
            assert device.publish(f"{own_name}/{qos}/v1.2 beta", payload, qos) == 0
            (message,) = device.take()
            assert (message.topic, message.qos, message.payload) == (
                f"{own_name}/{qos}/v1.2 beta",
                qos,
                payload,
            )


@each_version
def test_returning_device_gets_the_emergency_stop_first(
    site: ServerWithCertificate, own_name: str, version: str
) -> None:
    device = site.device(own_name, version, is_persistent=True)
    with site.agent() as agent, site.device(f"{own_name}-app") as app:
        agent.mailbox_create(own_name)
        with device:
            assert [
                device.subscribe(pattern) for pattern in (f"{own_name}/news", f"$mq9/{own_name}/+")
            ] == [1, 1]
        agent.send(own_name, "update", priority="low")
        for number in range(40):
            app.publish(f"{own_name}/news", str(number))
        agent.send(own_name, "stop", priority="critical")
    with device:
        news = [f"{own_name}/news {number}" for number in range(40)]
        assert device.texts(42) == [
            f"$mq9/{own_name}/critical stop",
            *news,
            f"$mq9/{own_name}/low update",
        ]
    assert device.connects == [(0, False), (0, True)]


def test_paho_gets_a_response_with_its_properties(
    site: ServerWithCertificate, own_name: str
) -> None:
    pairs = [("unit", "°C"), ("room", "1"), ("unit", "K")]
    with site.device(own_name) as device, site.device(f"{own_name}-service") as service:
        service.subscribe(f"{own_name}/ask")
        device.subscribe(f"{own_name}/answer")
        device.publish(
            f"{own_name}/ask",
            "?",
            ResponseTopic=f"{own_name}/answer",
            CorrelationData=b"\0\r\n\xff",
            UserProperty=pairs,
        )
        asked = vars(service.take()[0].properties)
        service.publish(asked["ResponseTopic"], "21", CorrelationData=asked["CorrelationData"])
        (answer,) = device.take()
    assert asked["UserProperty"] == pairs
    assert (answer.payload, vars(answer.properties)["CorrelationData"]) == (b"21", b"\0\r\n\xff")


@pytest.mark.slow
@pytest.mark.parametrize(("version", "forbidden"), [("3.1.1", 0x80), ("5.0", 0x87)])
def test_certificate_decides_what_paho_may_do(
    secure: ServerWithCertificate, own_name: str, version: str, forbidden: int
) -> None:
    assert secure.authority is not None
    with secure.device(own_name, version) as device:
        assert [device.subscribe(pattern) for pattern in ("public", "secret")] == [1, forbidden]
    stranger = secure._replace(
        pair=secure.authority.issue("stranger", hosts=["stranger.example.org"])
    )
    with stranger.device(own_name, version) as device:
        assert device.connects[0][0] in (0x86, 0x87)  # wrong credentials, or not authorized


@each_version
@needs_tools
def test_mosquitto_tools_use_sessions_and_mailboxes(
    site: ServerWithCertificate, own_name: str, version: str
) -> None:
    session = site.tool(
        "sub", version, "-c", "-i", own_name, "-q", "2", "-v", "-t", f"{own_name}/queued/#"
    )
    assert run([*session, "-E"]) == []
    with site.agent() as agent:
        agent.mailbox_create(own_name)
        for topic, *options in (
            (f"{own_name}/queued/a", "2"),
            (f"{own_name}/state", "1", "-r"),
            (f"$mq9/{own_name}/urgent", "1"),
        ):
            run(site.tool("pub", version, "-t", topic, "-m", "hello", "-q", *options))
        assert [(each.payload, each.priority) for each in agent.fetch(own_name)] == [
            (b"hello", "urgent")
        ]
    assert run([*session, "-C", "1"]) == [f"{own_name}/queued/a hello"]
    assert run(site.tool("sub", version, "-t", f"{own_name}/+", "-C", "1", "-F", "%t %r %p")) == [
        f"{own_name}/state 1 hello"
    ]
    assert run(
        site.tool("sub", version, "-t", f"$mq9/{own_name}/#", "-q", "1", "-C", "1", "-v")
    ) == [f"$mq9/{own_name}/urgent hello"]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("scheme", "version"), [("mqtt", "4"), ("ws", "5"), ("mqtts", "5"), ("wss", "4")]
)
def test_mqtt_js_works_as_a_device(
    request: pytest.FixtureRequest, own_name: str, scheme: str, version: str
) -> None:
    command = prepare(MQTT_JS)
    site: ServerWithCertificate = request.getfixturevalue(
        "secure" if scheme in ("mqtts", "wss") else "plain"
    )
    with site.agent() as agent:
        agent.mailbox_create(own_name)
    files = map(str, (site.pair.ca, site.pair.cert, site.pair.key) if site.pair else ())
    url = f"{scheme}://{HOST}:{site.port(websocket=scheme.startswith('ws'))}"
    assert run([*command, url, version, own_name, *files]) == MQTT_JS_LINES
