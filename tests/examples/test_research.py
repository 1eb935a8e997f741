"""The research agent repeats only the model call in which its worker dies, and waits without a worker."""

import asyncio
import inspect
import runpy
import signal
import subprocess
import sys
from contextlib import contextmanager
from datetime import timedelta

import pytest

import mq9
from mq9.testing import simulate_crashes_sync, simulate_sync
from mq9.testing.rest import wait_for_rest
from mq9.testing.server import MemoryServer
from tests.examples.programs import EXAMPLES, TIMEOUT_S, user_environment

EXAMPLE = runpy.run_path(str(EXAMPLES / "research.py"))
ORDER = {"topic": "tea"}


def counts(output):
    """Model calls, subtasks and e-mails. Threads can mix their lines."""
    return output.count("model:"), output.count("reader:"), output.count("e-mail:")


@contextmanager
def worker(url, output, *arguments):
    command = [sys.executable, "-m", "tests.examples.research_worker", *arguments]
    with (
        output.open("a") as file,
        subprocess.Popen(command, env=user_environment(url), stdout=file) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def test_agent_is_short():
    assert len(inspect.getsourcelines(EXAMPLE["research"])[0]) <= 30


@pytest.mark.parametrize("is_approved", [True, False])
def test_report_is_sent_only_with_approval(capsys, is_approved):
    outcome = simulate_sync(
        EXAMPLE["research"],
        ORDER,
        answers={"approval": is_approved},
        subtasks={"reader": EXAMPLE["read"]},
    )
    output = capsys.readouterr().out
    assert (counts(output), outcome.elapsed_s) == ((8, 20, 1 + is_approved), 86_400)
    assert (
        f"e-mail: {outcome.questions[0].value.removeprefix('Send ').rstrip('?')}\n" in output
    ) == is_approved


@pytest.mark.slow
def test_crash_after_any_step_repeats_nothing():
    report = simulate_crashes_sync(
        EXAMPLE["research"], ORDER, answers={"approval": True}, subtasks={"reader": "notes"}
    )
    assert (report.repeats, report.calls) == ([], [])
    assert len(report.crashes) > 50


@pytest.mark.slow
def test_killed_worker_repeats_one_model_call(tmp_path):
    output = tmp_path / "output"
    with MemoryServer() as server, mq9.connect_sync(server.url, timeout_s=TIMEOUT_S) as client:
        client.mailbox_create("reader")
        task = client.submit(client.mailbox_create("researcher"), ORDER)
        with worker(server.url, output, "6") as dying:
            question = next(
                part.value for part in task.stream(questions=True) if part.kind == "question"
            )
            assert task.answer(True, question=question)
            server.elapse_sync(task, timedelta(hours=23))
            assert counts(output.read_text()) == (5, 20, 2)
            server.advance(3600)
            assert dying.wait(TIMEOUT_S) == -signal.SIGKILL
        server.advance(60)  # the lease ends
        with worker(server.url, output):
            assert task.result(timeout_s=TIMEOUT_S).startswith("tea answer ")
    assert counts(output.read_text()) == (9, 20, 2)


@pytest.mark.anyio
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "count", [pytest.param(10, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.long)]
)
async def test_many_agents_wait_at_once(server, tmp_path, count):
    """One worker with default settings takes all of them to their approval, and then to their sleep."""
    output = tmp_path / "output"

    async def reach_question(task):
        async for part in task.stream(questions=True):
            if part.kind == "question":
                return part.value
        raise AssertionError("the task has ended")

    async with mq9.connect(server.url, timeout_s=TIMEOUT_S) as client:
        await client.mailbox_create("reader")
        await client.mailbox_create("researcher")
        tasks = [
            await client.submit("researcher", {"topic": f"topic{number}"})
            for number in range(count)
        ]
        with worker(server.url, output):
            questions = await asyncio.gather(*map(reach_question, tasks))
            assert counts(output.read_text()) == (4 * count, 20 * count, count)
            for task, question in zip(tasks, questions, strict=True):
                assert await task.answer(True, question=question)
            for task in tasks:
                await wait_for_rest(task, lambda: 0, timeout_s=600)
        assert {(await task.status()).waiting_code for task in tasks} == {"sleep"}
    assert counts(output.read_text()) == (5 * count, 20 * count, 2 * count)
