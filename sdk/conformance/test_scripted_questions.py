"""The questions of a task group, with a scripted broker."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from sdk.conformance.broker import ScriptedBroker
from sdk.conformance.driver import Driver
from sdk.conformance.scripted_calls import broker, client, group_reply, items, task_reply  # noqa: F401  # fixtures
from sdk.conformance.sealed import driver_with_log
from tests.support.nats_server import NatsServer

# ruff: noqa: F811  # the tests use these fixtures

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_questions_of_a_group(client: Any, broker: ScriptedBroker) -> None:
    """N3: the loop reads all pages, and omits tasks that are answered or deleted."""
    listed = [{"index": index, "task": f"t{index}", "generation": 3} for index in range(3)]
    pages = {0: (listed[:2], 2), 2: ([], 3), 3: (listed[2:], 4), 4: ([], 4)}
    asked = [{"generation": 3, "state": "input-required", "time_ms": 1, "event": "Why?"}]
    tasks = {
        "t0": task_reply("submitted", generation=4, events=asked),
        "t1": {"error": "it does not exist", "code": "TASK_NOT_FOUND"},
        "t2": task_reply("input-required", events=asked),
    }

    def answer(request: dict[str, Any]) -> Any:
        if "TASKGROUP.GET" not in request["subject"]:
            return tasks[request["subject"].rpartition(".")[2]]
        questions, last = pages[request["body"]["questions_after"]]
        return group_reply(0, questions=questions, next_question=last)

    broker.answer = answer
    group = await client.task_group("box/g1")
    assert [
        (task.id, task.question) for task in await items(await group.questions(follow=False))
    ] == [("box/t2", "Why?")]


async def test_warning_about_a_question(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker, tmp_path: Path
) -> None:
    """N3: a program that waits only for the ends of the tasks gets one warning."""
    if sdk.language == "rust":
        pytest.skip("its driver writes no log")
    waiting = group_reply(
        0, questions=[{"index": 0, "task": "t0", "generation": 3}], next_question=1
    )
    broker.replies.extend([waiting, waiting, group_reply(0, ended=True)])
    with closing(driver_with_log(sdk.language, tmp_path / "log")) as driver:
        group = await (await driver.connect(nats_server.url)).task_group("box/g1")
        assert await items(await group.as_completed()) == []
        await driver.close_clients()
    assert (tmp_path / "log").read_text().count("mq9 task group questions") == 1
