"""The Celery program of `bench.celery_tasks`, and its worker. Only the URL differs between the systems.

python -m bench.celery_app URL JOURNAL early|late
"""

import sys
import time
from pathlib import Path
from typing import Final

from celery import Celery

TASK: Final = "note"
PROCESSES: Final = 2  # of the pool of a worker


def new_app(url: str) -> Celery:
    """A program with the default settings of Celery, whose tasks and results are on one server."""
    return Celery("bench", broker=url, backend=url, set_as_current=False)


def main() -> None:
    """Be a worker. A task that ends appends its number to the journal, so that counting does not depend on the broker."""
    url, path, acks = sys.argv[1:]
    app = new_app(url)
    app.conf.task_acks_late = acks == "late"
    with Path(path).open("ab", buffering=0) as journal:

        def note(number: int, duration_s: float) -> int:
            if duration_s:
                time.sleep(duration_s)  # stands for the work of the task
            journal.write(b"%d\n" % number)
            return number

        app.task(name=TASK)(note)
        app.worker_main(["--quiet", "worker", f"--concurrency={PROCESSES}", "--loglevel=WARNING"])


if __name__ == "__main__":
    main()
