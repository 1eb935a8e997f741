"""The programs of this folder, and a function that runs one of them."""

import subprocess
from pathlib import Path

import pytest

from tests.interop.programs import COPY_JARS, JVM, MAVEN, Program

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


def output_of(*command: str) -> str:
    """Run a program that must succeed, and return its output."""
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        pytest.fail(f"the program waits after {error.stdout!r}; its errors: {error.stderr!r}")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
