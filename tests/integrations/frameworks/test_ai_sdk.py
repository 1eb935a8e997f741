"""The adapter for the AI SDK, which shares no code with those for Python."""

import json
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.integrations.durable.transcript import Transcript
from tests.integrations.frameworks.conftest import AgentUnderTest, open_stage
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.integrations.frameworks.watching import next_question, until_it_sleeps
from tests.support.keys import make_keys
from tests.support.server import ServerProcess

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.parametrize("framework", ["ai_sdk"], indirect=True),
]


async def test_call_without_a_result_does_not_end_the_chat(stage: AgentUnderTest) -> None:
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    assert await (await stage.submit(plan([("locate", "a")]), **talk)).result() == {"text": "a"}
    task = await stage.submit(plan([("locate", "b"), ("send", "c")]), **talk)
    await task.answer(True, question=await next_question(task))
    assert "<send c" in await task.result()
    assert json.dumps(stage.models.requests[-1]).count("before this call had a result") == 2


async def test_hand_off_relays_types_and_sources(stage: AgentUnderTest) -> None:
    async def helper(_: str, task: mq9.RunningTask) -> str:
        task.emit("Hm.", type="reasoning", source="desk")
        return "done"

    async with stage.client.work(stage.helper, helper):
        task = await stage.submit(plan([("transfer_to_helper", "a")]))
        parts = [(part.type, part.source, part.value) async for part in task.stream(typed=True)]
    assert ("reasoning", "tester/transfer_to_helper/desk", "Hm.") in parts


async def test_labels_of_a_sealed_task_are_sealed(
    framework: str,
    shared_server: ServerProcess,
    models: ModelServer,
    templates: Any,
    tmp_path: Path,
) -> None:
    keys = {name: str(value) for name, value in make_keys(tmp_path).options("planner").items()}
    async with open_stage(shared_server.url, models, templates(framework), **keys) as stage:
        task = await stage.submit(plan([("search", "a")]), seal_for="planner")
        for typed, types in ((False, ["text"]), (True, ["text", "tool_call", "tool_result"])):
            labels = {
                (part.type, part.source)
                async for part in task.stream(typed=typed)
                if part.kind == "part"
            }
            assert labels == {(each, "tester") for each in types}
        stored = json.dumps(
            await stage.client.command(
                "TASK.STREAM", stage.address, task.reader.name, fields={"typed": True}
            )
        )
        assert not [word for word in ("tester", "search", "tool_call") if word in stored]


@pytest.mark.parametrize(
    ("if_busy", "states"), [("wait", "completed completed"), ("interrupt", "canceled completed")]
)
async def test_message_during_an_approval_gets_the_past(
    stage: AgentUnderTest, if_busy: str, states: str
) -> None:
    stage.start(if_busy=if_busy)
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    stage.models.outcomes["search a"] = ["found " * 50_000]
    # the SDK copies it to the result
    stage.models.call_fields = {"extra_content": {"google": {"thought_signature": "signed"}}}
    first = await stage.submit(
        plan([("search", "a")], [("send", {"text": "x" * 20_000 + "/etc"})]), **talk
    )
    question = await next_question(first)
    assert question.value["arguments"]["text"].endswith("/etc")
    second = await stage.submit(plan(), **talk)
    if if_busy == "wait":
        await until_it_sleeps(second)
    await (first.answer(False, question=question) if if_busy == "wait" else second.result())
    await second.result()
    assert [(await each.status()).state for each in (first, second)] == states.split()
    assert json.dumps(stage.models.requests[-1]).count("found " * 50_000) == 1
    assert (await stage.client.mailbox_info(talk["session"])).bytes < 400_000
    await Transcript(stage.client, talk["session"]).trim(keep=1, summary="Ann has moved.")
    await (await stage.submit(plan(), **talk)).result()
    _, summary, *rest = stage.models.requests[-1]["messages"]
    assert ("Ann has moved." in summary["content"], [each["role"] for each in rest]) == (
        True,
        ["user", "assistant", "user"],
    )


async def test_context_stays_with_the_conversation(stage: AgentUnderTest) -> None:
    stage.start(keeps_context=True)
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    await (await stage.submit(plan([("note", "F7")]), **talk)).result()
    await (await stage.submit(plan(), **talk)).result()
    task = await stage.submit(plan([("note", "12A")], [("send", "a")], [("note", "B")]), **talk)
    await task.answer(True, question=await next_question(task))
    assert "<F7,12A,B>" in await task.result()
    assert "<alone>" in await (await stage.submit(plan([("note", "alone")]))).result()


async def test_kill_inside_a_subagent_repeats_no_finished_call(stage: AgentUnderTest) -> None:
    stage.models.held.add("model 1")
    task = await stage.submit(plan([("delegate", "a")]))
    await stage.until(lambda: "model 1" in stage.models.calls)
    await stage.crash()
    assert "<search a" in await task.result()
    assert stage.models.calls == ["model 0", "model 0", "search a", *["model 1"] * 3]
    assert (await task.status()).usage.model_calls == 4
    calls = [
        part.value["name"] async for part in task.stream(typed=True) if part.type == "tool_call"
    ]
    assert calls == ["delegate", "search"]


async def test_retried_turn_gets_a_new_place(stage: AgentUnderTest) -> None:
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    first = await stage.submit(plan([("send", "a")]), **talk)
    await next_question(first)
    second = await stage.submit(plan([("send", "b")]), **talk)
    await until_it_sleeps(second)
    await second.cancel()
    await first.cancel()
    await second.retry()
    question = await next_question(second)
    await first.retry()
    await until_it_sleeps(first)
    await second.answer(False, question=question)
    assert (await next_question(first)).value["arguments"] == {"text": "a"}


async def test_small_result_is_withdrawn_after_two_refusals(stage: AgentUnderTest) -> None:
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    stage.models.outcomes["search a"] = ["harmful"]
    for prompt, label in ((plan([("search", "a")]), "model 1"), (plan(), "model 0")):
        stage.models.outcomes[label] = [400]
        with pytest.raises(mq9.TaskFailed):
            await (await stage.submit(prompt, **talk)).result()
    await (await stage.submit(plan(), **talk)).result()
    assert ["harmful" in json.dumps(each) for each in stage.models.requests[-2:]] == [True, False]


async def test_errors_of_the_provider(stage: AgentUnderTest) -> None:
    talk = {"session": await stage.client.mailbox_create(ttl_s=600), "context": 1024}
    stage.models.outcomes["model 0"] = [400]
    with pytest.raises(mq9.TaskFailed):
        await (await stage.submit("unacceptable", **talk)).result()
    stage.models.truncated.add("model 0")
    task = await stage.submit(plan(), **talk)
    await task.result()
    assert (await task.status()).usage.model_calls == 2
    assert "unacceptable" not in json.dumps(stage.models.requests[-1])
    stage.models.outcomes["model 0"], stage.models.error_headers = [429], {"Retry-After": "1"}
    task = await stage.submit(plan())
    await task.result()
    refused, repeated = await task.attempts()
    assert repeated.started_ms - refused.started_ms >= 1000


async def test_parallel_subtasks_share_one_budget(stage: AgentUnderTest) -> None:
    stage.start(helper=stage.address)
    stage.models.default_plan = plan([("search", "a")], is_endless=True)
    task = await stage.submit(
        plan([("ask_helper", "a"), ("ask_helper", "b")]), headers={"budget-model-calls": "5"}
    )
    with pytest.raises(mq9.TaskFailed, match="budget of 5"):
        await task.result()
    assert len(stage.models.requests) == 5
