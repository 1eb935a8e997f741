"""The callers and the worker for Temporal: a task is a workflow, and a step is an activity. Arguments: the port, seconds."""

import asyncio
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from bench.steps.load import rates


@activity.defn
async def add(number: int) -> int:
    return number + 1


@workflow.defn
class Job:
    @workflow.run
    async def run(self, number: int, steps: int) -> int:
        for _ in range(steps):
            number = await workflow.execute_activity(
                add, number, start_to_close_timeout=timedelta(seconds=60)
            )
        return number


async def main() -> None:
    client = await Client.connect(f"127.0.0.1:{sys.argv[1]}")

    async def run(number: int, steps: int) -> int:
        return int(
            await client.execute_workflow(
                Job.run, args=[number, steps], id=str(number), task_queue="jobs"
            )
        )

    # The sandbox costs time. Without `debug_mode`, a workflow fails if a busy machine delays it for two seconds.
    runner = UnsandboxedWorkflowRunner()
    async with Worker(
        client,
        task_queue="jobs",
        workflows=[Job],
        activities=[add],
        workflow_runner=runner,
        debug_mode=True,
    ):
        await rates(run)


if __name__ == "__main__":
    asyncio.run(main())
