"""Finds the programs in the documentation of the SDKs, and the commands that run them."""

import os
import subprocess
from collections.abc import Collection
from functools import cache
from pathlib import Path

import pytest

from sdk.conformance.sdks import PROGRAMS, driver_command
from tests.docs.code_blocks import BLOCK, CARGO_RUN, INTERPRETERS, ROOT, Example
from tests.interop.programs import JVM, directory

PAGES = {
    "docs/reference/clients.md": ["python", "js", "go", "java", "rust", "csharp"],
    "sdk/js/README.md": ["js"],
    "sdk/go/README.md": ["go"],
    "sdk/java/README.md": ["java"],
    "sdk/rust/README.md": ["rust"],
    "sdk/csharp/README.md": ["csharp"],
}


@pytest.fixture
def folder(language: str, tmp_path: Path) -> Path:
    """Where the programs of a language can import the client. A fixture may build it for longer than a test may run."""
    return tmp_path if language == "python" else source(language)


@cache
def source(language: str) -> Path:
    """The folder of a built client. Programs in this folder can import it."""
    driver_command(language)
    return directory(PROGRAMS[language]) / "source"


def programs(page: str, kinds: Collection[str] = ()) -> list[Example]:
    """The programs of a page, or its blocks of these kinds. An output belongs to all programs since the previous output."""
    text = (ROOT / page).read_text()
    found: list[Example] = []
    for match in BLOCK.finditer(text):
        if match["kind"] == "text":
            for example in found:
                example.output = example.output or match["text"]
        elif match["kind"] in (kinds or PAGES.get(page, INTERPRETERS)):
            found.append(
                Example(match["kind"], match["text"], text[: match.start()].count("\n") + 1)
            )
    return found


def make_node_project(folder: Path) -> Path:
    """Make a folder a project with the packages and the compiler options that the manual names."""
    client, modules = source("js"), folder / "node_modules"
    modules.mkdir(parents=True)
    (modules / "mq9").symlink_to(client)
    for name in ("zod", "@types", ".bin"):
        (modules / name).symlink_to(client / "node_modules" / name)
    [options] = programs("docs/start/without-python.md", kinds=["json"])
    (folder / "tsconfig.json").write_text(options.text)
    (folder / "package.json").write_text('{"type": "module"}')
    return folder


def command_for(example: Example, folder: Path, tmp_path: Path) -> list[str]:
    """The command of a program that must get signals."""
    command = [*INTERPRETERS[example.kind], example.text]
    if example.kind == "go":  # `go run` does not forward the signal
        command = [str(tmp_path / "worker")]
        (tmp_path / "main.go").write_text(example.text)
        subprocess.run(
            ["go", "build", "-o", command[0], tmp_path / "main.go"], cwd=folder, check=True
        )
    elif example.kind == "java":
        (tmp_path / "Worker.java").write_text(example.text)
        command = [
            "java",
            *JVM,
            "--source",
            "17",
            "-cp",
            "../lib/*:../classes",
            str(tmp_path / "Worker.java"),
        ]
    elif example.kind == "rust":  # `cargo run` does not forward the signal
        (folder / "examples").mkdir(exist_ok=True)
        name = f"worker{os.getpid()}"  # tests run at the same time
        source_file = folder / "examples" / f"{name}.rs"
        source_file.write_text(example.text)
        build = f"{CARGO_RUN.replace('run', 'build')} {name} && mv ../target/debug/examples/{name} {tmp_path}/worker"
        subprocess.run(["sh", "-c", build], cwd=folder, check=True)
        source_file.unlink()
        command = [str(tmp_path / "worker")]
    return command
