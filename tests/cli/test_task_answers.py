"""The command line shows who may answer and who has, and why an answer was refused."""

import asyncio
from decimal import Decimal

import pytest

import mq9
from mq9.cli.tasks.task_show import question_text
from mq9.cli.tasks.task_values import answer_value
from tests.cli.conftest import Cli, Result
from tests.support.server import ServerProcess


@pytest.mark.parametrize(
    ("kind", "words", "value"),
    [
        ("boolean", b"No\n", False),
        ("string", b"true", "true"),
        ("string", b"[1]", "[1]"),
        ("string", b"null", None),
    ],
)
def test_words_fit_an_optional_type(kind: str, words: bytes, value: object) -> None:
    question = mq9.Question(id=".3", schema={"anyOf": [{"type": kind}, {"type": "null"}]})
    assert answer_value(words, None, question) == value


def test_question_shows_its_invisible_characters() -> None:
    question = mq9.Question(id=".3", value={"to": "DE\u200b12\U000e0041"})
    assert question_text(question) == '{"to": "DE[U+200B]12[U+E0041]"}'


@pytest.mark.slow
@pytest.mark.anyio
async def test_repeated_yes_approves_nothing(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    async def refund(_: str, task: mq9.RunningTask) -> list[bool]:
        return [await task.approve("Refund 5?"), await task.approve("Refund 5000?")]

    async with mq9.connect(shared_server.url) as client, client.work(box, refund):
        task = await client.submit(box, "order")
        async for part in task.stream(questions=True):
            if part.kind == "question":
                reply = await asyncio.to_thread(cli, "task", "answer", task.id, "yes")
                if reply.code:
                    assert "--question" in reply.err
                    words = ("task", "answer", task.id, "no", "--question", part.value.id)
                    await asyncio.to_thread(cli.ok, *words)
        assert await task.result() == [True, False]
        late = await asyncio.to_thread(cli, *words)
        assert late.code
        assert "had no effect" in late.err
        assert "answered first" in " ".join(late.err.split())


@pytest.mark.slow
def test_webhook_takes_events(cli: Cli, box: str) -> None:
    events = ["mailbox.work_waiting", "task.question_asked"]
    command = ("webhook", "set", box, "https://chat.invalid", "--json")
    console = ("--console-url", "https://mq9.invalid")
    assert cli.ok(*command, *console, "--event", events[1]).json["events"] == events[1:]
    both = [f"--event={each}" for each in events]
    assert cli.ok(*command, *console, *both).json["events"] == events
    cli.ok("webhook", "rm", box)


async def _refund(_order: str, task: mq9.RunningTask) -> None:
    amount = await task.ask("How much?", type=Decimal, name="amount")
    await task.approve(f"Refund {amount}?", approvers=["group:finance"])


@pytest.mark.slow
@pytest.mark.anyio
async def test_show_has_the_refusal_the_claim_and_the_approvers(
    cli: Cli, box: str, shared_server: ServerProcess
) -> None:
    async def run(*arguments: str) -> Result:
        return await asyncio.to_thread(cli, "task", *arguments)

    async with mq9.connect(shared_server.url) as client, client.work(box, _refund):
        task = await client.submit(box, "order 7")
        questions = (each async for each in task.events() if each.state == "input-required")
        await anext(questions)
        await run("answer", task.id, "19,90")
        await anext(questions)
        assert "the last answer was refused" in (await run("show", task.id)).out
        await run("answer", task.id, "19.90", "--on-behalf-of", "Zoë")
        await anext(questions)
        # Only a receiver gets the values of steps.
        shown = (await run("show", task.id.replace(box.partition("~")[0], box))).out
        assert "Refund 19.90?" in shown
        assert "(only for group:finance)" in shown
        # The summary has the record of the task, and the timeline has it at the event and the step.
        assert shown.count("who claims to answer for Zoë") == 3
        assert "who claims to answer for Zoë  19.90" in shown
        assert "only these may answer" in (await run("answer", task.id, "yes")).err
        await task.cancel()
        assert (await anext(questions, None)) is None
