"""Finds the code blocks of a page of the manual, runs them, and compares their output."""

import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.interop.programs import JVM
from tests.support.server import ServerProcess

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^```(?P<kind>\w*)\n(?P<text>.*?)^```$", re.DOTALL | re.MULTILINE)
RUN_TIMEOUT_S = 60
CARGO_RUN = (
    "cargo run --quiet --locked --offline --features=sealed,opentelemetry"
    " --target-dir ../target --example"
)
INTERPRETERS = {
    "sh": ["bash", "-e", "-o", "pipefail", "-c"],
    "python": [sys.executable, "-W", "error", "-c"],
    # The next ones are only for sdk/conformance/test_documents.py.
    "js": ["node", "--input-type=module", "-e"],
    # Tests that run at the same time need folders of their own ($$ is the number of the process).
    "go": [
        "sh",
        "-c",
        'trap "rm -r example$$" EXIT; mkdir example$$; printf %s "$0" >example$$/main.go; go run ./example$$',
    ],
    "java": [
        "sh",
        "-c",
        (
            'file=$(mktemp); trap "rm $file" EXIT; printf %s "$0" > $file; '
            f'java {" ".join(JVM)} --source 17 -cp "../lib/*:../classes" $file'
        ),
    ],
    "csharp": ["sh", "tests/run-example"],
    "rust": [
        "sh",
        "-c",
        f'mkdir -p examples; trap "rm examples/e$$.rs" EXIT; printf %s "$0" >examples/e$$.rs; {CARGO_RUN} e$$',
    ],
}
INSTALLING = ("git clone", "make run", "make test")  # tests/docs/test_fresh_clone.py
FILE_NAME = re.compile(r"# (\w+\.py)\n")


@dataclass
class Example:
    """A code block of a page, and the output that the page shows for it."""

    kind: str
    text: str
    line: int
    output: str | None = None


def examples(page: Path, kinds: tuple[str, ...] = ("sh", "python")) -> list[Example]:
    """The blocks to run, each with its expected output, if the page contains it."""
    blocks: list[Example] = []
    text = page.read_text()
    for match in BLOCK.finditer(text):
        if match["kind"] in kinds:
            blocks.append(
                Example(match["kind"], match["text"], text[: match.start()].count("\n") + 1)
            )
        elif match["kind"] == "text":
            assert blocks, f"{page.name}: an output without a program"
            blocks[-1].output = match["text"]
    return [example for example in blocks if not example.text.startswith(INSTALLING)]


def run(example: Example, server: ServerProcess, directory: Path) -> str:
    """Run one block and return its output. Fails with the output if the exit code is not 0."""
    text = example.text.replace("127.0.0.1:4222", f"127.0.0.1:{server.port}")
    text = text.replace("http://127.0.0.1:8222", server.monitor_url)
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", "")))
    token = str(server.values.get("token", ""))
    env = {
        **os.environ,
        "PATH": path,
        "MQ9_URL": server.url,
        "MQ9_TOKEN": token,
        "NO_COLOR": "1",
        "COLUMNS": "120",
    }
    # the compilers of other languages need their files in the home directory
    if example.kind in ("sh", "python"):
        # the programs of the reader share an agent key, also those that an MCP client starts
        env["HOME"] = str(directory)
        del env["MQ9_AGENT_KEY"]
    env["OTEL_INSTRUMENTATION_A2A_SDK_ENABLED"] = "false"  # otherwise the SDK prints a warning
    done = subprocess.run(
        [*INTERPRETERS[example.kind], text],
        cwd=directory,
        env=env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, (
        f"line {example.line} exited {done.returncode}:\n{text}\n{done.stdout}{done.stderr}"
    )
    return done.stdout


def check_output(example: Example, printed: str) -> None:
    """Compare the output line by line, except spaces at the end of lines and blank lines at the start and
    end."""
    assert example.output is not None
    expected = "\n".join(line.rstrip() for line in example.output.strip().splitlines())
    actual = "\n".join(line.rstrip() for line in printed.strip().splitlines())
    pattern = ".*?".join(re.escape(part) for part in expected.split("..."))
    assert re.fullmatch(pattern, actual, re.DOTALL), (
        f"line {example.line}\nexpected:\n{expected}\nprinted:\n{actual}"
    )


def run_page(page: Path, server: ServerProcess, directory: Path) -> None:
    """Run all blocks of a page, and compare their output.

    A block that begins with the name of a file is saved, and a later command must run it.
    """
    blocks = examples(page)
    assert blocks
    for number, example in enumerate(blocks):
        if file := FILE_NAME.match(example.text):
            assert any(f"python {file[1]}" in later.text for later in blocks[number + 1 :])
            (directory / file[1]).write_text(example.text)
            continue
        printed = run(example, server, directory)
        if example.output is not None:
            check_output(example, printed)
