"""Celery with `amqp://` and `rpc://`. With the argument `worker` it is the worker, and otherwise it sends tasks."""

# ruff: noqa: T201  # the test compares the output
import sys
from typing import Any

from celery import Celery

app = Celery("shop", broker=sys.argv[1], backend="rpc://")
app.conf.update(task_acks_late=True, worker_send_task_events=True)


def total(task: Any, *prices: int, retries: int = 0) -> int:
    if task.request.retries < retries:
        raise task.retry(countdown=0.1)
    return sum(prices)


add = app.task(total, bind=True, name="add")

if sys.argv[2] == "worker":
    app.worker_main(["--quiet", "worker", "--concurrency=1", "--hostname=one@Shop"])
else:
    print("results", sum(result.get() for result in [add.delay(number, 1) for number in range(20)]))
    print("chain", (add.s(1, 2) | add.s(3))().get())
    print("retry", add.apply_async((4,), {"retries": 2}, expires=600, priority=5).get())
    print("failure", type(add.delay("four").get(propagate=False)).__name__)
    print("ping", app.control.ping(limit=1, timeout=60))
    app.control.revoke("unwanted", reply=True, limit=1, timeout=60)
    print("revoked", type(add.apply_async(task_id="unwanted").get(propagate=False)).__name__)
    app.control.add_consumer("Other_Queue", reply=True, limit=1, timeout=60)
    print("queue", add.apply_async((5,), queue="Other_Queue").get())
    with app.connection() as connection:
        app.events.Receiver(
            connection, {"*": lambda event: print("event", event["hostname"])}
        ).capture(limit=1)
    app.control.shutdown()
