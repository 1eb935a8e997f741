"""The tests of one server also pass on a cluster of three brokers (`pytest --cluster`).

A CI run has time for these tests only. `make cluster` runs every test that uses a server.
"""

import os
import re
import subprocess
import sys

import pytest

from tests.support.server import ROOT

TIMEOUT_S = 600
# Commands, both dialects, core NATS, pushes and the Python client. Most of them share one cluster, which is started once.
SELECTION = (
    "tests/transcripts/test_transcripts.py",
    "tests/client/test_commands.py",
    "tests/client/test_compat.py",
    "tests/v1/test_replay.py",
    "tests/v1/test_claims.py",
    "tests/interop/test_both_dialects.py",
    # Brokers that stop together deliver no message again.
    "tests/v1/test_killed_server.py::test_stopped_server_delivers_everything_once[quiet]",
    "tests/client/test_leases.py::test_worker_keeps_its_message_across_a_restart[stop]",
    "tests/broker/test_tracing.py::test_sampled_message_in_a_run_has_a_span",
)
OWN_SERVER = (
    "auth or limits or max-payload or encoding-pinned or agents-listing or public or extended"
)


def run(*arguments: str) -> str:
    """Run pytest in another process, and return its output. Fails if a test fails."""
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--cluster",
        "-q",
        "-p",
        "no:cacheprovider",
        "-p",
        "no:randomly",
        *arguments,
    ]
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    finished = subprocess.run(
        command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert finished.returncode == 0, (
        f"{' '.join(command)}\n{finished.stdout[-20_000:]}\n{finished.stderr[-5_000:]}"
    )
    return finished.stdout


@pytest.mark.real_cluster
@pytest.mark.timeout(TIMEOUT_S)
def test_tests_of_one_server_pass_on_three_brokers() -> None:
    output = run(*SELECTION, "-m", "interop or not (slow or long)", "-k", f"not ({OWN_SERVER})")
    passed = re.search(r"(\d+) passed", output)
    assert passed is not None
    assert int(passed[1]) > 50, output
