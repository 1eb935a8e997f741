"""The stand-in of `simulate` and a real broker give the same for the same programs."""

import asyncio
import re
from collections import Counter
from random import Random

import pytest

import mq9
from mq9.testing import InOrder, simulate, simulate_crashes
from tests.mixed.programs import Interpreter, Job, answer_to, attend, random_program, signals_of
from tests.mixed.verdict import Verdict


def shape(values):
    """Without the random texts of the model, and without the order of the branches."""
    return Counter(re.sub(r"<\w*>", "", str(value)) for value in values)


def script(agent, job):
    signals = {}
    for name, value in signals_of(job.program):
        signals[name] = InOrder(*signals.get(name, InOrder()).values, value)
    return {
        "answers": answer_to,
        "subtasks": dict.fromkeys(agent.addresses, agent.work),
        "signals": signals,
    }


async def simulated(agent, job):
    outcome = await simulate(agent.work, job, **script(agent, job))
    verdict, sent = Verdict(), [message.value for message in outcome.sent]
    agent.journal.check(verdict, "simulation", job, sent)
    assert verdict.found == {}
    return {
        "result": shape([outcome.result]),
        "steps": shape((step.name, step.result) for step in outcome.steps if not step.error),
        "output": shape(outcome.output),
        "subtasks": shape((subtask.address, subtask.state) for subtask in outcome.subtasks),
        "questions": len(outcome.questions),
        "sent": shape(sent),
    }


async def real(client, agent, job):
    task = await client.submit(agent.addresses[0], job)
    result = await attend(task, job, agent.journal, Random(0), pauses_s=(0,))
    sent = [
        message.value for message in await client.fetch(agent.outbox, num_msgs=1000, max_wait_s=0)
    ]
    return {
        "result": shape([result]),
        "steps": shape(
            (step.name, step.result) for step in await task.steps() if step.kind == "step"
        ),
        "output": shape(
            re.findall(r"step \d+ ", "".join([part.text async for part in task.stream()]))
        ),
        "subtasks": shape(
            (node.mail_address, node.state) for node in await task.tree() if node.parent == ""
        ),
        "questions": sum(
            len(answers)
            for (label, _), answers in agent.journal.answers.items()
            if label == job.label
        ),
        "sent": shape(message for message in sent if message[0] == job.label),
    }


@pytest.mark.anyio
@pytest.mark.parametrize(
    "seeds", [range(6), pytest.param(range(6, 60), marks=pytest.mark.slow)], ids=["few", "many"]
)
async def test_stand_in_agrees_with_a_broker(server, seeds):
    jobs = [Job(str(seed), random_program(seed)) for seed in seeds]
    with_broker, without_broker = (Interpreter(("agent", "helper"), "outbox") for _ in range(2))
    async with mq9.connect(server.url, timeout_s=60) as client:
        await client.mailbox_create("outbox")
        for address in with_broker.addresses:
            client.work(
                await client.mailbox_create(address), with_broker.work, concurrency=20
            ).start()
        expected = asyncio.gather(*(real(client, with_broker, job) for job in jobs))
        assert (
            await asyncio.gather(*(simulated(without_broker, job) for job in jobs))
            == await expected
        )


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("seed", [0, 1, 3])
async def test_simulated_crashes_repeat_nothing(seed):
    agent, job = Interpreter(("agent", "helper"), "outbox"), Job("0", random_program(seed))
    report = await simulate_crashes(agent.work, job, **script(agent, job))
    assert report.repeats == []
    assert report.crashes[-1] == "the last line"
