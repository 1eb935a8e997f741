"""A program for Celery that does not know mq9. Its tasks report to the queue `marks`, and wait for the queue `gate`."""

import asyncio
import os
from typing import Any

from celery import Celery

app = Celery("program", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_prefetch_multiplier=1)


def add(first: Any, second: Any) -> Any:
    return first + second


def total(numbers: list[int]) -> int:
    return sum(numbers)


def third_attempt(task: Any) -> int:
    if task.request.retries < 2:
        raise task.retry(countdown=0.01)
    return int(task.request.retries)


def wait_at_gate(task: Any) -> str:
    with (
        app.connection() as connection,
        connection.SimpleQueue("marks") as marks,
        connection.SimpleQueue("gate") as gate,
    ):
        marks.put({"pid": os.getpid(), "redelivered": task.request.delivery_info["redelivered"]})
        message = gate.get(timeout=120)
        message.ack()
        return str(message.payload)


def own_loop() -> str:
    async def answer() -> str:
        return "free"

    return asyncio.run(answer())


app.task(name="own_loop")(own_loop)
app.task(name="add")(add)
app.task(name="total")(total)
app.task(name="third_attempt", bind=True)(third_attempt)
app.task(name="wait_at_gate", bind=True)(wait_at_gate)
