"""An OpenAI-compatible service for guard, judge and embeddings, with a fault that can change."""

import asyncio
import json
import re
import zlib
from typing import Any, Final

from aiohttp import web

from tests.support.http_service import pause

POISON: Final = "xyzzy"  # The faults "for one" affect only requests with this word.
STEP_S: Final = 0.7  # of each request, if the service is slow
_DIMENSIONS: Final = 256


class FaultyModel:
    """Run it with `http_service.serving(model.handle)`."""

    def __init__(self) -> None:
        self.fault = ""
        self.failures = 0
        self.step_s = STEP_S
        self.embedded: list[str] = []
        self._slot = asyncio.Lock()

    async def handle(self, request: web.Request) -> web.Response:
        body = await request.json()
        fault, is_for_one, _ = self.fault.partition(" for one")
        if not fault or (is_for_one and POISON not in str(body)):
            return self._answer(body)
        if fault == "slow but steady":
            async with self._slot:
                await pause(request, self.step_s)
            return self._answer(body)

        self.failures += 1
        if fault == "prose":
            return _completion("I'm sorry, but I can't help with that.")
        if fault == "refusal":
            return web.json_response({"error": {"code": "unheard_of"}}, status=400)
        if fault.isdigit():
            return web.Response(status=int(fault), headers={"retry-after-ms": "10"})
        while self.fault.startswith("hang") and await pause(request, 0.1):
            pass
        if request.transport is not None:
            request.transport.abort()
        return web.Response()

    def _answer(self, body: dict[str, Any]) -> web.Response:
        if "input" in body:
            self.embedded += body["input"]
            data = [{"embedding": _vector(text)} for text in body["input"]]
            return web.json_response({"data": data})
        question = json.loads(body["messages"][-1]["content"])
        if "agents" in question:
            return _completion(json.dumps({"agent": question["agents"][0]["name"]}))
        return _completion('{"breaks_rule": "no"}')


def _completion(content: str) -> web.Response:
    return web.json_response({"choices": [{"message": {"content": content}}]})


def _vector(text: str) -> list[int]:
    counts = [0] * _DIMENSIONS
    for word in re.findall(r"\w+", text.lower()):
        counts[zlib.crc32(word.encode()) % _DIMENSIONS] += 1
    return counts
