"""Celery with quorum queues, which delays a task in a chain of exchanges. With the argument `worker` it is the worker."""

# ruff: noqa: T201  # the test compares the output
import sys
from typing import Any

from celery import Celery

app = Celery("depot", broker=sys.argv[1], backend="rpc://")
app.conf.update(
    task_default_queue="depot",
    task_default_queue_type="quorum",
    task_default_exchange_type="topic",
    broker_transport_options={"confirm_publish": True},
)


def count_retries(task: Any, retries: int = 0) -> int:
    if task.request.retries < retries:
        raise task.retry(countdown=1)
    return int(task.request.retries)


count = app.task(count_retries, bind=True, name="count")

if sys.argv[2] == "worker":
    app.worker_main(["--quiet", "worker", "--pool=solo", "--without-mingle"])
else:
    print("now", count.delay().get())  # the worker has declared the exchanges
    print("later", count.apply_async(countdown=3).get())
    print("retry", count.delay(2).get())
