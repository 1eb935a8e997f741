"""A provider and a worker in this process, and a plain agent loop on the SDK of OpenAI."""

import asyncio
import inspect
import json
from contextlib import asynccontextmanager, suppress

import openai
import pytest

import mq9
from mq9.integrations.recorded import recorded
from tests.integrations.frameworks.model_server import ModelServer
from tests.meta.cluster import until

API_KEY = "sk-a-secret-key"


@pytest.fixture
def models():
    with ModelServer() as server:
        yield server


@pytest.fixture
async def model(models):
    async with async_model(models) as client:
        yield client


def async_model(models, *, max_retries=0, **options):
    http = recorded(openai.DefaultAsyncHttpxClient(), **options)
    return openai.AsyncOpenAI(
        base_url=models.url, api_key=API_KEY, http_client=http, max_retries=max_retries
    )


def blocking_model(models):
    http = recorded(openai.DefaultHttpxClient())
    return openai.OpenAI(base_url=models.url, api_key=API_KEY, http_client=http, max_retries=0)


def _tool_message(call, result):
    return {"role": "tool", "tool_call_id": call.id, "content": str(result)}


async def run_agent(model, prompt, tools, *, stream=False):
    """Like a framework, it runs tools in parallel, and gives their errors to the model."""

    async def call_tool(call):
        try:
            result = tools[call.function.name](**json.loads(call.function.arguments))
            return _tool_message(call, await result if inspect.isawaitable(result) else result)
        except Exception as failure:  # noqa: BLE001  # as frameworks do
            return _tool_message(call, repr(failure))

    messages = [{"role": "user", "content": prompt}]
    while True:
        request = {"model": "small", "messages": messages}
        if stream:
            usage = {"include_usage": True}
            async with model.chat.completions.stream(**request, stream_options=usage) as events:
                reply = (await events.get_final_completion()).choices[0].message
        else:
            reply = (await model.chat.completions.create(**request)).choices[0].message
        if not reply.tool_calls:
            return reply.content
        results = await asyncio.gather(*map(call_tool, reply.tool_calls))
        messages += [reply.model_dump(exclude_none=True), *results]


def run_blocking_agent(model, prompt, tools, run_tools=map):
    def call_tool(call):
        arguments = json.loads(call.function.arguments)
        return _tool_message(call, tools[call.function.name](**arguments))

    messages = [{"role": "user", "content": prompt}]
    while True:
        reply = model.chat.completions.create(model="small", messages=messages).choices[0].message
        if not reply.tool_calls:
            return reply.content
        messages += [reply.model_dump(exclude_none=True), *run_tools(call_tool, reply.tool_calls)]


class Desk:
    """A mailbox for short runs. No worker keeps those in memory, so each answer causes a replay."""

    def __init__(self, client, address):
        self.client, self.address = client, address

    @asynccontextmanager
    async def working(self, function):
        async with self.client.work(self.address, function):
            yield

    async def submit(self, prompt):
        return await self.client.submit(self.address, prompt)

    async def waiting_for(self, task, code):
        async def waits():
            status = await task.status()
            assert not status.has_ended, status
            return status.waiting_code == code and status

        await until(f"{task} to wait for {code}", waits, 60)
        return await task.status()

    async def finish(self, function, prompt, answer=True):
        """Run one task, give this answer to each question, and return the task and its questions."""
        questions = []
        async with self.working(function):
            task = await self.submit(prompt)
            with suppress(mq9.TaskFailed):
                async for part in task.stream(questions=True):
                    if part.kind == "question":
                        questions.append(part.value.value)
                        await task.answer(answer, question=part.value.id)
        return task, questions


@pytest.fixture
async def desk(shared_server):
    async with mq9.connect(shared_server.url) as client:
        yield Desk(client, await client.mailbox_create(ttl_s=600, retry_delay_s=[0]))
