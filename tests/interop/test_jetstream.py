"""The official clients for JavaScript, Go and Java use a bucket, an object store and a pull consumer of a broker."""

import subprocess
from dataclasses import replace

import pytest

from tests.interop.programs import PROGRAMS, Program, prepare
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.interop, pytest.mark.slow, pytest.mark.timeout(1200)]

_BY_NAME = {program.name: program for program in PROGRAMS}
CLIENTS = (
    replace(_BY_NAME["nats.js-3"], command=("node", "{source}/jetstream.mjs")),
    replace(_BY_NAME["nats.go"], build=(("go", "build", "-o", "{build}/suite", "./jetstream"),)),
    replace(
        _BY_NAME["jnats"],
        command=(
            "java",
            "-XX:TieredStopAtLevel=1",
            "-cp",
            "{build}/lib/*",
            "{source}/JetStreamSuite.java",
        ),
    ),
)
# The programs print the same lines with nats-server.
EXPECTED = [
    "watch plan 1 one",
    "watch plan 2 two",
    "refused 10071",
    "get two",
    "object true",
    "pull a 1",
    "pull b 0",
    "acknowledged 2",
]
RUN_TIMEOUT_S = 120


@pytest.mark.parametrize("program", CLIENTS, ids=lambda program: program.name)
def test_client_uses_bucket_object_and_consumer(
    program: Program, shared_server: ServerProcess
) -> None:
    command = [*prepare(program), shared_server.url, f"interop-{program.folder}"]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=RUN_TIMEOUT_S, check=False
    )
    assert (done.stdout.splitlines(), done.returncode) == (EXPECTED, 0), done.stderr
