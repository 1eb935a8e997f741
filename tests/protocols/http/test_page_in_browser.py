"""The page and the configuration of nginx in the manual, with a real browser and a cluster."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.processes import Cluster
from tests.docs.code_blocks import ROOT
from tests.protocols.http.client import Http
from tests.support import browser
from tests.support.ports import free_ports

EXAMPLE = ROOT / "docs/examples/task-page"
NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.anyio,
    pytest.mark.skipif(not (NGINX and browser.find()), reason="needs nginx and Chromium"),
]


@contextmanager
def nginx(directory: Path, brokers: list[int], api_port: int, page_port: int) -> Iterator[None]:
    """The page has another origin than the brokers."""
    ports = iter(brokers)
    text = re.sub(
        r"10\.0\.0\.\d:8080",
        lambda _: f"127.0.0.1:{next(ports)}",
        (EXAMPLE / "nginx.conf").read_text(),
    )
    text = text.replace("listen 8000", f"listen 127.0.0.1:{api_port}")
    paths = "".join(
        f"{each}_temp_path temp;" for each in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    page = f"server {{ listen 127.0.0.1:{page_port}; default_type text/html; root {EXAMPLE}; }}"
    top = "daemon off; master_process off; pid pid; error_log stderr notice; events {}"
    (directory / "nginx.conf").write_text(f"{top} http {{ access_log off; {paths} {text} {page} }}")
    with subprocess.Popen(
        [str(NGINX), "-p", directory, "-c", "nginx.conf"], stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            assert any("event method" in line for line in process.stderr or ()), (
                "nginx does not start"
            )
            yield
        finally:
            process.kill()


async def test_page_continues_after_its_broker_has_crashed(tmp_path: Path) -> None:
    api_port, page_port = free_ports(2)
    async with Cluster(
        tmp_path, metas=1, http_port=0, http_allowed_origins=f"http://127.0.0.1:{page_port}"
    ) as cluster:
        await cluster.settled()
        leader = await cluster.owner("jobs")
        other = next(name for name in cluster.names if name != leader)
        http, leader_port = (
            Http(cluster.brokers[other].values["http_port"]),
            cluster.brokers[leader].values["http_port"],
        )
        http.create("jobs")
        task = http.submit("jobs")
        token = http.post(f"{task}/token", {"may_answer": True})["token"]
        (message,) = http.fetch("jobs", ack_wait_ms=600_000)
        http.post(
            f"{task}/output", {"fence": message["fence"], "number": 1, "parts": ["<b>first</b> "]}
        )
        with browser.start(tmp_path) as tab:
            with nginx(tmp_path, [leader_port] * 3, api_port, page_port):
                tab.open(
                    f"http://127.0.0.1:{page_port}/page.html#http://127.0.0.1:{api_port}/v1/pages/{token}"
                )
                tab.wait_for("output.textContent === '<b>first</b> '")
                cluster.kill(leader)
                # nginx has had no broker
                tab.wait_for("performance.getEntriesByType('resource').length > 2")
            with nginx(tmp_path, [leader_port, http.port, leader_port], api_port, page_port):
                event = {"drink": "a\u202eb", "account": 2**60 + 1}
                question = {"fence": message["fence"], "state": "input-required", "event": event}
                while (
                    http.post(f"{task}/update", question, {"Idempotency-Key": "ask"}).status == 503
                ):
                    pass
                shown = json.dumps(event | {"drink": "a[U+202E]b"}, indent=2)
                tab.wait_for(f"questions.querySelector('p').textContent === {json.dumps(shown)}")
                tab.run("document.forms[0][0].value = 'tea'; document.forms[0].requestSubmit()")
                (message,) = http.fetch("jobs", max_wait_ms=20_000)
                answer = json.loads(message["payload"])
                http.post(
                    f"{task}/update",
                    {"fence": message["fence"], "state": "completed", "result": answer},
                )
                tab.wait_for("state.textContent === 'completed: tea'")
