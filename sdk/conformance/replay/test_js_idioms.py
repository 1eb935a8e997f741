"""Replay with promises, error classes and abort signals: sdk/js/conformance/replays.js."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from sdk.conformance.sdks import driver_command
from tests.conftest import MakeServer


@pytest.mark.slow
def test_js_idioms(start_server: MakeServer) -> None:
    script = Path(driver_command("js")[-1]).with_name("replays.js")
    env = {**os.environ, "MQ9_URL": start_server(storage="memory").url}
    done = subprocess.run(
        ["node", str(script)], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
