"""The examples in the documentation of the SDKs print the documented output. The packages work with the usual tools."""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from zipfile import ZipFile

import pytest

from bench.systems import attempts
from scripts.dist import VERSION
from sdk.conformance.document_programs import PAGES, command_for, folder, programs, source
from sdk.conformance.sdks import (
    DOTNET,
    FEATURES,
    JAVA_PACKAGE,
    RUST_PACKAGE,
)
from sdk.conformance.sealed import AGENTS, PLANNER, TRANSLATOR
from tests.conftest import MakeServer
from tests.docs.code_blocks import (
    ROOT,
    Example,
    check_output,
    run,
)
from tests.interop.browser_pages import run_page
from tests.interop.programs import UNREACHABLE, directory, prepare
from tests.support.server import ServerProcess

__all__ = ["folder"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


@pytest.fixture
def js() -> Path:
    """The folder of the built JavaScript client."""
    return source("js")


@pytest.fixture
def java_package() -> Path:
    """The folder with the files for a release of the Java client."""
    prepare(JAVA_PACKAGE)
    return directory(JAVA_PACKAGE) / "source" / "target"


@pytest.fixture
def rust_package() -> Path:
    """The folder with the files for a release of the Rust client."""
    prepare(RUST_PACKAGE)
    return directory(RUST_PACKAGE) / "target" / "package"


@pytest.fixture
def rust() -> Path:
    """The folder of the built Rust client."""
    return source("rust")


@pytest.fixture
def csharp() -> Path:
    """The folder of the built C# client."""
    return source("csharp")


@pytest.mark.timeout(600, func_only=True)  # compiles each program
@pytest.mark.parametrize(
    ("page", "language"), [(page, language) for page in PAGES for language in PAGES[page]]
)
def test_examples(
    page: str, language: str, folder: Path, start_server: MakeServer, tmp_path: Path
) -> None:
    server = start_server(monitor_port=0, webhook_networks="localhost")
    with ExitStack() as workers:
        for example in programs(page):
            if example.kind != language:
                continue
            example.text = with_key_files(example.text, tmp_path)
            if "SIGTERM" in example.text:
                workers.enter_context(working(example, server, folder, tmp_path))
            else:
                check_output(example, run(example, server, folder))


def with_key_files(program: str, folder: Path) -> str:
    """The program with paths of the files that the reader has made with `mq9 key new`."""
    for name, content in {
        "planner.key": PLANNER["key"],
        "translator.key": TRANSLATOR["key"],
        "agents.txt": AGENTS,
    }.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(content)
        program = program.replace(f'"{name}"', f'"{folder / name}"')
    return program


def wait_for_agent(example: Example, server: ServerProcess) -> None:
    """The next program of the page calls it."""
    with server.raw() as client:
        for _ in attempts("the agent of the program to register", 120):
            if any(
                f'"{agent["name"]}"' in example.text
                for agent in client.call(b"$mq9.AI.AGENT.DISCOVER", {})["agents"]
            ):
                break


@contextmanager
def working(
    example: Example, server: ServerProcess, folder: Path, tmp_path: Path
) -> Iterator[None]:
    """Run a program that works until it is stopped. After SIGTERM, it must end without an error."""
    with subprocess.Popen(
        command_for(example, folder, tmp_path),
        cwd=folder,
        env={**os.environ, "MQ9_URL": server.url},
    ) as worker:
        try:
            wait_for_agent(example, server)
            yield
        finally:
            worker.terminate()
        # a JVM always reports the signal
        assert worker.wait(30) in (0, 143 if example.kind == "java" else 0)


DRAIN_IN_A_FUNCTION = {
    "js": """
import { connect } from "mq9";
const [worker, caller] = [await connect(), await connect()];
const box = await caller.mailboxCreate();
worker.work(box, async (_, task) => {
  task.progress("not awaited");
  await worker.drain();
  return "done";
});
console.log(await (await caller.submit(box, "stop")).result());
await caller.drain();
""",
    "go": """
package main

import (
	"context"
	"fmt"

	"mq9/sdk/go"
)

func main() {
	ctx := context.Background()
	worker, _ := mq9.Connect("", mq9.ConnectOptions{})
	caller, _ := mq9.Connect("", mq9.ConnectOptions{})
	box, _ := caller.MailboxCreate(ctx, "", mq9.MailboxOptions{})
	worker.Work(box.Address, func(context.Context, *mq9.RunningTask) (any, error) {
		worker.Drain(ctx)
		return "done", nil
	}, mq9.ConsumeOptions{})
	task, _ := caller.Submit(ctx, box.Address, "stop", mq9.SendOptions{})
	var result string
	fmt.Println(task.Result(ctx, &result), result)
}
""",
}


@pytest.mark.parametrize("language", DRAIN_IN_A_FUNCTION)
def test_drain_in_a_function(language: str, folder: Path, start_server: MakeServer) -> None:
    """The function does not wait for itself, and its result counts."""
    example = Example(language, DRAIN_IN_A_FUNCTION[language], 0)
    assert run(example, start_server(monitor_port=0), folder).split()[-1] == "done"


def test_go_installation(tmp_path: Path) -> None:
    """The steps of the README lead to a program that builds."""
    folder = source("go")
    page = (ROOT / "sdk/go/README.md").read_text()
    (tmp_path / "main.go").write_text(
        next(each.text for each in programs("sdk/go/README.md") if each.kind == "go")
    )
    steps = page.split("```console\n")[1].partition("```")[0].replace("CLONE/sdk/go", str(folder))
    script = f"go mod init example && {steps.strip()} && go mod tidy && go vet . && go build ."
    done = subprocess.run(
        ["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    if UNREACHABLE.search(done.stderr):
        pytest.skip(f"no access to Go modules: {done.stderr[-200:]}")
    assert done.returncode == 0, done.stderr


def test_go_linter() -> None:
    for command in (["sh", "-c", "gofmt -l ."], ["go", "vet", "."]):
        done = subprocess.run(
            command, cwd=source("go"), capture_output=True, text=True, check=False
        )
        assert (done.returncode, done.stdout) == (0, ""), done.stdout + done.stderr


def test_java_package(java_package: Path) -> None:
    """Formatter, linter and Javadoc have no findings, or the build fails."""
    assert {path.name.split("-")[-1] for path in java_package.glob("*.jar")} == {
        f"{VERSION}.jar",
        "sources.jar",
        "javadoc.jar",
    }


def test_js_linter_and_package_checks(js: Path) -> None:
    done = subprocess.run(
        ["npm", "run", "--silent", "check"], cwd=js, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_js_package_can_be_required(js: Path) -> None:
    """For programs that do not use ES modules."""
    program = (
        "const { connect, NotFound } = require('mq9'); console.log(typeof connect, typeof NotFound)"
    )
    done = subprocess.run(
        ["node", "-e", program], cwd=js, capture_output=True, text=True, check=True
    )
    assert done.stdout == "function function\n"


@pytest.mark.skipif(shutil.which("chromium") is None, reason="chromium is not installed")
def test_js_in_a_browser(js: Path, start_server: MakeServer, tmp_path: Path) -> None:
    """Over WebSocket, in one file that a bundler has made."""
    bundle = [
        "node_modules/.bin/esbuild",
        "conformance/page.js",
        "--bundle",
        "--format=esm",
        f"--outfile={tmp_path}/page.js",
    ]
    subprocess.run(bundle, cwd=js, capture_output=True, check=True)
    url = start_server(ws_port=0).websocket_url
    assert asyncio.run(run_page((tmp_path / "page.js").read_text(), {"url": str(url)})) == "HELLO"


def test_rust_package(rust_package: Path) -> None:
    """Formatter, linter and rustdoc have no findings, or the build fails."""
    assert [path.name for path in rust_package.glob("*.crate")] == [f"mq9-{VERSION}.crate"]


@pytest.mark.timeout(600, func_only=True)  # It compiles and runs all tests of the crate.
def test_rust_canceled_calls(rust: Path, start_server: MakeServer) -> None:
    """They lose no message. This also compiles the examples in the documentation of the crate."""
    env = {**os.environ, "MQ9_URL": start_server().url}
    # no examples, because other tests create and delete theirs meanwhile
    for targets in (["--lib", "--tests"], ["--doc"]):
        command = [
            "cargo",
            "test",
            *targets,
            FEATURES,
            "--quiet",
            "--locked",
            "--offline",
            "--target-dir",
            "../target",
        ]
        done = subprocess.run(
            command,
            cwd=rust,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr


CSHARP_MINIMAL = (
    "-p:JsonSerializerIsReflectionEnabledByDefault=false",
    "-p:InvariantGlobalization=true",
)
CSHARP_MINIMAL_PROGRAM = """
await using var client = await Mq9.Mq9Client.ConnectAsync(args[0]);
var box = await client.MailboxCreateAsync();
client.Work(box, (run, stop) => run.AskAsync<int>("How many?", stop));
var task = await client.SubmitAsync(box, true);
await task.EventsAsync().FirstAsync(each => each.State == Mq9.TaskState.InputRequired);
await task.AnswerAsync(2);
Console.WriteLine(await task.ResultAsync<int>());
try { await client.AgentAsync("Café"); }
catch (Mq9.RequestException failure) { Console.WriteLine(failure.Text); }
"""


def dotnet(folder: Path, *arguments: str) -> str:
    """Run a command of .NET, and return its output."""
    done = subprocess.run(
        [*DOTNET, *arguments], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_csharp_formatter(csharp: Path) -> None:
    """Needs no compiler. The build has run the analyzers."""
    dotnet(csharp, "format", "whitespace", "--folder", "--verify-no-changes", "--exclude", "target")


def test_csharp_packages(csharp: Path, tmp_path: Path) -> None:
    """Each one has its documentation. The client depends on nothing but the base framework."""
    dotnet(csharp, "pack", "--no-build", "-maxCpuCount:1", f"-p:PackageOutputPath={tmp_path}")
    for name in ("Mq9", "Mq9.Hosting"):
        with ZipFile(tmp_path / f"{name}.{VERSION}.nupkg") as package:
            assert {
                f"lib/net10.0/{name}.dll",
                f"lib/net10.0/{name}.xml",
                "README.md",
                "LICENSE",
            } <= set(package.namelist())
            description = package.read(f"{name}.nuspec").decode()
        assert ("<dependency " in description or "<frameworkReference " in description) == (
            name == "Mq9.Hosting"
        )


@pytest.mark.long  # builds the client again
@pytest.mark.timeout(900, func_only=True)
def test_csharp_installation_and_formatter(
    csharp: Path, start_server: MakeServer, tmp_path: Path
) -> None:
    """The steps of the README lead to a program that works, also without reflection and without Unicode data."""
    clone, program = tmp_path / "clone", tmp_path / "program"
    shutil.copytree(csharp, clone, ignore=shutil.ignore_patterns("target"))
    dotnet(clone, "format", "--verify-no-changes")
    program.mkdir()
    (program / "nuget.config").write_text((clone / "nuget.config").read_text())  # no network
    for step in (
        (clone / "README.md").read_text().split("```console\n")[1].partition("```")[0].splitlines()
    ):
        dotnet(program, *step.replace("CLONE/sdk/csharp", str(clone)).split()[1:])
    example, url = programs("sdk/csharp/README.md")[0], start_server().url
    (program / "Program.cs").write_text(example.text.replace("nats://127.0.0.1:4222", url))
    check_output(example, dotnet(program, "run", *CSHARP_MINIMAL))
    (program / "Program.cs").write_text(CSHARP_MINIMAL_PROGRAM)
    answer, error = dotnet(program, "run", *CSHARP_MINIMAL, "--", url).splitlines()
    assert (answer, "InvariantGlobalization" in error) == ("2", True)
