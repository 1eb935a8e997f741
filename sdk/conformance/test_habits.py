"""Workers that cannot begin, and the habits of single languages."""

import os
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import PROGRAMS, driver_command
from tests.conftest import MakeServer
from tests.interop.programs import JVM, directory
from tests.support.certificates import Authority

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(300, func_only=True)]


async def test_worker_without_mailbox(client: Any) -> None:
    """P9: a worker for an address that does not exist ends with this error."""
    worker = await client.work("no.such.mailbox")
    with pytest.raises(DriverError, match="MAILBOX_NOT_FOUND"):
        await worker.wait()


def test_go_habits(start_server: MakeServer) -> None:
    """Goroutines that end, and canceled contexts: sdk/go/habits_test.go."""
    command = [word for word in driver_command("go") if word != "MQ9_DRIVER=1"]
    done = subprocess.run(
        command,
        env={**os.environ, "MQ9_URL": start_server().url},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_js_habits(start_server: MakeServer) -> None:
    """Promises that nobody awaits, CommonJS, and large numbers: sdk/js/conformance/habits.js."""
    driver = Path(driver_command("js")[-1])
    command, env = (
        ["node", str(driver.with_name("habits.js"))],
        {**os.environ, "MQ9_URL": start_server().url},
    )
    done = subprocess.run(
        command, cwd=driver.parent, env=env, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr


@pytest.mark.parametrize("program", ["Habits", "RecordedTraces"])
def test_java_habits(start_server: MakeServer, program: str) -> None:
    """The programs in sdk/java/src/test/java/mq9. Only the second one may use OpenTelemetry."""
    driver_command("java")
    build = directory(PROGRAMS["java"])
    jars = [
        str(jar)
        for jar in (build / "lib").glob("*.jar")
        if program == "RecordedTraces" or not jar.name.startswith("opentelemetry")
    ]
    class_path = os.pathsep.join([*jars, f"{build}/classes"])
    command = ["java", *JVM, "-cp", class_path, f"mq9.{program}"]
    env = {**os.environ, "MQ9_URL": start_server().url}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr


@pytest.fixture
def rust() -> list[str]:
    """The command of the driver. A fixture may build it for longer than a test may run."""
    *shell, script = driver_command("rust")
    return [*shell, f'{script} "$@"', "driver"]


def test_rust_forgets_ended_agents(rust: list[str], start_server: MakeServer) -> None:
    """The program in sdk/rust/src/driver/ended_agents.rs."""
    done = subprocess.run(
        [*rust, "ended-agents"],
        env={**os.environ, "MQ9_URL": start_server().url},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr


@pytest.fixture
def csharp() -> list[str]:
    """The command of the driver. A fixture may build it for longer than a test may run."""
    return driver_command("csharp")


def test_csharp_habits(csharp: list[str], start_server: MakeServer) -> None:
    """Types, cultures, the thread pool and hosts of .NET, and the vectors of RFC 8032: sdk/csharp/tests/Driver/Habits.cs."""
    command, env = [*csharp, "habits"], {**os.environ, "MQ9_URL": start_server().url}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr


async def test_csharp_transports(
    csharp: list[str], start_server: MakeServer, tmp_path: Path
) -> None:
    """The client has its own NATS connection: WebSocket, tokens, and certificates of both sides."""
    authority = Authority(tmp_path)
    own, agent = authority.issue("broker", hosts=("127.0.0.1",)), authority.issue("agent")
    plain, secure = (
        start_server(ws_port=0, token="the token"),
        start_server(ws_port=0, tls_verify=True, **own.settings()),
    )
    trust = {"tls_ca": str(authority.cert)}
    tls = {**trust, "tls_cert": str(agent.cert), "tls_key": str(agent.key)}
    payload = os.urandom(300_000)  # more than one WebSocket message of the server
    with closing(Driver("csharp", csharp)) as driver:
        driver.attach()
        # This driver is new, so .NET compiles each transport during its first connection.
        connect = partial(driver.connect, connect_timeout_s=15, timeout_s=15)
        accepted: list[tuple[Any, dict[str, Any]]] = [
            (plain.websocket_url, {"token": "the token"}),
            (plain.url.replace("://", "://the%20token@"), {}),
            (secure.url, tls),
            (secure.websocket_url, tls),
        ]
        for url, options in accepted:
            client = await connect(url, **options)
            box = (await client.mailbox_create()).address
            await client.send(box, payload)
            assert (await client.receive(box)).payload == payload
        rejected: list[tuple[Any, dict[str, Any], str]] = [
            (plain.websocket_url, {"token": "wrong"}, "FORBIDDEN"),
            (plain.websocket_url, {**trust, "token": "the token"}, "no TLS"),
            (secure.url, trust, "UNAVAILABLE"),
            (secure.url, {**tls, "tls_ca": None}, "certificate"),
            (secure.websocket_url, {**tls, "tls_hostname": "another.example"}, "certificate"),
            (
                secure.url,
                {**tls, "tls_key": str(own.key)},
                "cannot use the certificate.*INVALID_REQUEST",
            ),
            (secure.url, {"tls_ca": str(agent.key)}, "contains no certificate"),
        ]
        for url, options, error in rejected:
            with pytest.raises(DriverError, match=error):
                await connect(url, **options)
        await driver.close_clients()
