"""Failed requests: a retry sends them again, and a replay follows what the program did about them."""

import json

import httpx
import openai
import pytest

from mq9.integrations.recorded import recorded
from mq9.integrations.recorded.model_formats import ResponseReader
from tests.integrations.frameworks.model_server import plan
from tests.integrations.recorded.conftest import API_KEY, async_model, run_agent

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("has_cause", [True, False], ids=["raised", "replaced"])
async def test_next_attempt_sends_a_failed_request_again(desk, models, has_cause):
    models.outcomes["model 0"] = [500, 429, 401]

    async def agent(prompt: str) -> str:
        async with async_model(models, max_retries=1) as model:
            try:
                return await run_agent(model, prompt, {})
            except openai.APIError:
                if has_cause:
                    raise
        raise RuntimeError("the model has failed")

    task, _ = await desk.finish(agent, plan())
    assert (await task.status()).state == "completed"
    assert models.calls == ["model 0"] * 4


async def test_replay_takes_the_fallback_again(desk, models, model):
    models.outcomes["model 0"] = [503]
    paid = []

    async def agent(prompt: str, task) -> str:
        try:
            text = await run_agent(model, prompt, {})
        except openai.InternalServerError:
            text = await task.step("by hand", lambda: paid.append(1) or "by hand")
        await task.approve("Send?")
        return text

    task, _ = await desk.finish(agent, plan())
    assert (await task.result(), paid, models.calls) == ("by hand", [1], ["model 0"])


async def test_refused_request_ends_the_task_until_an_operator_retries(desk, models, model):
    models.outcomes["model 0"] = [404]

    async def agent(prompt: str) -> str:
        return await run_agent(model, prompt, {})

    task, _ = await desk.finish(agent, plan())
    assert ((await task.status()).state, models.calls) == ("failed", ["model 0"])
    await task.retry()
    async with desk.working(agent):
        await task.result(timeout_s=60)


async def test_truncated_stream_is_sent_again(desk, models):
    models.truncated.add("model 0")

    async def agent(prompt: str) -> str:
        async with async_model(models) as model:
            return await run_agent(model, prompt, {}, stream=True)

    task, _ = await desk.finish(agent, plan())
    status = await task.status()
    assert (len(status.result.split()), status.usage.model_calls) == (3, 2)


async def test_journal_has_each_kind_of_reply_without_credentials(desk):
    requests, seen = [], []

    def provider(request):
        requests.append(request.url.path)
        if request.url.path == "/down":
            raise httpx.ConnectTimeout(str(request.url), request=request)
        if request.url.path == "/audio":
            return httpx.Response(200, content=b"\xff\x00")
        return httpx.Response(401, text=f"wrong key {API_KEY} in {request.url.query.decode()}")

    http = httpx.AsyncClient(
        transport=httpx.MockTransport(provider),
        base_url="http://127.0.0.1",
        headers={"authorization": f"Bearer {API_KEY}"},
        params={"key": "secret-in-query"},
    )
    recorded(recorded(http))

    async def agent(_prompt: str, task) -> None:
        with pytest.raises(httpx.ConnectTimeout):
            await http.get("/down")
        audio = await http.post("/audio", files={"file": b"x"})
        seen.append((audio.content, (await http.get("/denied")).text))
        await task.approve("Done?")

    task, _ = await desk.finish(agent, "")
    assert seen == [(b"\xff\x00", "wrong key *** in key=***")] * 2
    assert (requests, (await task.status()).warnings) == (["/down", "/audio", "/denied"], 0)
    name = f"{desk.address}.{task.reader.name}"
    rows = await desk.client.command("TASK.STEPS", name, fields={"values": True})
    assert "wrong key" in json.dumps(rows)
    assert "secret" not in json.dumps(rows)


STREAMS = {
    "chat": [
        {"choices": [{"delta": {"content": "Hé"}, "finish_reason": None}]},
        {
            "choices": [{"delta": {}, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": 9, "completion_tokens": 4},
        },
    ],
    "responses": [
        {"type": "response.created", "response": {"usage": None}},
        {"type": "response.reasoning_summary_text.delta", "delta": "hm"},
        {"type": "response.output_text.delta", "delta": "Hé"},
        {
            "type": "response.completed",
            "response": {"usage": {"input_tokens": 9, "output_tokens": 4}},
        },
    ],
    "messages": [
        {
            "type": "message_start",
            "message": {
                "usage": {"input_tokens": 2, "cache_read_input_tokens": 7, "output_tokens": 1}
            },
        },
        {"type": "content_block_delta", "delta": {"type": "text_delta", "text": "Hé"}},
        {"type": "message_delta", "usage": {"output_tokens": 4}},
        {"type": "message_stop"},
    ],
    "gemini": [
        {"candidates": [{"content": {"parts": [{"text": "hm", "thought": True}, {"text": "Hé"}]}}]},
        {
            "candidates": [{"finishReason": "STOP"}],
            "usageMetadata": {
                "promptTokenCount": 9,
                "candidatesTokenCount": 1,
                "thoughtsTokenCount": 3,
            },
        },
    ],
}


@pytest.mark.parametrize("events", STREAMS.values(), ids=STREAMS)
def test_stream_formats_byte_by_byte(events):
    def read(events):
        lines = (f"data: {json.dumps(each, ensure_ascii=False)}\r\n\r\n" for each in events)
        reader = ResponseReader()
        return reader, "".join(reader.feed(bytes([each])) for each in "".join(lines).encode())

    reader, text = read(events)
    assert (text, reader.input_tokens, reader.output_tokens) == ("Hé", 9, 4)
    assert not reader.is_truncated
    assert read(events[:-1])[0].is_truncated


def test_stream_of_an_unknown_format_needs_no_end_marker():
    reader = ResponseReader()
    assert not reader.feed(b'data: {"jsonrpc": "2.0"}\n\n')
    assert not reader.is_truncated
