"""The OpenAI-compatible provider with local HTTP servers that work, fail or block."""

import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress

import numpy as np
import pytest
from aiohttp import web

from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import EmbeddingFailed, NotReady
from broker_node.registry.embedding_http import THROTTLED_S_MAX, HttpEmbedding
from mq9.common.base.clock import SystemClock
from mq9.common.net.model_service import IDLE_S_MAX
from mq9.testing.clock import ManualClock
from tests.meta.cluster import until
from tests.registry.broker import WordModel
from tests.registry.conftest import MakeBroker
from tests.support.http_service import pause, serving


def service(port: int, timeout_s: float = 5.0, key: str = "") -> HttpEmbedding:
    """A provider for a registry, which closes it."""
    return HttpEmbedding(f"http://127.0.0.1:{port}/v1", "model-a", key, timeout_s, SystemClock())


@contextmanager
def provider(port: int, timeout_s: float = 5.0, key: str = "") -> Iterator[HttpEmbedding]:
    with closing(service(port, timeout_s, key)) as made:
        yield made


def good(dimensions: int = 4) -> Callable[[web.Request], Awaitable[web.Response]]:
    """A handler that returns letter counts as vectors. It reverses their order, as services may do."""

    async def answer(request: web.Request) -> web.Response:
        texts = (await request.json())["input"]
        data = [
            {
                "index": at,
                "embedding": [float(text.count(chr(97 + d)) + 1) for d in range(dimensions)],
            }
            for at, text in enumerate(texts)
        ]
        return web.json_response({"data": data[::-1], "model": "model-a"})

    return answer


def test_vectors_keep_order_of_texts() -> None:
    with serving(good()) as port, provider(port) as model:
        vectors = model.embed(["aaaa", "bbbb"])
    assert vectors.shape == (2, 4)
    assert vectors[0].argmax() == 0
    assert vectors[1].argmax() == 1
    assert np.allclose(np.linalg.norm(vectors, axis=1), 1)


def test_request_contains_token_and_batches_of_texts() -> None:
    seen: list[tuple[str, str, dict[str, object]]] = []

    async def note(request: web.Request) -> web.StreamResponse:
        seen.append(
            (
                request.path,
                request.headers.get("Authorization", ""),
                json.loads(await request.text()),
            )
        )
        return await good()(request)

    with serving(note) as port, provider(port, key="secret") as model:
        model.embed(["x"] * 100)
    assert [len(body["input"]) for _, _, body in seen] == [64, 36]  # type: ignore[arg-type]
    assert seen[0][:2] == ("/v1/embeddings", "Bearer secret")
    assert "secret" not in model.model_id


BAD = {
    "a status": web.Response(status=404, text="no such model"),
    "no JSON": web.Response(text="hello"),
    "another shape": web.json_response({"data": [{"embedding": "x"}]}),
    "too few": web.json_response({"data": []}),
    "not numbers": web.json_response({"data": [{"index": 0, "embedding": [1e39, 1.0]}]}),
    "a redirect": web.Response(status=302, headers={"Location": "http://127.0.0.1:1/"}),
}


@pytest.mark.parametrize("case", list(BAD))
def test_invalid_response_is_a_failure(case: str) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        bad = BAD[case]
        return web.Response(
            status=bad.status,
            text=bad.text,
            headers={k: v for k, v in bad.headers.items() if k == "Location"},
        )

    with serving(answer) as port, provider(port) as model, pytest.raises(EmbeddingFailed):
        model.embed(["a"])


@pytest.mark.slow
def test_refused_connection_is_a_failure() -> None:
    with serving(good()) as port:
        pass
    with provider(port) as model, pytest.raises(EmbeddingFailed):
        model.embed(["a"])


@pytest.mark.slow
def test_silent_service_times_out() -> None:
    async def hang(request: web.Request) -> web.StreamResponse:
        await pause(request, 60)
        return web.Response()

    expected = pytest.raises(EmbeddingFailed, match=r"TimeoutError|timed out")
    with serving(hang) as port, provider(port, timeout_s=0.2) as model, expected:
        model.embed(["a"])


@pytest.mark.slow
def test_slow_service_exceeds_deadline() -> None:
    """Each byte arrives within the timeout of the socket, but the response is not complete at the deadline."""

    async def drip(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        while await pause(request, 0.02):
            await response.write(b" ")
        return response

    expected = pytest.raises(EmbeddingFailed, match="no complete response")
    with serving(drip) as port, provider(port, timeout_s=0.3) as model, expected:
        model.embed(["a"])


def test_closed_connection_is_reopened() -> None:
    async def once(request: web.Request) -> web.StreamResponse:
        response = await good()(request)
        response.force_close()
        return response

    with serving(once) as port, provider(port) as model:
        for _ in range(3):
            assert model.embed(["a"]).shape == (1, 4)


def test_idle_connection_expires() -> None:
    clock, connections = ManualClock(), []

    async def answer(request: web.Request) -> web.StreamResponse:
        connections.append(request.protocol)
        return await good()(request)

    with (
        serving(answer) as port,
        closing(HttpEmbedding(f"http://127.0.0.1:{port}", "m", "", 60, clock)) as model,
    ):
        for idle_s in (0, IDLE_S_MAX - 1, IDLE_S_MAX - 1, IDLE_S_MAX + 1):
            clock.advance(idle_s)
            model.embed(["a"])
    assert [each is connections[0] for each in connections] == [True, True, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("status", [200, 400, 403, 500])
def test_text_that_fails_at_any_length_matches_nothing(status: int) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        is_bad = "bad" in await request.text()
        return web.Response(status=status) if is_bad else await good()(request)

    with serving(answer) as port, provider(port, timeout_s=60) as model:
        assert list(model.embed(["a", "c", "bad " * 10]).any(axis=1)) == [True, True, False]


@pytest.mark.slow
@pytest.mark.anyio
async def test_hung_text_holds_back_no_other() -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        if "hangs" in await request.text():
            await pause(request, 600)
        return await good()(request)

    async def embeds_another() -> bool:
        with suppress(NotReady):
            return embedder.embed(["a"]).vectors.shape == (1, 4)
        return False

    with serving(answer) as port, provider(port, timeout_s=600) as model:
        embedder = Embedder(model, None, SystemClock(), wait_s=0.1)
        with pytest.raises(NotReady):
            embedder.embed(["hangs"])
        await until("another text", embeds_another, 60)


@pytest.mark.slow
@pytest.mark.parametrize("statuses", [[0], [408], [500, 502], [429, 503, 429]])
def test_transient_failure_is_retried(statuses: list[int]) -> None:
    """With 0, the service closes an idle connection just when a request arrives."""
    remaining, peers = [200, *statuses, 200], []

    async def answer(request: web.Request) -> web.StreamResponse:
        response, status = await good()(request), remaining.pop(0)
        peers.append(request.transport.get_extra_info("peername"))
        if not status:
            request.transport.abort()
        response.set_status(status or 200)
        response.headers.update({"Retry-After": "3600", "retry-after-ms": "1"})
        return response

    with serving(answer) as port, provider(port, timeout_s=60) as model:
        assert model.embed(["a"]).shape == model.embed(["b"]).shape == (1, 4)
    assert len(set(peers)) == 1 + statuses.count(0)


@pytest.mark.parametrize("status", [400, 413, 422])
def test_limits_of_the_service_are_learned(status: int) -> None:
    sizes = []

    async def answer(request: web.Request) -> web.StreamResponse:
        texts = (await request.json())["input"]
        sizes.append(len(texts))
        is_too_large = len(texts) > 32 or max(map(len, texts)) > 500
        return web.Response(status=status) if is_too_large else await good()(request)

    with serving(answer) as port, provider(port) as model:
        assert list(model.embed(["a", "b" * 2000, "c"]).argmax(axis=1)) == [0, 1, 2]
        sizes.clear()
        assert list(model.embed(["a", "b", "c"] * 40).argmax(axis=1)) == [0, 1, 2] * 40
    assert sizes == [64, 32, 32, 32, 24]


@pytest.mark.parametrize("path", ["", "/", "/embeddings"])
@pytest.mark.parametrize("login", [("api-key", "k"), ("Authorization", "Bearer k")])
def test_azure_gets_its_query_and_its_key(path: str, login: tuple[str, str]) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        assert request.path_qs == "/deployments/m/embeddings?api-version=1"
        is_known = request.headers.get(login[0]) == login[1]
        return await good()(request) if is_known else web.Response(status=401)

    with serving(answer) as port:
        url = f"http://127.0.0.1:{port}/deployments/m{path}?api-version=1"
        with closing(HttpEmbedding(url, "m", "k\r\n", 60, SystemClock())) as model:
            assert model.embed(["a"]).shape == (1, 4)


@pytest.mark.parametrize(
    ("code", "kind", "requests"),
    [("rate_limit_exceeded", NotReady, 3), ("insufficient_quota", EmbeddingFailed, 6)],
)
def test_rate_limit_is_a_failure_only_if_it_lasts(code: str, kind: type, requests: int) -> None:
    clock, seen, kinds = ManualClock(), [], []

    async def answer(request: web.Request) -> web.StreamResponse:
        seen.append(await request.read())
        body = {"error": {"code": code, "message": "for s3cret"}}
        return web.json_response(body, status=429, headers={"Retry-After": "9"})

    with (
        serving(answer) as port,
        closing(HttpEmbedding(f"http://127.0.0.1:{port}", "m", "s3cret", 9, clock)) as model,
    ):
        for seconds in (0, 1, THROTTLED_S_MAX):
            clock.advance(seconds)
            with pytest.raises(EmbeddingFailed) as caught:
                model.embed(["a"])
            kinds.append(caught.type)
    assert (kinds, len(seen)) == ([kind, kind, EmbeddingFailed], requests)
    assert "for ***" in str(caught.value)


@pytest.mark.parametrize("url", ["", "ftp://x/v1", "localhost:80"])
def test_invalid_service_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="not an http"):
        HttpEmbedding(url, "m", "", 1.0, SystemClock())


def test_fallback_replaces_stopped_service(make_broker: MakeBroker) -> None:
    with serving(good(26)) as port:
        broker = make_broker(service(port))
        broker.fallback = WordModel()
        broker.register("letters", description="zzzz")
        broker.register("others", description="eeee")
        assert broker.names(semantic="zzzzzz", mode="semantic")[0] == "letters"
        assert broker.discover(semantic="zzzzzz")["mode"] == "hybrid"
    # the service has stopped, so the search uses keywords
    reply = broker.discover(semantic="eeee other")
    assert reply["agents"][0]["name"] == "others"
    broker.run_until_indexed()
    # the fallback has embedded all agents
    assert broker.discover(semantic="eeee nothing")["mode"] == "hybrid"


def test_registry_follows_new_dimensions_of_service(make_broker: MakeBroker) -> None:
    with serving(good(8)) as port:
        first = service(port)
        broker = make_broker(first)
        broker.register("letters", description="zzzz")
        broker.register("others", description="aaaa")
        assert broker.discover(semantic="aaaa", mode="semantic")["mode"] == "semantic"
    with serving(good(12)) as port:
        second = service(port)
        second.model_id = first.model_id  # the registry must not notice the change by the name
        broker.provider = second
        broker.restart()
        broker.run_until_indexed()
        # the query shows the new dimensions
        assert broker.discover(semantic="aaa a", mode="semantic")["mode"] == "keyword"
        broker.run_until_indexed()
        assert broker.discover(semantic="aa aa", mode="semantic")["mode"] == "semantic"
        broker.register("third", description="bbbb")
        assert len(broker.names(semantic="a a", mode="semantic")) == 3


def test_long_rate_limit_fails_at_once() -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        await request.read()
        return web.Response(status=429, headers={"Retry-After": "60"})

    with (
        serving(answer) as port,
        provider(port, timeout_s=30) as model,
        pytest.raises(EmbeddingFailed, match="429"),
    ):
        model.embed(["a"])
