"""mq9 task: a compensation that has failed is shown with its two remedies."""

import shlex

import pytest

import mq9
from tests.support.pausing import report

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

STEPS = [{"kind": "cleanup", "name": "refund"}, {"kind": "step", "name": "charge"}]


async def test_printed_commands_compensate_and_waive(cli, box, shared_server):
    task = cli.ok("task", "submit", box, "order").out.strip()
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
