"""Runs a program that has only the given variables of mq9."""

import os
import subprocess


def run(*command: str, **variables: str) -> subprocess.CompletedProcess[str]:
    inherited = {name: text for name, text in os.environ.items() if not name.startswith("MQ9_")}
    return subprocess.run(
        command, env=inherited | variables, capture_output=True, text=True, timeout=100, check=False
    )
