"""The download of the language model by a real broker, from a server that stands in for huggingface.co."""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants

import mq9
from broker_node.cli.servers.fetch_model import needs_model
from broker_node.registry import hub
from tests.docs.readme import routing_program
from tests.meta.cluster import until
from tests.support.server import ServerProcess

ROOT = Path(__file__).parents[2]
AGENT = {"name": "kitchen", "description": "Suggests dishes for what is in the fridge"}
NEED = {"semantic": "what can I cook tonight"}  # no common word with AGENT
FIRST_BYTES = 1024 * 1024
# Prints whether the download counts as failed: after progress, just before its limit, and at it.
WATCH_DOWNLOAD = f"""
import io, os
from broker_node.registry import hub

now_s = 0
download = hub.Download(lambda: now_s)
download.path()
while hub._received_bytes() < {FIRST_BYTES} - io.DEFAULT_BUFFER_SIZE:  # the rest is not flushed
    os.sched_yield()
for now_s in (100, 99 + hub.STALLED_S, 100 + hub.STALLED_S):
    download.path()
    print(download.has_failed)
"""


class Hub(ThreadingHTTPServer):
    """Serves the file of the local cache. It can also refuse all requests, or never answer."""

    def __init__(self) -> None:
        self.content = hub.download().read_bytes()
        self.refuses = False
        self.paths: set[str] = set()
        self.answers = threading.Event()
        self.answers.set()
        self.finishes = threading.Event()  # without it, a download stalls after FIRST_BYTES
        self.finishes.set()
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
        with suppress(ConnectionError):  # the client has given up
            self.wfile.write(self.server.content[:FIRST_BYTES])
            self.server.finishes.wait()
            self.wfile.write(self.server.content[FIRST_BYTES:])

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
        server.finishes.set()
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


@pytest.mark.anyio
@pytest.mark.slow
async def test_readme_works_behind_a_silent_firewall(
    model_hub: Hub, make_server: Callable[..., ServerProcess]
) -> None:
    """Both the download of `make run` and that of the broker end with a warning."""
    model_hub.answers.clear()
    fetching = asyncio.create_task(
        asyncio.to_thread(run_python, "-m", "broker_node.cli.servers.fetch_model")
    )
    server = await asyncio.to_thread(make_server().start)
    await asyncio.to_thread(routing_program().check, server)
    async with mq9.connect(server.url, timeout_s=60) as client, client.agent(**AGENT):
        with pytest.raises(mq9.Mq9Error) as refusal:
            await client.submit(mq9.Capability(NEED["semantic"]), "dinner")
    assert refusal.value.code == "NO_AGENT"
    assert "has stalled" in server.log
    assert "has stalled" in (await fetching).stderr


@pytest.mark.anyio
@pytest.mark.slow
async def test_request_that_words_miss_waits_for_the_model(
    model_hub: Hub, make_server: Callable[..., ServerProcess]
) -> None:
    model_hub.finishes.clear()
    server = await asyncio.to_thread(make_server().start)
    wanted = mq9.Capability("recommend a meal from the food in my refrigerator")
    async with mq9.connect(server.url, timeout_s=60) as client, client.agent(**AGENT) as kitchen:
        with pytest.raises(mq9.Mq9Error) as early:
            await client.submit(wanted, "eggs", timeout_s=2)
        model_hub.finishes.set()
        if "has stalled" in server.log or early.value.code == "TIMEOUT":
            pytest.skip(
                "the machine was too slow: the download counts as stalled, or no reply came"
            )
        assert "not downloaded yet" in str(early.value)
        async with kitchen.work(lambda food: f"fried {food}"):
            assert await (await client.submit(wanted, "eggs")).result() == "fried eggs"


def run_python(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)


@pytest.mark.slow
def test_download_stalls_only_without_progress(model_hub: Hub) -> None:
    model_hub.finishes.clear()
    assert run_python("-c", WATCH_DOWNLOAD).stdout.split() == ["False", "False", "True"]


@pytest.mark.slow
def test_download_accepts_huge_timeouts(model_hub: Hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_ETAG_TIMEOUT", "1500000000")
    monkeypatch.setenv("HF_HUB_DOWNLOAD_TIMEOUT", "1500000000")
    model = Path(run_python("-m", "mq9.registry.hub").stdout.strip())
    assert model.read_bytes() == model_hub.content


@pytest.mark.slow
def test_make_run_fetches_the_model_once(model_hub: Hub, tmp_path: Path) -> None:
    fetch = ("-m", "broker_node.cli.servers.fetch_model", "--port", "4333")
    assert "downloading the search model" in run_python(*fetch).stderr
    [model] = (tmp_path / "models").rglob("*.onnx")
    assert model.read_bytes() == model_hub.content
    assert run_python(*fetch).stderr == ""


@pytest.mark.parametrize(
    "flags", ["--embedding none", "--embedding=wordllama", "--help", "--embedding", "--config FILE"]
)
def test_make_run_fetches_no_unused_model(flags: str, tmp_path: Path) -> None:
    (tmp_path / "mq9.toml").write_text('embedding = "none"')
    assert not needs_model(flags.replace("FILE", str(tmp_path / "mq9.toml")).split())
