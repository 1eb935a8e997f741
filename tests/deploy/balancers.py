"""Runs real load balancers with the configurations in deploy/. scripts/system-packages installs HAProxy and nginx."""

import os
import re
import shutil
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from socketserver import BaseRequestHandler, UDPServer

import pytest

from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.server import ROOT

DEPLOY = ROOT / "deploy"
DEADLINE_S = 30.0
NEW_NGINX = Path("/usr/local/lib/mq9-nginx")
USUAL_PORTS = {"mqtt": 1883, "amqp": 5672, "http": 8080, "kafka": 9092}

# by protocol: that of the load balancer, then those of the brokers
OtherPorts = dict[str, list[int]]


def program(name: str) -> str:
    path = shutil.which(
        name, path=f"{NEW_NGINX}/sbin:/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin"
    )
    if path is None:
        pytest.skip(f"{name} is not installed (Debian: {name})")
    return path


def _configuration(
    name: str, port: int, addresses: list[tuple[str, int, int]], directory: Path, others: OtherPorts
) -> Path:
    """A copy of the file in deploy/ with other brokers: (host, port, monitoring port). It listens only on 127.0.0.1."""
    text = (DEPLOY / name).read_text().replace("bind :", "bind ")
    for protocol, usual in USUAL_PORTS.items():
        ports = others.get(protocol) or free_ports(4)
        text = re.sub(rf"(bind|listen) {usual}\b", rf"\1 127.0.0.1:{ports[0]}", text)
        for number in (1, 2, 3):
            text = text.replace(f"broker{number}:{usual}", f"127.0.0.1:{ports[number]}")
    for number, (host, client_port, monitor_port) in enumerate(addresses, 1):
        text = text.replace(
            f"broker{number}:4222 port 8222", f"{host}:{client_port} port {monitor_port}"
        )
        text = text.replace(f"broker{number}:4222", f"{host}:{client_port}")
    text, binds = re.subn(
        r"^( +)(bind|listen) 4222", rf"\1\2 127.0.0.1:{port}", text, flags=re.MULTILINE
    )
    assert binds == 1
    path = directory / name
    path.write_text(text)
    return path


def _haproxy(path: Path) -> list[str]:
    executable = program("haproxy")
    subprocess.run([executable, "-c", "-q", "-f", str(path)], check=True, timeout=DEADLINE_S)
    return [executable, "-db", "-f", str(path)]


def _nginx_resolves() -> bool:
    version = subprocess.run(
        [program("nginx"), "-v"], check=True, capture_output=True, text=True, timeout=DEADLINE_S
    ).stderr
    return [int(each) for each in re.findall(r"\d+", version)[:3]] >= [1, 27, 3]


def _nginx(path: Path) -> list[str]:
    executable = program("nginx")
    modules = (
        NEW_NGINX if Path(executable).is_relative_to(NEW_NGINX) else Path("/usr")
    ) / "lib/nginx/modules"
    if not (modules / "ngx_stream_module.so").exists():
        pytest.skip("nginx has no stream module (Debian: libnginx-mod-stream)")
    text = path.read_text().replace("load_module modules", f"load_module {modules}")
    path.write_text(text if _nginx_resolves() else text.replace(" resolve ", " "))
    # the default group of a build may not exist here
    user = "user root;" if os.geteuid() == 0 else ""
    options = [
        "-c",
        str(path),
        "-e",
        "stderr",
        "-g",
        f"pid {path.parent}/nginx.pid; daemon off; error_log stderr; {user}",
    ]
    subprocess.run([executable, "-q", "-t", *options], check=True, timeout=DEADLINE_S)
    return [executable, *options]


BALANCERS: dict[str, tuple[str, Callable[[Path], list[str]]]] = {
    "haproxy": ("haproxy.cfg", _haproxy),
    "nginx": ("nginx.conf", _nginx),
}


def _listens(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


@contextmanager
def balancing(
    kind: str,
    addresses: list[tuple[str, int, int]],
    directory: Path,
    others: OtherPorts | None = None,
    edit: Callable[[str], str] = str,
) -> Iterator[tuple[int, Process]]:
    """Run a load balancer in front of the brokers at these addresses. Return (port, process). `edit` changes its file."""
    program(kind)
    name, command = BALANCERS[kind]
    (port,) = free_ports(1)
    path = _configuration(name, port, addresses, directory, others or {})
    path.write_text(edit(path.read_text()))
    arguments = command(path)
    process = Process(arguments, directory / "balancer.log", {"PATH": "/usr/bin:/bin"})
    process.spawn()
    try:
        end_s = time.monotonic() + DEADLINE_S
        while not _listens(port):
            assert process.running, process.log
            assert time.monotonic() < end_s, process.log
        yield port, process
    finally:
        process.stop()


class NameServer(UDPServer):
    """DNS on a free port, with the IPv4 addresses in `names`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Query)
        self.names: dict[str, str] = {}

    def configure(self, text: str) -> str:
        """The `edit` of `balancing` that makes the load balancer ask this server."""
        if "resolver 127.0.0.11" in text and not _nginx_resolves():
            pytest.skip("needs nginx 1.27.3 or newer")
        address = f"127.0.0.1:{self.server_address[1]}"
        return text.replace("parse-resolv-conf", f"nameserver test {address}").replace(
            "resolver 127.0.0.11", f"resolver {address}"
        )


class _Query(BaseRequestHandler):
    server: NameServer

    def handle(self) -> None:
        query, sender = self.request
        question = query[12 : query.index(0, 12) + 5]
        address = self.server.names.get(question[1 : 1 + question[0]].decode().lower())
        record = b""
        if address and question.endswith(b"\0\1\0\1"):  # type A, class IN
            record = question + (1).to_bytes(4) + (4).to_bytes(2) + socket.inet_aton(address)
        header = struct.pack("!2s5H", query, 0x8180 if address else 0x8183, 1, bool(record), 0, 0)
        sender.sendto(header + question + record, self.client_address)


@contextmanager
def name_server() -> Iterator[NameServer]:
    with NameServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
