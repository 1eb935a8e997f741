"""The programs of this folder: how to build and run each one, and the messages that they read."""

import subprocess
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from bench.broker import Target
from sdk.conformance.sdks import PROGRAMS
from tests.interop.programs import Program, directory, prepare
from tests.support.raw import publication

HERE: Final = Path(__file__).parent
SIZE: Final = 256  # bytes of a message
TOGETHER: Final = 500  # messages that are sent before their replies are read
TIMEOUT_S: Final = 300
LANGUAGES: Final = ("python", "js", "go", "java", "rust")


def commands(languages: Iterable[str]) -> dict[str, list[str]]:
    """The consumer of each language whose tools this machine has. Builds it and its SDK if necessary."""
    programs = {}
    for language in languages:
        try:
            programs[language] = _command(language)
        except pytest.skip.Exception as reason:
            print(f"without {language}: {reason}")
    return programs


def _command(language: str) -> list[str]:
    if language == "python":
        return [sys.executable, "-m", "bench.sdks.consume"]
    prepare(PROGRAMS[language])
    return prepare(_program(language, directory(PROGRAMS[language])))


def _program(language: str, build: Path) -> Program:
    """`build`: the build directory of the SDK. The commands contain it, so a changed SDK leads to a new build."""
    program, sdk = (
        partial(Program, f"the benchmark for {language}", language, root=HERE),
        str(build / "source"),
    )
    if language == "js":
        packages = ("@nats-io/jetstream@3.5.0", "@nats-io/transport-node@3.5.0", sdk)
        install = (
            "npm",
            "install",
            "--prefix=.",
            "--loglevel=error",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
            *packages,
        )
        return program(fetch=(install,), command=("node", "{source}/consume.mjs"))
    if language == "go":
        compile_go = (
            "go",
            "build",
            "-C",
            sdk,
            "-o",
            "{build}/program",
            "{source}/consume/main.go",
        )
        return program(build=(compile_go,), command=("{build}/program",))
    if language == "java":
        libraries = f"{build}/lib/*:{build}/classes"
        compile_java = ("javac", "-cp", libraries, "-d", "{build}/classes", "Consume.java")
        return program(
            build=(compile_java,),
            command=("java", "-cp", f"{libraries}:{{build}}/classes", "Consume"),
        )
    add = (
        ("cp", f"{sdk}/Cargo.lock", "."),
        ("cargo", "add", "--quiet", "--path", sdk),
        ("cargo", "fetch", "--quiet"),
    )
    compile_rust = (
        "cargo",
        "build",
        "--release",
        "--quiet",
        "--offline",
        "--target-dir",
        "{build}/target",
    )
    return program(fetch=add, build=(compile_rust,), command=("{build}/target/release/consume",))


def fill(target: Target, count: int) -> str:
    """A new mailbox or stream with `count` messages; its name."""
    name = target.fresh()
    subject, good = target.send_arguments(name)
    target.client.sub(b"filled")
    for start in range(0, count, TOGETHER):
        size = min(TOGETHER, count - start)
        target.client.send(publication(subject.encode(), b"x" * SIZE, b"filled") * size)
        for _ in range(size):
            reply = target.client.next_frame().payload.decode()
            assert good in reply, reply
    return name


def run(program: list[str], target: Target, name: str, group: str, count: int) -> float:
    """Read `count` messages as a new consumer group. Returns the messages per second."""
    arguments = (
        f"nats://127.0.0.1:{target.port}",
        "mq9" if target.is_mq9 else "jetstream",
        name,
        group,
        str(count),
    )
    done = subprocess.run(
        [*program, *arguments], stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_S, check=True
    )
    return count / float(done.stdout)
