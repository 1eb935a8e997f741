"""SIGHUP: the broker reads the files for access control and TLS again, and its clients stay connected."""

import asyncio
import shutil
import signal
import ssl
from pathlib import Path

import pytest
from websockets.asyncio.client import connect

from broker_node.access.rules.identities import new_api_key
from mq9.common.process.event_loop import new_event_loop
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, TIMEOUT_S, Hosted
from tests.conftest import MakeServer
from tests.support.certificates import Authority, client_context
from tests.support.issuer import Issuer
from tests.support.server import ServerProcess

LOOPS = {"uvloop": new_event_loop, "asyncio": asyncio.new_event_loop}
PLANNER_KEY, PLANNER = new_api_key("planner")
WORKER_KEY, WORKER = new_api_key("worker")


def reload(server: ServerProcess, message: str) -> None:
    """Send SIGHUP, and wait until the log contains one more `message`."""
    count = server.log.count(message)
    server.process.signal(signal.SIGHUP)
    while server.log.count(message) == count:
        assert server.running


@pytest.mark.slow
def test_access_file(start_server: MakeServer, tmp_path: Path) -> None:
    path = tmp_path / "access"
    path.write_text(f"{PLANNER}\n{WORKER}\n")
    server = start_server(access_file=str(path))
    planner, worker = server.raw(auth_token=PLANNER_KEY), server.raw(auth_token=WORKER_KEY)
    path.write_text(f"{PLANNER}\nplanner may juggle\n")
    reload(server, "stays in force")
    path.unlink()
    reload(server, "stays in force")
    assert worker.flush() == []
    path.write_text(f"{PLANNER}\nplanner may publish, subscribe talk\n")
    reload(server, "the access document has changed")
    assert b"Revoked" in worker.expect_closed()[-1].payload
    planner.send(b"SUB talk 1\r\nPUB talk 1\r\nx\r\n")
    assert [frame.payload for frame in planner.flush()] == [b"x"]


def test_keys_of_the_issuer(start_server: MakeServer, tmp_path: Path) -> None:
    issuer = Issuer(tmp_path)
    server = start_server(access_file=str(tmp_path / "access"), **issuer.settings)
    client = server.raw(auth_token=issuer.token("planner"))
    reload(server, "reading the files")
    assert client.flush() == []
    issuer.change_key()
    # The first reload may still be reading, and then this one finds no change to log.
    reload(server, "reading the files")
    assert b"Revoked" in client.expect_closed()[-1].payload
    server.raw(auth_token=issuer.token("planner"))


def _connect_with(hosted: Hosted, authority: Authority) -> None:
    """Connect to both ports. The client and the server must trust the same authority."""
    context = client_context(authority, authority.issue("client"))
    client = hosted.dial()
    client.start_tls(context, "localhost")
    client.connect()

    async def read_first_message() -> str:
        """The blocking client of websockets uses one TLS socket in two threads, which is not safe."""
        async with (
            asyncio.timeout(TIMEOUT_S),
            connect(f"wss://{HOST}:{hosted.server.ws_port}", ssl=context) as websocket,
        ):
            return str(await websocket.recv())

    assert "INFO" in asyncio.run(read_first_message())


@pytest.mark.parametrize("loop", LOOPS)
def test_certificates(host: Host, tmp_path: Path, loop: str) -> None:
    old, new = (Authority(tmp_path / name, name) for name in ("old", "new"))
    files = {name: tmp_path / name for name in ("tls_cert", "tls_key", "tls_ca")}

    def use(authority: Authority) -> None:
        for name, source in authority.issue("server").settings().items():
            shutil.copyfile(source, files[name])

    use(old)
    settings = {name: str(path) for name, path in files.items()}
    hosted = host(loop_factory=LOOPS[loop], ws_port=0, tls_verify=True, **settings)
    _connect_with(hosted, old)
    use(new)
    certificates = hosted.server._certificates
    assert certificates is not None
    hosted.on_loop(certificates.reload)
    _connect_with(hosted, new)
    with pytest.raises((ssl.SSLError, ConnectionError)):
        _connect_with(hosted, old)
    files["tls_ca"].write_text("nonsense")
    hosted.on_loop(certificates.reload)
    _connect_with(hosted, new)
    # no reload has closed a connection
    assert hosted.on_loop(lambda: len(hosted.server.clients.sessions)) >= 3
