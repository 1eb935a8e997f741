"""Programs with five clients and Celery print the same on mq9 and on RabbitMQ.

A program gets a URL for sending, a URL for receiving, and a prefix for its names. It uses the patterns of RabbitMQ's tutorials.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.interop.programs import COPY_JARS, JVM, MAVEN, Program, prepare
from tests.support.process import Process
from tests.support.server import environment

pytestmark = pytest.mark.interop
HERE = Path(__file__).parent
TIMEOUT_S = 60
PROGRAMS = (
    Program(
        "amqplib",
        "js",
        ("node", "npm"),
        (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
        command=("node", "{source}/patterns.mjs"),
        root=HERE,
    ),
    Program(
        "amqp091-go",
        "go",
        ("go",),
        (("go", "mod", "download"),),
        (("go", "build", "-o", "{build}/patterns", "."),),
        ("{build}/patterns",),
        root=HERE,
    ),
    Program(
        "amqp-client",
        "java",
        ("mvn", "javac", "java"),
        ((*MAVEN, COPY_JARS, "-DoutputDirectory={build}/lib"),),
        (("javac", "-cp", "{build}/lib/*", "-d", "{build}/classes", "Patterns.java"),),
        ("java", *JVM, "-cp", "{build}/lib/*:{build}/classes", "Patterns"),
        root=HERE,
    ),
)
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


def output_of(*command: str) -> str:
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        pytest.fail(f"the program waits after {error.stdout!r}; its errors: {error.stderr!r}")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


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
