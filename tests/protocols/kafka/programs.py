"""Runs the test programs of the Kafka clients for Java and Go."""

import subprocess
from pathlib import Path

from tests.interop.programs import COPY_JARS, GO_BUILD, MAVEN, Program

TIMEOUT_S = 60
JAVA = Program(
    "kafka-clients",
    "java",
    ("mvn", "javac", "java"),
    ((*MAVEN, COPY_JARS, "-DoutputDirectory={build}/lib"),),
    (("javac", "-cp", "{build}/lib/*", "-d", "{build}/classes", "Reader.java", "Writer.java"),),
    ("java", "-cp", "{build}/lib/*:{build}/classes", "Reader"),
    root=Path(__file__).parent,
)

GO = Program(
    "kafka-go",
    "go",
    ("go",),
    (("go", "mod", "download"),),
    ((*GO_BUILD, "-o", "{build}/program", "."),),
    ("{build}/program",),
    root=Path(__file__).parent,
)


def run(*command: str) -> list[str]:
    """The lines that a program prints."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()
