"""The client in programs that gevent or eventlet has patched."""

import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.support.certificates import Authority

if TYPE_CHECKING:
    from tests.conftest import MakeServer


@pytest.mark.parametrize(
    ("library", "when"),
    [
        pytest.param("gevent", "early", marks=pytest.mark.slow),
        pytest.param("gevent", "late", marks=pytest.mark.long),
        pytest.param("eventlet", "early", marks=pytest.mark.long),
        pytest.param("eventlet", "late", marks=pytest.mark.long),
    ],
)
def test_client_works_after_monkey_patching(
    start_server: MakeServer, tmp_path: Path, library: str, when: str
) -> None:
    pair = Authority(tmp_path).issue("broker")
    server = start_server(tls_cert=str(pair.cert), tls_key=str(pair.key))
    program = [sys.executable, "-P", "-Wignore", str(Path(__file__).with_name("green_program.py"))]
    command = [*program, library, when, f"tls://localhost:{server.port}", str(pair.ca)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=50, check=False)
    assert (ended.returncode, ended.stdout, "/mq9/client/" in ended.stderr) == (0, "done", False), (
        ended.stderr
    )
