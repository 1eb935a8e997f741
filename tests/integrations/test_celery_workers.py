"""Workers of Celery as processes. Their program does not import mq9."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import Empty
from typing import Any

import pytest
from celery import Celery, chord, group

from tests.support.process import Process
from tests.support.server import ServerProcess

WAIT_S = 60
StartWorker = Callable[..., Process]


def url_of(server: ServerProcess) -> str:
    return f"mq9://{server.host}:{server.port}"


@pytest.fixture
def app(server: ServerProcess) -> Iterator[Any]:
    with Celery(broker=url_of(server), backend=url_of(server), set_as_current=False) as made:
        yield made
        made.pool.force_close_all()
        made.backend.results.link.close()


@pytest.fixture
def start_worker(server: ServerProcess, tmp_path: Path) -> Iterator[StartWorker]:
    workers: list[Process] = []

    def start(*arguments: str, backend: str = "", query: str = "") -> Process:
        values = {
            "BROKER": url_of(server) + query,
            "BACKEND": backend or url_of(server),
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), *sys.path]),
        }
        command = [
            sys.executable,
            "-m",
            "celery",
            "-A",
            "celery_program",
            "worker",
            "-n",
            f"w{len(workers)}@test",
            *arguments,
        ]
        workers.append(
            Process(command, tmp_path / f"worker{len(workers)}.log", {**os.environ, **values})
        )
        workers[-1].spawn()
        workers[-1].drain_output()
        return workers[-1]

    yield start
    for worker in workers:
        if worker.running:
            assert worker.stop(WAIT_S) == 0, worker.log


def mark(app: Any, timeout_s: float = WAIT_S) -> Any:
    """What the next run of `wait_at_gate` reports."""
    with app.connection() as connection, connection.SimpleQueue("marks") as marks:
        message = marks.get(timeout=timeout_s)
        message.ack()
        return message.payload


def open_gate(app: Any) -> None:
    with app.connection() as connection, connection.SimpleQueue("gate") as gate:
        gate.put("passed")


@pytest.mark.slow
def test_unchanged_program_runs(app: Any, start_worker: StartWorker) -> None:
    start_worker(
        "--concurrency=2", "--task-events", "--max-tasks-per-child=5", query="?token=hidden"
    )

    def add(*arguments: object) -> Any:
        return app.signature("add", arguments)

    assert (add(1, 2) | add(3)).delay().get(WAIT_S) == 6
    assert group([add(n, n) for n in range(3)], app=app).delay().get(WAIT_S) == [0, 2, 4]
    assert (
        chord([add(n, n) for n in range(4)], app.signature("total"), app=app).delay().get(WAIT_S)
        == 12
    )
    assert app.send_task("third_attempt").get(WAIT_S) == 2
    with pytest.raises(TypeError):
        add(1, "a").delay().get(WAIT_S)
    assert app.control.ping(["w0@test"], timeout=WAIT_S) == [{"w0@test": {"ok": "pong"}}]
    later, inspect = (
        app.send_task("add", (7, 8), countdown=3600),
        app.control.inspect(["w0@test"], timeout=WAIT_S),
    )
    assert [
        (each["request"]["id"], each["request"]["args"]) for each in inspect.scheduled()["w0@test"]
    ] == [(later.id, [7, 8])]
    for shown in map(str, (inspect.stats(), inspect.conf(), inspect.report())):
        assert ("mq9://" in shown, "hidden" in shown) == (True, False)
    with app.connection() as connection:
        events: list[Any] = []
        receiver = app.events.Receiver(
            connection, handlers={"task-succeeded": events.append}, routing_key="task.#"
        )
        with receiver.consumer_context(wakeup=False) as (listening, _, _):
            sent = add(20, 22).delay()
            while sent.id not in [event["uuid"] for event in events]:
                listening.drain_events(timeout=WAIT_S)


@pytest.mark.long
@pytest.mark.parametrize("pool", ["solo", "threads"])
def test_rpc_results_in_other_pools(
    server: ServerProcess, start_worker: StartWorker, pool: str
) -> None:
    start_worker(f"--pool={pool}", "--without-mingle", backend="rpc://")
    with Celery(broker=url_of(server), backend="rpc://", set_as_current=False) as app:
        assert [app.send_task("add", (n, n)).get(WAIT_S) for n in range(3)] == [0, 2, 4]
        app.backend.result_consumer.stop()
        app.pool.force_close_all()


@pytest.mark.long
def test_task_of_a_killed_worker_runs_again(app: Any, start_worker: StartWorker) -> None:
    worker = start_worker("--concurrency=1", "--without-mingle", query="?lease_s=5")
    result = app.send_task("wait_at_gate")
    os.kill(mark(app)["pid"], signal.SIGKILL)  # a process of the pool
    assert mark(app)["redelivered"]
    os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()
    start_worker("--pool=solo", "--without-mingle")
    assert mark(app)["redelivered"]
    open_gate(app)
    assert result.get(WAIT_S) == "passed"


@pytest.mark.long
def test_long_task_runs_once_despite_restart(
    server: ServerProcess, app: Any, start_worker: StartWorker
) -> None:
    first = start_worker("--concurrency=2", "--without-mingle", query="?lease_s=10")
    result = app.send_task("wait_at_gate")
    mark(app)
    start_worker("--pool=solo", "--without-mingle")
    with pytest.raises(Empty):
        mark(app, timeout_s=12)  # longer than the lease
    server.kill()
    server.start()
    first.signal(signal.SIGTERM)  # the worker waits for its task
    with pytest.raises(Empty):
        mark(app, timeout_s=12)
    open_gate(app)
    assert result.get(WAIT_S) == "passed"
    assert first.wait(WAIT_S) == 0
    with pytest.raises(Empty):
        mark(app, timeout_s=12)


@pytest.mark.long
def test_worker_stops_while_the_broker_is_gone(
    server: ServerProcess, app: Any, start_worker: StartWorker
) -> None:
    worker = start_worker("--concurrency=1", "--task-events")
    assert app.send_task("add", (1, 2)).get(WAIT_S) == 3
    server.kill()
    os.killpg(worker.pid, signal.SIGTERM)
    assert worker.wait(WAIT_S) == 0, worker.log


@pytest.mark.long
@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_greenlets_see_no_event_loop(app: Any, start_worker: StartWorker, pool: str) -> None:
    start_worker(f"--pool={pool}", "--concurrency=10", "--without-mingle")
    assert app.send_task("own_loop").get(WAIT_S) == "free"
    assert (
        chord([app.signature("add", (n, 0)) for n in range(50)], app.signature("total"), app=app)
        .delay()
        .get(WAIT_S)
        == 1225
    )
