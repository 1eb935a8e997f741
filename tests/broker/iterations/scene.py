"""A broker with much data, which records its longest iteration for each command, page and job."""

import asyncio
import json
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, cast

from aiohttp import web

from broker_node.monitor import agents, console
from broker_node.monitor.cluster_pages import ClusterPages
from broker_node.monitor.http import PAGES
from broker_node.monitor.metrics import registry_of
from broker_node.monitor.server_extension import ServerExtension
from broker_node.process.server import Server
from mq9.monitor.http import json_page, metrics_page
from mq9.nats import replies
from mq9.testing.broker import InProcessBroker, header_block
from mq9.testing.work import WorkCounter
from tests.support.nats_in_process import Listener, NatsClient

PEER_KEY = f"mq9_{'a' * 16}_{'a' * 64}"

Reply = dict[str, Any]
Body = bytes | dict[str, Any]
Request = tuple[str, Body, bytes]  # the command with its argument, the body, and the header block


class Sizes(NamedTuple):
    """How much data the situations have. With these, work for each item exceeds one iteration."""

    messages: int = 10_000  # in one mailbox
    tasks: int = 600  # in one mailbox
    mailboxes: int = 600
    agents: int = 300


def request(command: str, body: Body = b"", **headers: str | float) -> Request:
    return command, body, header_block(**headers)


@dataclass
class HttpRequest:
    """What the handlers of the monitoring port read of a request."""

    query: dict[str, str] = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    match_info: dict[str, str] = field(default_factory=dict)
    body: object = None
    scheme: str = "http"
    host: str = "127.0.0.1"

    async def text(self) -> str:
        return json.dumps(self.body)

    def get_extra_info(self, _name: str) -> tuple[str, int]:
        return self.host, 1


class Scene:
    """One server on a disk, with a real NATS connection.

    `longest` has the work of the longest iteration: by the name of a command, the path of a page, or the
    name of a job. `ask`, `ask_all`, `page` and `job` count, and `prepare` does not.
    """

    def __init__(self, directory: Path, sizes: Sizes, **settings: Any) -> None:
        self.sizes = sizes
        self.longest: dict[str, float] = {}
        if "token" in settings:  # The client is the operator, and `us` is a peer.
            path = directory / "access"
            digest = sha256(PEER_KEY.encode()).hexdigest()
            path.write_text(f"user us key={'a' * 16}:{digest}\nus may send >\n")
            settings["access_file"] = str(path)
        self.host = InProcessBroker(directory / "data", sync=False, embedding="none", **settings)
        self.listener = Listener(self.host)
        self.listener.manager.info = {"server_name": "scene", "version": "0"}
        self.client = self.connect()
        self._server = server = Server(self.host.settings, self.host.clock)
        server.broker, server.clients = self.host.broker, self.listener.manager
        server.extensions = [
            each for each in server.broker.extensions if isinstance(each, ServerExtension)
        ]
        self._pages = ClusterPages(server)
        routes = [*agents.routes(server), *console.routes(server, self._pages)]
        self.handlers = {route.path: route.handler for route in routes}

    def close(self) -> None:
        self.listener.close()
        self.host.close()

    def connect(self, key: str = "", **options: str) -> NatsClient:
        client = self.listener.connect(key or self.host.settings.token, "127.0.0.1", **options)
        client.subscribe(f"{client.inbox}.*")
        return client

    @contextmanager
    def job(self, name: str) -> Iterator[None]:
        """Count the iterations of the block under this name."""
        with WorkCounter(self.host.loop) as work:
            yield
        self.longest[name] = max(self.longest.get(name, 0), work.most)

    def wait(self, name: str, seconds: float, until: Callable[[], object]) -> None:
        """Let the time pass at once, and count the iterations until a job has had its effect."""
        self.host.clock.advance(seconds)
        for _ in range(120):
            with self.job(name):
                self.host.advance(0.5)
            if until():
                return
        raise AssertionError(f"the job has not ended: {name}")

    # --- Commands ---------------------------------------------------------------------------------

    def prepare(self, requests: Iterable[Request], client: NatsClient | None = None) -> list[Reply]:
        """Send requests without a pause, and return the replies that have arrived."""
        client = client or self.client
        self._write(client, _frames(client, requests))
        return take_replies(client)

    def get(self, command: str, body: Body = b"", **headers: str | float) -> Reply:
        """Like `ask`, without counting."""
        [reply] = self.prepare([request(command, body, **headers)])
        return reply

    def ask_all(self, requests: list[Request], client: NatsClient | None = None) -> list[Reply]:
        """Like `prepare`, and count the iterations for the command of the first request."""
        client = client or self.client
        data = _frames(client, requests)
        noun, verb, *_ = requests[0][0].split(".")
        with self.job(f"{noun}.{verb}"):
            self._write(client, data)
        return take_replies(client)

    def ask(self, command: str, body: Body = b"", **headers: str | float) -> Reply:
        """Send one request, count its iterations, and return its reply, which must be no error."""
        [reply] = self.ask_all([request(command, body, **headers)])
        return reply

    def ask_pages(self, command: str, body: dict[str, Any]) -> Reply:
        """Follow `next` to the last reply, and return it."""
        reply = self.ask(command, body)
        while reply.get("next"):
            reply = self.ask(command, body | {"after": reply["next"]})
        return reply

    def _write(self, client: NatsClient, data: bytes) -> None:
        client.write(data)
        # The registry replies after another thread has searched or indexed.
        if awaited := data.count(b"PUB $mq9.AI.AGENT."):
            inbox = f"MSG {client.inbox}".encode()
            self.host.loop.run_until(lambda: client.wire.flushed.count(inbox) >= awaited)

    # --- Monitoring pages -------------------------------------------------------------------------

    def page(self, path: str, **query: str) -> Reply:
        """Build and encode a JSON page, and count its iterations."""

        async def build() -> Reply:
            if path in PAGES:
                page = await PAGES[path](self._pages, query)
            else:
                page = await self._pages.added_page(query, path)
            json_page(page)
            return page

        return self.run(path, build())

    def http(self, path: str, **fields: Any) -> web.Response:
        """Call the handler of a route with an `HttpRequest`, and count its iterations."""
        request = cast("web.Request", HttpRequest(**fields))

        async def respond() -> web.Response:
            task = asyncio.ensure_future(self.handlers[path](request))
            with self.job(path):
                while not task.done():
                    # The handler may need the broker, whose registry may need another thread.
                    await asyncio.wait([task], timeout=0.001)
                    self.host.loop.turn()
            return cast("web.Response", task.result())

        return asyncio.run(respond())

    def metrics(self, accept: str) -> bytes:
        return self.run("/metrics", metrics_page(accept, registry_of(self._server))).body

    def sample_history(self) -> None:
        self.run("history sample", self._pages.sample())

    def run(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine that awaits only `asyncio.sleep(0)`, with one step in each iteration."""
        with self.job(name):
            while True:
                try:
                    coroutine.send(None)
                except StopIteration as end:
                    return end.value
                self.host.loop.turn()


def _frames(client: NatsClient, requests: Iterable[Request]) -> bytes:
    return b"".join(
        replies.publish(
            f"$mq9.AI.{command}".encode(),
            f"{client.inbox}.{number}".encode(),
            header,
            body if isinstance(body, bytes) else json.dumps(body).encode(),
        )
        for number, (command, body, header) in enumerate(requests)
    )


def take_replies(client: NatsClient) -> list[Reply]:
    """Return the JSON replies that have arrived. None of them may be an error."""
    found = [json.loads(each.payload) for each in client.take() if each.payload.startswith(b"{")]
    failures = [each for each in found if each.get("error")]
    assert not failures, failures[0]
    assert not client.errors
    return found
