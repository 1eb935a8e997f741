"""The quick starts of frameworks, on a broker that has the first command of docs/connect/kafka.md."""

import sys
from pathlib import Path

import pytest

from tests.conftest import MakeServer
from tests.interop.programs import Program, directory, prepare
from tests.protocols.kafka.programs import run

# The frameworks have an environment of their own, because they limit the versions of their clients.
FRAMEWORKS = Program(
    "Quix Streams and FastStream",
    "frameworks",
    fetch=(
        (sys.executable, "-m", "venv", "{build}/venv"),
        ("{build}/venv/bin/pip", "install", "--quiet", "--no-compile", "-r", "requirements.txt"),
    ),
    command=("{build}/venv/bin/python",),
    root=Path(__file__).parent,
)


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("script", "expected"),
    [("with_quix.py", ["got two", "got apples"]), ("with_faststream.py", ["got hello anna"])],
)
def test_quick_start(start_server: MakeServer, script: str, expected: list[str]) -> None:
    python = prepare(FRAMEWORKS)
    server = start_server(kafka_port=0, kafka_create_topics=True)
    lines = run(*python, str(directory(FRAMEWORKS) / "source" / script), server.kafka_address)
    assert [line for line in lines if line.startswith("got ")] == expected
