"""What a model, the caller of a gateway and a handle may approve, and what they learn of errors."""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
from a2a.types import SendMessageRequest, Task
from a2a.utils.errors import InvalidParamsError

import mq9
from mq9.integrations.a2a.remote_agent import RemoteAgent
from mq9.integrations.tools import AgentTools, ToolFailed
from tests.integrations.a2a.scenario_requests import DEADLINE_S, request
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio
KEY = "key-93f1"


class Refused(Exception):
    """Its name does not say that it is an exception."""


async def refund(order: str, task: mq9.RunningTask) -> list[bool]:
    if order == "fail":
        await task.step("rate", get_rate, attempts=1)
    if order == "decline":
        raise mq9.TaskFailed("PayPal: card declined")
    if order == "refuse":
        task.link.final_errors += (Refused(KEY),)  # as an adapter marks the refusal of a provider
        raise task.link.final_errors[-1]
    if order == "choose":
        return [await task.ask("Erstatten?", choices=["ja", "nein"]) == "ja"]
    if order == "untyped":
        return [True] if await task.ask("Refund?") else [False]
    if order.startswith("refunds."):  # the address of an agent for a subtask
        begins = await task.approve("Begin?")
        return [begins, *await task.call(order, "order 7"), await task.approve("Refund all?")]
    return [await task.approve("Refund 5?"), await task.approve("Refund 5000?")]


def get_rate() -> None:
    raise ConnectionError(f"https://bank.example/?key={KEY}")


@pytest.fixture
async def client(shared_server: ServerProcess) -> AsyncIterator[mq9.Client]:
    async with asyncio.timeout(DEADLINE_S), mq9.connect(shared_server.url) as client:
        yield client


@pytest.fixture
async def refunds(client: mq9.Client) -> AsyncIterator[str]:
    name = f"refunds.{uuid.uuid4().hex}"
    async with client.agent(name, "Refunds") as agent, agent.work(refund):
        yield name


async def asked(task: mq9.Task, text: str) -> mq9.Question:
    """Wait for the question with this text, which `task` has then shown."""
    async with aclosing(task.stream(questions=True)) as parts:  # type: ignore[type-var]  # Its declared type lacks `aclose`.
        question: mq9.Question = await anext(
            each.value async for each in parts if each.value.value == text
        )
    return question


async def test_model_answers_no_approval(client: mq9.Client, refunds: str) -> None:
    async with AgentTools(client, f"model.{refunds}") as tools:
        reply = await tools.ask_agent(refunds, "order 7")
        assert "only a person" in reply["answer"]
        for text in ("yes", "no"):
            with pytest.raises(ToolFailed, match="only a person"):
                await tools.call("ask_agent", {"to": reply["task"], "text": text})
    assert await client.task(reply["task"]).answer(True)


async def test_model_makes_no_choice(client: mq9.Client, refunds: str) -> None:
    async with AgentTools(client, f"model.{refunds}") as tools:
        reply = await tools.ask_agent(refunds, "choose")
        assert reply["answer"].endswith('["ja", "nein"]')
        with pytest.raises(ToolFailed, match="only a person"):
            await tools.ask_agent(reply["task"], "ja")


async def test_free_text_of_a_model_meets_no_condition(client: mq9.Client, refunds: str) -> None:
    async with AgentTools(client, f"model.{refunds}") as tools:
        task = (await tools.ask_agent(refunds, "untyped"))["task"]
        reply = await tools.ask_agent(task, "Yes, go ahead.")
    assert (reply["question"], "last_answer_refused" in reply) == ("Refund?", True)


async def test_owner_lets_a_model_approve(client: mq9.Client, refunds: str) -> None:
    async with AgentTools(client, f"model.{refunds}", may_approve=True) as tools:
        task = (await tools.ask_agent(refunds, "order 7"))["task"]
        assert (await tools.ask_agent(task, "yes"))["question"] == "Refund 5000?"
        assert (await tools.ask_agent(task, "no"))["result"] == "[true, false]"


async def test_model_and_gateway_get_only_the_class(client: mq9.Client, refunds: str) -> None:
    async with AgentTools(client, f"model.{refunds}") as tools:
        failed = await tools.ask_agent(refunds, "fail")
    gateway = RemoteAgent(client, refunds, is_plain=True)
    streamed = [each async for each in gateway.stream(request("", "fail"), None)]
    for seen in (json.dumps(failed), streamed, await gateway.send(request("", "fail"), None)):
        assert (KEY in str(seen), "ConnectionError" in str(seen)) == (False, True)
    assert KEY in (await client.task(failed["task"]).status()).reason


async def test_worker_says_which_final_text_is_its_own(client: mq9.Client, refunds: str) -> None:
    async with AgentTools(client, f"model.{refunds}") as tools:
        replies = [await tools.ask_agent(refunds, each) for each in ("decline", "refuse")]
    assert [each["reason"] for each in replies] == ["PayPal: card declined", "Refused"]


async def test_handle_approves_what_it_has_shown(client: mq9.Client, refunds: str) -> None:
    task = await client.submit(refunds, "order 7")
    await asked(task, "Refund 5?")
    assert await task.answer(True)
    await asked(client.task(task.id), "Refund 5000?")
    assert not await task.answer(True)
    with pytest.raises(mq9.RequestError, match="needs the id"):
        await client.task(task.id).answer(True)
    await asked(task, "Refund 5000?")
    assert await task.answer(False)
    assert await task.result() == [True, False]


async def test_gateway_approves_what_it_has_shown(client: mq9.Client, refunds: str) -> None:
    gateway, restarted = (RemoteAgent(client, refunds, is_plain=True) for _ in range(2))
    task = await gateway.send(request("", "order 7"), None)
    assert isinstance(task, Task)

    def message(text: str) -> SendMessageRequest:
        wanted = request("", text, task_id=task.id)
        wanted.message.message_id = str(uuid.uuid4())
        return wanted

    yes = message("yes")
    for _ in range(2):  # The repetition answers nothing.
        assert "Refund 5000?" in str(await gateway.send(yes, None))
    with pytest.raises(InvalidParamsError, match="needs the id"):
        await restarted.send(message("yes"), None)
    await restarted.get(task.id, None)
    await restarted.send(message("no"), None)
    assert await client.task(f"{refunds}/{task.id}").result() == [True, False]


async def test_gateway_hides_who_has_answered_first(client: mq9.Client, refunds: str) -> None:
    gateway = RemoteAgent(client, refunds, is_plain=True)
    task = await gateway.send(request("", "order 7"), None)
    assert isinstance(task, Task)
    # Both read the question through one connection before either answers it.
    answers = (gateway.send(with_constant_id(text, task.id), None) for text in ("yes", "no"))
    _, late = await asyncio.gather(*answers, return_exceptions=True)
    assert isinstance(late, InvalidParamsError)
    assert str(late) == "the question is closed; read the task again"


def with_constant_id(text: str, task_id: str) -> SendMessageRequest:
    wanted = request("", text, task_id=task_id)
    wanted.message.message_id = "m-2"
    return wanted


async def test_any_message_id_marks_a_repetition(client: mq9.Client, refunds: str) -> None:
    gateway, other = (RemoteAgent(client, refunds, is_plain=True) for _ in range(2))
    for _ in range(2):  # The id counts only within one task.
        task = await gateway.send(request("", "order 7"), None)
        assert isinstance(task, Task)
        for each in (gateway, gateway, other):
            await each.get(task.id, None)
            reply = await each.send(with_constant_id("yes", task.id), None)
            assert isinstance(reply, Task)
            assert reply.status.message.parts[0].text == "Refund 5000?"
        await gateway.send(with_constant_id("no", task.id), None)  # Another text is no repetition.
        assert await client.task(f"{refunds}/{task.id}").result() == [True, False]


@pytest.mark.slow
async def test_repetition_approves_nothing_in_a_tree(client: mq9.Client, refunds: str) -> None:
    gateway, other = (RemoteAgent(client, refunds, is_plain=True) for _ in range(2))
    opened = await gateway.send(request("", refunds), None)
    assert isinstance(opened, Task)
    task = client.task(f"{refunds}/{opened.id}")
    for text, following in (("true", "Refund 5?"), ("yes", "Refund 5000?"), ("y", "Refund all?")):
        await gateway.send(with_constant_id(text, opened.id), None)
        await asked(task, following)
        for each in (gateway, other):
            await each.get(opened.id, None)
            reply = await each.send(with_constant_id(text, opened.id), None)
            assert isinstance(reply, Task)
            assert reply.status.message.parts[0].text == following
    await gateway.send(with_constant_id("no", opened.id), None)
    assert await task.result() == [True, True, True, False]
