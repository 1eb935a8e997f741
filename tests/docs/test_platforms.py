"""The installation on the platforms of the manual, with the oldest packages, and from any clone."""

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import ClientConnection, connect

from mq9.common.config.limits import WEBSOCKET_FRAME_BYTES_MAX
from tests.docs.readme import Program, programs
from tests.support.server import ROOT, ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ONLY_WHEELS = ("--only-binary", ":all:", "--no-binary", "pysyncobj")  # it is pure Python
SERVER = ("pyproject.toml", "--extra", "server")
OVER_WEBSOCKET = """
import mq9
with mq9.connect_sync("{url}", timeout_s=60) as client:
    client.mailbox_create("notes")
    client.send("notes", "hello")
    print(client.query("notes")[0].text)
"""


class Target(NamedTuple):
    """A platform in the terms of uv."""

    platform: str
    macos: str = ""
    extra: str = "server"


# By the first column of the table in the manual.
TARGETS = {
    "Linux on x86-64": Target("x86_64-manylinux_2_28"),
    "Linux on ARM": Target("aarch64-manylinux_2_28"),
    "macOS 14 or later on Apple silicon": Target("aarch64-apple-darwin", "14.0"),
    "macOS 13 or later on Intel": Target("x86_64-apple-darwin", "13.0"),
    "Windows on x86-64, client only": Target("x86_64-pc-windows-msvc", extra="sealed"),
}


def documented_pythons() -> dict[str, list[str]]:
    """The versions of Python for each platform in the manual."""
    section = (ROOT / "docs/start/install.md").read_text().partition("## Supported platforms")[2]
    rows = re.findall(r"^\| ([^|]+) \| (3\.[\d., ]+) \|", section, re.MULTILINE)
    return {system: versions.split(", ") for system, versions in rows}


def uv(*arguments: str, stdin: str = "", **variables: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "uv", "--quiet", *arguments],
        input=stdin,
        cwd=ROOT,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def resolved(target: Target, python: str, *flags: str) -> dict[str, str]:
    """The version of each package that an installer chooses on this platform."""
    lines = uv(
        *("pip", "compile", "--no-header", "--no-annotate", "pyproject.toml", *flags),
        *("--extra", target.extra, "--python-platform", target.platform),
        *("--python-version", python),
        MACOSX_DEPLOYMENT_TARGET=target.macos or "13.0",
    )
    return dict(line.split("==") for line in lines.split())


def test_each_platform_of_the_manual_has_wheels():
    """One test, because CI would reduce a matrix."""
    pythons = documented_pythons()
    assert pythons.keys() == TARGETS.keys()
    with ThreadPoolExecutor(4) as pool:  # with an empty cache, each waits for the package index
        resolutions = [
            pool.submit(resolved, target, python, *ONLY_WHEELS)
            for system, target in TARGETS.items()
            for python in pythons[system]
        ]
    assert all("msgspec" in each.result() for each in resolutions)


def test_plain_installation_on_a_mac_chooses_wheels():
    """The latest versions of these packages have none for it."""
    target = TARGETS["macOS 13 or later on Intel"]
    plain, wheels = resolved(target, "3.14"), resolved(target, "3.14", *ONLY_WHEELS)
    for package in ("cryptography", "google-re2"):
        assert plain[package] == wheels[package]


def test_client_and_broker_install_beside_google_adk():
    assert "google-adk==2." in uv("pip", "compile", "-", *SERVER, stdin="google-adk>=2.17,<3")


def test_oldest_permitted_versions_run_the_readme(tmp_path: Path):
    python = str(tmp_path / "oldest/bin/python")
    uv("venv", "--python", sys.executable, str(tmp_path / "oldest"))
    oldest = ("--resolution", "lowest-direct", *ONLY_WHEELS)
    uv("pip", "install", "--python", python, *oldest, "--requirements", *SERVER)
    command = [python, "-m", "broker_node"]
    server = ServerProcess(tmp_path, command=command, ws_port=0, embedding="minilm").start()
    try:
        over_websocket = Program(OVER_WEBSOCKET.format(url=server.websocket_url), "hello\n")
        for program in (*programs(), over_websocket):
            program.check(server, [python])
        found = server.raw().call(b"$mq9.AI.AGENT.DISCOVER", {"semantic": "will it snow"})
        assert found["mode"] == "hybrid"
        check_only_frames_are_limited(server.websocket_url)
    finally:
        server.close_clients()
        assert server.stop() == 0
    server.check_log()


def check_only_frames_are_limited(url: str) -> None:
    """Older versions of websockets need other code for this."""
    frame = b"PUB a 500000\r\n" + bytes(500_000) + b"\r\n"
    with connect(url, ping_timeout=None) as client:
        client.recv()
        client.send(b'CONNECT {"verbose":false}\r\nPING\r\n')
        assert next_reply(client) == b"PONG\r\n"
        client.send([frame] * (WEBSOCKET_FRAME_BYTES_MAX // len(frame) + 1) + [b"PING\r\n"])
        assert next_reply(client) == b"PONG\r\n"
        with pytest.raises(ConnectionClosed):
            client.send(frame * (WEBSOCKET_FRAME_BYTES_MAX // len(frame) + 1) + b"PING\r\n")
            next_reply(client)


def next_reply(client: ClientConnection) -> bytes:
    """Skips the PINGs that the broker sends as signs of life, if an upload takes long."""
    reply = b""
    while not reply:
        reply = client.recv().replace(b"PING\r\n", b"")
    return reply


def test_git_for_windows_checks_out_the_same_bytes(tmp_path: Path):
    git = ("git", "-C", str(ROOT), "-c", "core.autocrlf=true")
    subprocess.run([*git, "checkout-index", "--all", f"--prefix={tmp_path}/"], check=True)
    listed = subprocess.check_output([*git, "ls-files", "--eol"], text=True).splitlines()
    texts = [line.partition("\t")[2] for line in listed if line.startswith("i/lf")]
    assert "deploy/docker/entrypoint" in texts
    assert [name for name in texts if b"\r\n" in (tmp_path / name).read_bytes()] == []
