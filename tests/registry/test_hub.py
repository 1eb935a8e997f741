"""The download of the language model by a real broker, from a server that stands in for huggingface.co."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants

from broker_node.registry import hub
from tests.meta.cluster import until
from tests.support.server import ServerProcess

ROOT = Path(__file__).parents[2]
AGENT = {"name": "kitchen", "description": "Suggests dishes for what is in the fridge"}
NEED = {"semantic": "what can I cook tonight"}  # no common word with AGENT


class Hub(ThreadingHTTPServer):
    """Serves the file of the local cache. It can also refuse all requests, or never answer."""

    def __init__(self) -> None:
        self.content = hub.download().read_bytes()
        self.refuses = False
        self.paths: set[str] = set()
        self.answers = threading.Event()
        self.answers.set()
        super().__init__(("127.0.0.1", 0), _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_HEAD(self) -> None:
        self.server.paths.add(self.path)
        self.server.answers.wait()
        if self.server.refuses or not self.path.endswith(f"/{hub.REVISION}/{hub.NAME}"):
            self.send_error(403)
            return
        self.send_response(200)
        self.send_header("ETag", f'"{hub.SHA256}"')
        self.send_header("X-Repo-Commit", hub.REVISION)
        self.send_header("Content-Length", str(len(self.server.content)))
        self.end_headers()

    def do_GET(self) -> None:
        self.do_HEAD()
        self.wfile.write(self.server.content)

    def log_message(self, *args: Any) -> None:
        """Print nothing."""


@pytest.fixture
def model_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    """Brokers that start after this fixture use this server, and an empty cache."""
    with Hub() as server:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "models"))
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.answers.set()
        server.shutdown()
        thread.join()


def mode_of_search(server: ServerProcess) -> str:
    """Register an agent and search for it. The result is the ranking that the broker used."""
    client = server.raw()
    assert client.call(b"$mq9.AI.AGENT.REGISTER", AGENT)["error"] == ""
    return str(client.call(b"$mq9.AI.AGENT.DISCOVER", NEED)["mode"])


@pytest.mark.anyio
@pytest.mark.slow
async def test_first_text_downloads_the_model(
    model_hub: Hub, make_server: Callable[..., ServerProcess]
) -> None:
    model_hub.answers.clear()
    server = await asyncio.to_thread(make_server().start)
    assert await asyncio.to_thread(mode_of_search, server) == "keyword"
    model_hub.answers.set()

    async def is_semantic() -> bool:
        return await asyncio.to_thread(mode_of_search, server) == "hybrid"

    await until("the model to be used", is_semantic, 60)
    assert "failed" not in server.log  # after a failure, the next attempt would come much later
    # no telemetry
    assert model_hub.paths == {f"/{hub.REPOSITORY}/resolve/{hub.REVISION}/{hub.NAME}"}


@pytest.mark.slow
def test_model_library_keeps_no_telemetry(tmp_path: Path) -> None:
    """By default, onnxruntime stores its events in the home directory and sends them to its makers."""
    program = "from broker_node.registry.embedding import MiniLm; MiniLm().embed(['a text'])"
    env = {**os.environ, "HOME": str(tmp_path), "HF_HUB_CACHE": constants.HF_HUB_CACHE}
    env.pop("XDG_CACHE_HOME", None)
    subprocess.run([sys.executable, "-c", program], env=env, cwd=ROOT, check=True)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.anyio
@pytest.mark.slow
async def test_refused_download_leaves_keyword_search(
    model_hub: Hub, make_server: Callable[..., ServerProcess]
) -> None:
    model_hub.refuses = True
    server = await asyncio.to_thread(make_server().start)

    async def has_advice() -> bool:
        assert await asyncio.to_thread(mode_of_search, server) == "keyword"
        return "HF_HUB_OFFLINE" in server.log

    await until("the advice in the log", has_advice, 60)


@pytest.mark.slow
def test_broker_works_and_stops_while_download_hangs(
    model_hub: Hub, start_server: Callable[..., ServerProcess]
) -> None:
    model_hub.answers.clear()
    server = start_server()
    assert mode_of_search(server) == "keyword"
    assert server.stop() == 0
