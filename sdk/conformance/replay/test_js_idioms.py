"""Replay and the explicit forms with promises, error classes and abort signals."""

import os
import subprocess
from pathlib import Path

import pytest

from sdk.conformance.sdks import driver_command
from tests.conftest import MakeServer


@pytest.mark.slow
@pytest.mark.parametrize("name", ["replays.js", "forms.js"])
def test_js_idioms(start_server: MakeServer, name: str) -> None:
    script = Path(driver_command("js")[-1]).with_name(name)
    env = {**os.environ, "MQ9_URL": start_server(storage="memory").url}
    done = subprocess.run(
        ["node", str(script)], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
