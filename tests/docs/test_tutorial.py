"""Follows the tutorial as its reader does. Only the ports differ, and the brokers load no search model.

A Python or TypeScript block is a file, which its first line names. A shell block that begins with `# Terminal N` replaces the
program in this terminal, and is ready when it has printed the documented line. The first block prepares each terminal.
"""

import os
import random
import re
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from scripts.docs_site import TAB
from sdk.conformance.document_programs import make_node_project
from tests.docs.code_blocks import INTERPRETERS, ROOT, Example, check_output, examples
from tests.support.ports import FIRST, free_ports
from tests.support.process import Process
from tests.support.server import environment

TIMEOUT_S = 180  # only a failing test waits this long
FORM = {
    '"customer"': "dora",
    '"subject"': "my bill",
    '"ref"': "1",
    '"attachment"; filename="bill.txt"': "12345",
}


def first_of_three_ports() -> int:
    """The brokers need consecutive ports, which `free_ports` does not give. So these are below its range."""
    while True:
        first = random.randrange(FIRST - 900, FIRST - 3)
        with suppress(OSError):
            for port in range(first, first + 3):
                socket.create_server(("127.0.0.1", port)).close()
            return first


def press_ctrl_c(process: Process) -> None:
    if process.running:
        os.killpg(process.pid, signal.SIGINT)
    process.wait(TIMEOUT_S)


def wait_until_ready(process: Process, step: Example) -> None:
    assert step.output is not None
    while not re.fullmatch(
        ".*".join(map(re.escape, step.output.strip().split("..."))),
        process.read_line(TIMEOUT_S).strip(),
    ):
        pass


def send_form(port: int) -> str:
    """Send a ticket as the web page does, and return its events."""
    body = "".join(
        f"--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n"
        for name, value in FORM.items()
    )
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as web:
        web.request(
            "POST", "/", f"{body}--b--\r\n", {"Content-Type": "multipart/form-data; boundary=b"}
        )
        reply = web.getresponse()
        reply.read()
        web.request("GET", reply.headers["Location"].replace("/?", "/live?"))
        return web.getresponse().read().decode()


def page_in(language: str) -> str:
    """The tutorial without the tabs of the other language."""
    text = (ROOT / "docs/start/tutorial.md").read_text()
    return TAB.sub(lambda tab: tab["text"] if tab["language"] == language else "", text)


@contextmanager
def followed(page: str, tmp_path: Path) -> Iterator[tuple[dict[str, Process], int]]:
    """Do all steps of a page. Yields the terminals, which still run, and the port of the web application."""
    port, (monitor, web) = first_of_three_ports(), free_ports(2)
    ports = {"4222": port, "4223": port + 1, "8222": monitor, "8000": web}
    text = re.sub("|".join(ports), lambda found: str(ports[found[0]]), page)
    (tmp_path / "page.md").write_text(
        text.replace("mq9 cluster up", f"mq9 cluster up --port {port}")
    )
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    env = environment(
        {"port": port, "monitor_port": monitor, "embedding": "none", "disk_reserve": 0}
    )
    env |= {
        "HOME": str(tmp_path),
        "MQ9_URL": f"nats://127.0.0.1:{port}",
        "PORT": str(web),
        "PIP_NO_INDEX": "1",
    }
    prepare, *steps = examples(tmp_path / "page.md", kinds=("sh", "python", "ts"))
    terminals: dict[str, Process] = {}
    with ExitStack() as stack:
        for step in steps:
            title = step.text.splitlines()[0].removeprefix("# ").removeprefix("// ")
            if step.kind != "sh":
                (tmp_path / "desk" / title).write_text(step.text)
                continue
            if title in terminals:
                press_ctrl_c(terminals[title])
            stays = title.startswith("Terminal")
            script = (
                f"cd {tmp_path}\n{'' if stays else 'exec > printed'}\n{prepare.text}{step.text}"
            )
            process = Process([*INTERPRETERS["sh"], script], tmp_path / f"line{step.line}.log", env)
            process.spawn()
            stack.callback(press_ctrl_c, process)
            if stays:
                terminals[title] = process
                wait_until_ready(process, step)
                continue
            assert process.wait(TIMEOUT_S) == 0, f"line {step.line}: {process.log}"
            if step.output is not None:
                check_output(step, (tmp_path / "printed").read_text())
        yield terminals, web
        for title in sorted(terminals, reverse=True):
            press_ctrl_c(terminals[title])


@pytest.mark.real_cluster
@pytest.mark.timeout(400)
def test_tutorial(tmp_path: Path) -> None:
    with followed(page_in("Python"), tmp_path) as (terminals, web):
        assert "We have read all 5 bytes." in send_form(web)
        assert "broker1 ended with -9" in terminals["Terminal 1"].log


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_tutorial_in_typescript(tmp_path: Path) -> None:
    """The later sections have no TypeScript."""
    make_node_project(tmp_path / "desk")
    page, _ = page_in("TypeScript").split("\n## 6. ")
    with followed(page.replace("python send.py", "node dist/send.js"), tmp_path) as (terminals, _):
        assert "the billing system is down" in terminals["Terminal 3"].log
