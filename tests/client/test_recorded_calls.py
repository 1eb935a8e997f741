"""A stand-in for the SDKs of OpenAI and Anthropic, whose imports take seconds, with recorded calls.

tests/integrations/recorded has the other tests, and runs the real SDKs.
"""

import json
import secrets

import httpx
import pytest

from mq9.integrations.recorded import Budget, recorded, tool
from mq9.testing import simulate

pytestmark = pytest.mark.anyio

# By path: the events of a response that uses 10 tokens. The last one alone is a whole response.
RESPONSES = {
    "/chat/completions": [
        {"choices": [{"delta": {}, "finish_reason": "stop"}]},
        {"usage": {"prompt_tokens": 7, "completion_tokens": 3}},
    ],
    "/messages": [
        {"type": "message_start"},
        {"type": "message_stop", "usage": {"input_tokens": 7, "output_tokens": 3}},
    ],
}


class Shop:
    """An agent that asks its model, refunds what the model has said, and asks the model again."""

    def __init__(self, path, *, stream, tokens=None):
        self.responses, self.refunds = [], []
        self._path, self._stream = path, stream
        http = httpx.AsyncClient(transport=httpx.MockTransport(self._respond))
        self._http = recorded(http, budget=Budget(tokens=tokens))

    def _respond(self, _request):
        events = [json.dumps(each | {"id": secrets.token_hex(4)}) for each in RESPONSES[self._path]]
        text = "".join(f"data: {each}\n\n" for each in events) if self._stream else events[-1]
        self.responses.append(text)
        content_type = "text/event-stream" if self._stream else "application/json"
        return httpx.Response(200, text=text, headers={"content-type": content_type})

    async def _complete(self, prompt):
        body = {"model": "small", "messages": [prompt], "stream": self._stream}
        request = self._http.build_request("POST", f"http://127.0.0.1{self._path}", json=body)
        response = await self._http.send(request, stream=self._stream)
        return (await response.aread()).decode()

    @tool(approve=True)
    async def refund(self, reason: str) -> str:
        self.refunds.append(reason)
        return "refunded"

    async def support(self, prompt: str) -> str:
        return await self._complete(await self.refund(await self._complete(prompt)))


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
@pytest.mark.parametrize("path", RESPONSES)
async def test_replay_after_an_approval_repeats_no_request(path, stream):
    shop = Shop(path, stream=stream)
    outcome = await simulate(shop.support, "Refund it", answers=lambda _question: True)
    assert outcome.runs == 2
    assert [*shop.refunds, outcome.result] == shop.responses


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
@pytest.mark.parametrize("path", RESPONSES)
async def test_tokens_of_an_earlier_run_count_for_the_budget(path, stream):
    shop = Shop(path, stream=stream, tokens=10)
    outcome = await simulate(shop.support, "Refund it", answers=lambda _question: True)
    assert (outcome.state, len(shop.responses)) == ("failed", 1)
