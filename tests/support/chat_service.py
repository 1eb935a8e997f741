"""OpenAI-compatible chat services for the judge and the guard: a mock, and a real model."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from aiohttp import web

from tests.support.http_service import serving
from tests.support.ports import free_ports

LLAMA, GGUF = shutil.which("llama-server"), os.environ.get("MQ9_TEST_GGUF")
needs_real_model = pytest.mark.skipif(
    not (LLAMA and GGUF), reason="needs llama-server, and a model in MQ9_TEST_GGUF"
)


@contextmanager
def endpoint(*replies: object) -> Iterator[tuple[str, list[dict]]]:
    """A service with these contents, statuses or responses. Yields its URL, and its requests.

    The last reply repeats.
    """
    bodies = []

    async def answer(request: web.Request) -> web.Response:
        assert request.path == "/v1/chat/completions", request.path
        bodies.append(await request.json() | {"key": request.headers.get("Authorization")})
        reply = replies[min(len(bodies), len(replies)) - 1]
        if isinstance(reply, web.Response):
            return reply
        if isinstance(reply, int):
            return web.Response(status=reply, text="wrong key s3cret")
        return web.json_response({"choices": [{"message": {"content": reply}}]})

    with serving(answer) as port:
        yield f"http://127.0.0.1:{port}/v1/", bodies


@contextmanager
def real_model() -> Iterator[str]:
    """Run llama.cpp on one thread, and yield its URL."""
    (port,) = free_ports(1)
    words = [LLAMA, "--model", GGUF, "--host", "127.0.0.1", "--port", str(port), "--threads", "1"]
    with subprocess.Popen([*words, "-c", "2048"], stderr=subprocess.PIPE, text=True) as llama:
        try:
            assert any("listening on" in line for line in llama.stderr), "llama-server has ended"
            yield f"http://127.0.0.1:{port}/v1"
        finally:
            llama.kill()
