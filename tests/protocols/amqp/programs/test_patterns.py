"""Programs with five clients and Celery print the same on mq9 and on RabbitMQ.

A program gets a URL for sending, a URL for receiving, and a prefix for its names. It uses the patterns of RabbitMQ's tutorials.
"""

import sys
from pathlib import Path

import pytest

from tests.interop.programs import Program, prepare
from tests.protocols.amqp.programs.running import HERE, PROGRAMS, output_of
from tests.support.process import Process
from tests.support.server import environment

pytestmark = pytest.mark.interop
# `work`: one worker keeps job 1 and then closes its channel; the lines are the jobs of the other, with the flag `redelivered`.
# An exchange has a line for each of its two subscribers. `rpc`: with a temporary queue, and with direct reply-to.
OUTPUT = """\
hello world
work 2 false
work 3 false
work 1 true
fanout eu eu.paid us.paid us.paid.late
fanout eu eu.paid us.paid us.paid.late
direct eu
direct eu us.paid
topic eu eu.paid us.paid
topic us.paid.late
rpc 7 PING
rpc 7 PING
confirmed 100
returned 312
"""
CELERY_OUTPUT = """\
results 210
chain 6
retry 4
failure TypeError
ping [{'one@Shop': {'ok': 'pong'}}]
revoked TaskRevokedError
queue 5
event one@Shop
"""


@pytest.mark.parametrize("client", ["pika", "aio_pika"])
def test_patterns_in_python(urls: list[str], client: str) -> None:
    assert output_of(sys.executable, "-u", str(HERE / f"with_{client}.py"), *urls, client) == OUTPUT


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.name)
def test_patterns_in_other_languages(urls: list[str], program: Program) -> None:
    assert output_of(*prepare(program), *urls, program.folder) == OUTPUT


@pytest.mark.long
def test_celery_has_results_remote_control_and_events(urls: list[str], tmp_path: Path) -> None:
    command = [sys.executable, "-u", str(HERE / "with_celery.py")]
    worker = Process([*command, urls[1], "worker"], tmp_path / "worker.log", environment({}))
    worker.spawn()
    try:
        assert output_of(*command, urls[0], "sender") == CELERY_OUTPUT, worker.log
        assert worker.wait() == 0
        assert "amqp.exceptions" not in worker.log
    finally:
        worker.stop()
