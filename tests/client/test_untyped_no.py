"""What a function gets for the answer "no" to a question without a type."""

import pytest

from mq9.testing import simulate

pytestmark = pytest.mark.anyio


async def test_no_before_a_look_for_a_yes():

    async def deploy(_, task):
        answer = await task.ask("Deploy?")
        if not answer:
            return "no"
        return "yes" if answer.startswith("y") else "other"

    assert (await simulate(deploy, answers={"Deploy?": "no"})).result == "other"


async def test_no_from_a_helper_is_a_false_text():

    async def review(task):
        return await task.ask("Deploy?")

    async def deploy(_, task):
        answer = await review(task)
        return [type(answer) is str, answer or "approve"]

    outcome = await simulate(deploy, answers={"Deploy?": "no"})
    assert outcome.result == [False, "approve"]


@pytest.mark.parametrize(("answer", "result"), [("n", "stopped"), ("Yes", "deployed")])
async def test_no_stays_a_text_where_it_is_read(answer: str, result: str) -> None:

    async def deploy(_, task):
        given = await task.ask("Deploy? [Y/n]")
        if not given or given.lower().startswith("y"):
            return "deployed"
        return "stopped"

    assert (await simulate(deploy, answers={"Deploy? [Y/n]": answer})).result == result
