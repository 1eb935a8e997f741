"""Conversations in the session mailbox, provider errors and shared budgets. The workers run in this process."""

import asyncio
import json
from typing import Any

import pytest

import mq9
from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.transcript import Transcript
from mq9.integrations.durable.turns import NO_RESULT
from tests.integrations.frameworks import agents
from tests.integrations.frameworks.conversations import Chat, chat
from tests.integrations.frameworks.model_server import plan
from tests.integrations.frameworks.oracle.chats import items_of
from tests.integrations.frameworks.watching import next_question, page_of, until_it_sleeps

__all__ = ["chat"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]
in_each_framework = pytest.mark.parametrize(
    "make", [agents.openai_agents, agents.pydantic_ai, agents.langchain]
)


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (agents.openai_agents, {"seal_for": "planner"}),
        (agents.pydantic_ai, {"context": 1024}),
        (agents.langchain, {"context": 1024}),
    ],
)
async def test_message_waits_for_an_open_approval(
    chat: Chat, make: Any, options: dict[str, Any]
) -> None:
    await chat.serve(make)
    chat.options = options
    first = await chat.say(prompt := plan([("send", "a")]))
    question, second = await next_question(first), await chat.say("second")
    await until_it_sleeps(second)
    await first.answer(True, question=question)
    answer, _ = await first.result(), await second.result()
    assert answer in [each.text for each in items_of(chat.models.requests[-1])]
    assert await chat.seen("third") == [prompt, "second", "third"]


@pytest.mark.parametrize("is_last", [False, True])
async def test_retry_continues_a_turn_that_was_stopped_while_it_waited(
    chat: Chat, is_last: bool
) -> None:
    await chat.serve()
    first = await chat.say(plan([("send", "a")]))
    question, second = await next_question(first), await chat.say("second")
    await until_it_sleeps(second)
    await second.cancel()
    if not is_last:
        await second.retry()
        await until_it_sleeps(second)
    await first.answer(True, question=question)
    answer = await first.result()
    if is_last:
        await second.retry()
    await second.result()
    assert answer in [each.text for each in items_of(chat.models.requests[-1])]


async def test_retried_turn_waits_and_leaves_the_newer_state(chat: Chat) -> None:
    async def billing(_: str) -> str:
        return "from billing"

    await chat.serve()
    await chat.serve(lambda _: billing, address=chat.helper)
    first = await chat.say(plan([("send", "a")]))
    await next_question(first)
    await first.cancel()
    second = await chat.say(plan([("send", "b")], [("transfer_to_helper", "")]))
    question = await next_question(second)
    await first.retry()
    await until_it_sleeps(first)
    await second.answer(True, question=question)
    await first.answer(True, question=await next_question(first))
    await first.result()
    assert await (await chat.say("third")).result() == "from billing"


@in_each_framework
async def test_small_result_is_withdrawn_after_two_refusals(chat: Chat, make: Any) -> None:
    await chat.serve(make)
    chat.models.outcomes = {"model 2": [400], "search b": ["harmful"]}
    for prompt in (plan([("search", "a")], [("search", "b")]), "Hello?"):
        with pytest.raises(mq9.TaskFailed):
            await (await chat.say(prompt)).result()
        chat.models.outcomes["model 0"] = [] if prompt == "Hello?" else [400]
    assert "harmful" in json.dumps(chat.models.requests[-1])
    kept, withdrawn = await chat.seen("Again.", "tool")
    assert (kept[:8], withdrawn) == ("search a", NO_RESULT)


@in_each_framework
async def test_interrupted_turn_keeps_the_tools_that_ran(chat: Chat, make: Any) -> None:
    await chat.serve(make, if_busy="interrupt")
    first = await chat.say(plan([("send", "a"), ("search", "b")]))
    await next_question(first)
    missing, found = sorted(await chat.seen("Stop.", "tool"))
    assert (missing, found[:8], (await first.status()).state) == (NO_RESULT, "search b", "canceled")
    assert sorted(await chat.seen("Go on.", "tool")) == [missing, found]


async def test_busy_worker_refuses_a_message(chat: Chat) -> None:
    await chat.serve(if_busy="refuse")
    chat.models.held.add("model 0")
    first = await chat.say("first")
    await asyncio.to_thread(chat.models.wait_for, lambda: chat.models.calls)
    with pytest.raises(mq9.TaskFailed, match="still answering"):
        await (await chat.say("second")).result()
    await first.cancel()
    assert await chat.seen("third") == ["first", "third"]


@in_each_framework
async def test_refused_input_leaves_the_history(chat: Chat, make: Any) -> None:
    await chat.serve(make)
    chat.models.outcomes = {"model 0": [400], "model 1": [400], "search large": ["x" * 20_000]}
    for text in ("refused", plan([("search", "small"), ("search", "large")])):
        with pytest.raises(mq9.TaskFailed, match="the model refuses"):
            await (await chat.say(text)).result()
    assert sorted(each[:12] for each in await chat.seen("Go on.", "tool")) == [
        NO_RESULT[:12],
        "search small",
    ]
    assert "refused" not in json.dumps(chat.models.requests[-1])


@in_each_framework
async def test_model_sees_what_the_owner_has_edited(chat: Chat, make: Any) -> None:
    await chat.serve(make)
    transcript = Transcript(chat.client, chat.session)
    for text in ("tea", "secret", "milk"):
        await chat.seen(text)
    _, secret, _ = await transcript.turns()
    assert "secret" in json.dumps(secret.items)
    await transcript.delete(secret)
    assert await chat.seen("sugar") == ["tea", "milk", "sugar"]
    await transcript.trim(keep=1, summary="Likes drinks.")
    summary, *others = await chat.seen("cake")
    assert (summary.endswith('"Likes drinks."'), others) == (True, ["sugar", "cake"])
    await transcript.trim(keep=0, summary="Likes food.")
    assert await chat.seen("bye") == [summary.replace("drinks", "food"), "bye"]


@in_each_framework
async def test_large_result_is_stored_once_beyond_its_task(chat: Chat, make: Any) -> None:
    await chat.serve(make)
    chat.models.outcomes = {"search a": [large := "x" * 300_000]}
    await chat.seen(plan([("search", "a")]))
    await chat.client.command("MAILBOX.PURGE", chat.address, fields={"what": "tasks"})
    assert await chat.seen("second", "tool") == await chat.seen("third", "tool") == [large]
    assert len(large) < (await chat.client.mailbox_info(chat.session)).bytes < 1.1 * len(large)
    assert large in json.dumps((await Transcript(chat.client, chat.session).turns())[0].items)


@pytest.mark.parametrize("is_chat_api", [False, True])
async def test_truncated_stream_is_counted_and_repeated(chat: Chat, is_chat_api: bool) -> None:
    await chat.serve(has_no_tools=is_chat_api)
    chat.models.truncated.add("model 0")
    task = await chat.say("Hello.")
    assert (len((await task.result()).split()), (await task.status()).usage.model_calls) == (3, 2)
    assert await page_of(task) == await task.result()


@pytest.mark.parametrize(("limit", "state"), [(5, "failed"), (11, "completed")])
async def test_parallel_subtasks_share_one_budget(chat: Chat, limit: int, state: str) -> None:
    await chat.serve()
    await chat.serve(address=chat.helper, concurrency=3)
    chat.models.default_plan = plan([("search", "a")], [("search", "b")])
    prompt = plan([("ask_helper", each) for each in "abc"])
    task = await chat.client.submit(chat.address, prompt, headers=Budget(model_calls=limit).headers)
    await asyncio.gather(task.result(), return_exceptions=True)
    status = await task.status()
    assert (len(chat.models.requests), status.usage.model_calls, status.state) == (
        limit,
        limit,
        state,
    )
