"""mq9 task: a compensation that has failed is shown with its two remedies."""

import asyncio
import secrets
import shlex

import pytest

import mq9
from sdk.conformance.stepping import until
from tests.support.pausing import report

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

STEPS = [{"kind": "cleanup", "name": "refund"}, {"kind": "step", "name": "charge"}]


async def test_printed_commands_compensate_and_waive(cli, box, shared_server):
    cli.ok("task", "submit", box, "order", "--msg-id", "order 7")
    task = f"{box}/order 7"
    async with mq9.connect(shared_server.url) as worker:
        await report(worker, box, state="failed", steps=STEPS)
        await report(worker, box, state="failed", reason="the bank is down")
        assert "the compensation has failed" in cli.ok("task", "ls", box, "--all").out
        assert "mq9 task waive" in cli("task", "retry", task, "--from-step", "").err
        lines = cli.ok("task", "show", task).lines
        compensate, waive = [shlex.split(line)[1:] for line in lines if line.startswith("  mq9 ")]

        cli.ok(*compensate)
        assert "has not finished" in cli(*compensate).err
        await report(worker, box, state="failed")
    cli.ok(*waive)
    assert "by an anonymous client" in cli.ok("task", "show", task).out
    cli.ok("task", "retry", task)


async def test_redrive_charges_again_only_after_the_refund(cli, shared_server):
    box, letters = (f"{name}.{secrets.token_hex(4)}" for name in ("shop", "letters"))
    bank, is_bank_up = [], False

    async def refund():
        if not is_bank_up:
            raise ConnectionError("the bank is down")
        bank.append("refund")

    async def order(_, task):
        await task.on_abort("refund", refund, attempts=1)
        await task.step("charge", bank.append, "charge")
        if not is_bank_up:
            raise ConnectionError("the store is down")

    async def run(*arguments):
        return await asyncio.to_thread(cli, *arguments)

    async with mq9.connect(shared_server.url) as client:
        options = {"name": box, "max_deliver": 1, "dead_letter": letters}
        await client.command("MAILBOX.CREATE", fields=options)
        async with client.work(box, order):
            task = await client.submit(box, "go")
            await until(task, compensation="failed")
            assert "not undone" in (await run("dlq", "redrive", letters, "1", "--allow-new")).err
            assert bank == ["charge"]

            is_bank_up = True
            assert (await run("task", "compensate", task.id)).code == 0
            await until(task, compensation="completed")
            await task.retry()
            await task.result()
    assert bank == ["charge", "refund", "charge"]
