"""Frameworks repeat failed work in the same way on mq9 and on RabbitMQ."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.interop.programs import GO_BUILD, JVM, Program, prepare
from tests.protocols.amqp.programs.running import HERE, PROGRAMS, output_of
from tests.support.process import Process
from tests.support.server import environment

pytestmark = [pytest.mark.interop, pytest.mark.long]
JS, GO, JAVA = PROGRAMS
OUTPUTS = {
    replace(JS, name="rascal", folder="rascal", command=("node", "{source}/retries.mjs")): (
        "attempt melon order.new\n" * 3 + "dead melon rejected\n"
    ),
    replace(
        GO,
        name="Watermill",
        folder="watermill",
        build=((*GO_BUILD, "-o", "{build}/program", "."),),
        command=("{build}/program",),
    ): "first\nfirst\nsecond\n",
    replace(
        JAVA,
        name="Spring AMQP",
        folder="spring",
        build=(("javac", "-cp", "{build}/lib/*", "-d", "{build}/classes", "Orders.java"),),
        command=("java", *JVM, "-cp", "{build}/lib/*:{build}/classes", "Orders"),
    ): "bill 2\nattempts 3, long trace true\n",
}


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("program", OUTPUTS, ids=lambda program: program.folder)
def test_framework_repeats_failed_work(urls: list[str], program: Program) -> None:
    assert output_of(*prepare(program), *urls) == OUTPUTS[program]


def test_celery_delays_tasks_in_quorum_queues(urls: list[str], tmp_path: Path) -> None:
    command = [sys.executable, "-u", str(HERE / "with_celery_quorum.py")]
    worker = Process([*command, urls[1], "worker"], tmp_path / "worker.log", environment({}))
    worker.spawn()
    try:
        assert output_of(*command, urls[0], "sender") == "now 0\nlater 0\nretry 2\n", worker.log
    finally:
        worker.stop()
