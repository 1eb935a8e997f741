"""Builds and runs the test programs, one for each client.

Builds are stored outside the repository, in ~/.cache/mq9-interop (or $MQ9_INTEROP_CACHE), by a digest of
their sources. Therefore only the first run on a machine compiles. If a package registry is not reachable, the
tests are skipped with a reason. All other problems are failures: a wrong lock file, a wrong checksum, or an
error when compiling.
"""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import pytest

HERE = Path(__file__).parent
FETCH_TIMEOUT_S = 240
FETCH_ATTEMPTS = 3  # a registry can fail for a moment
# folders that builds in the repository create
GENERATED = ("node_modules", "dist", "target", "__pycache__")
BUILD_TIMEOUT_S = 840
# Error texts of npm, Go, Maven, Cargo and `_run` if the package registry is not reachable.
UNREACHABLE = re.compile(
    r"ENOTFOUND|EAI_AGAIN|ECONNREFUSED|ETIMEDOUT|ENETUNREACH|EHOSTUNREACH|ERR_SOCKET_TIMEOUT"
    r"|no such host|unknown host|name or service not known|could(n't| not) resolve host|name resolution"
    r"|connection refused|(could not|couldn't|failed to) connect|network is unreachable|no route to host"
    r"|i/o timeout|tls handshake timeout|(connect(ion)?|read|operation|request|resolving) timed out|timeout was reached"
    r"|took more than \d+ s|E(429|50[0-4])\b|(bad gateway|service unavailable|too many requests|gateway time-?out)",
    re.IGNORECASE,
)


@dataclass(frozen=True)
class Program:
    """One test program. In its commands, `{build}` is the build directory, and `{source}` the copy of its
    folder in it."""

    name: str
    folder: str
    tools: tuple[str, ...] = ()
    # needs a package registry; without one, the tests are skipped
    fetch: tuple[tuple[str, ...], ...] = ()
    build: tuple[tuple[str, ...], ...] = ()  # compiles; an error is a failure
    command: tuple[str, ...] = ()
    needs: Callable[[], str] = lambda: ""  # a missing requirement other than the tools, or ""
    root: Path = HERE  # the parent of `folder`


def _missing_nats_c() -> str:
    return (
        ""
        if Path("/usr/include/nats/nats.h").exists()
        else "the C client is not installed (Debian: libnats-dev)"
    )


# Half the processor time for programs that run for some seconds.
JVM = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
MAVEN = ("env", f"MAVEN_OPTS={' '.join(JVM)}", "mvn", "--quiet", "--batch-mode")
# For large tools that run for a moment: no optimization and no debugging data. All builds share the standard library.
GO_BUILD = ("go", "build", "-gcflags=all=-N -l -dwarf=false", "-gcflags=std=")
# The full name: without a network, Maven reports only that the short name is unknown.
COPY_JARS = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"
PROGRAMS = (
    Program("nats-py", "python", command=(sys.executable, "{source}/suite.py")),
    Program(
        "nats.js-2",
        "js",
        ("node", "npm"),
        (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
        command=("node", "{source}/suite.mjs", "nats"),
    ),
    Program(
        "nats.js-3",
        "js",
        ("node", "npm"),
        (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
        command=("node", "{source}/suite.mjs", "@nats-io/transport-node"),
    ),
    Program(
        "nats.c",
        "c",
        ("gcc",),
        build=(
            (
                "gcc",
                "-std=gnu23",
                "-Wall",
                "-Wextra",
                "-O1",
                "-o",
                "{build}/suite",
                "suite.c",
                "-lnats",
            ),
        ),
        command=("{build}/suite",),
        needs=_missing_nats_c,
    ),
    Program(
        "nats.go",
        "go",
        ("go",),
        (("go", "mod", "download"),),
        (("go", "build", "-o", "{build}/suite", "."),),
        ("{build}/suite",),
    ),
    Program(
        "jnats",
        "java",
        ("mvn", "javac", "java"),
        ((*MAVEN, COPY_JARS, "-DoutputDirectory={build}/lib"),),
        (("javac", "-cp", "{build}/lib/*", "-d", "{build}/classes", "Suite.java"),),
        ("java", *JVM, "-cp", "{build}/lib/*:{build}/classes", "Suite"),
    ),
    Program(
        "async-nats",
        "rust",
        ("cargo",),
        (("cargo", "fetch", "--quiet", "--locked"),),
        (("cargo", "build", "--quiet", "--locked", "--offline", "--target-dir", "{build}/target"),),
        ("{build}/target/debug/mq9-interop",),
    ),
)
NATS_CLI = Program(
    "natscli",
    "natscli",
    ("go",),
    (("go", "mod", "download"),),
    ((*GO_BUILD, "-ldflags=-s", "-o", "{build}/nats", "github.com/nats-io/natscli/nats"),),
    ("{build}/nats",),
)
S3S = Program(
    "s3s-fs",
    "s3s",
    ("cargo",),
    (("cargo", "info", "--quiet", "s3s-fs@0.14.1"),),
    (
        (
            "cargo",
            "install",
            "--quiet",
            "--locked",
            "--features=binary",
            "--root={build}",
            "s3s-fs@0.14.1",
        ),
    ),
    ("{build}/bin/s3s-fs",),
)


def cache() -> Path:
    """The directory for builds."""
    return Path(os.environ.get("MQ9_INTEROP_CACHE") or Path.home() / ".cache" / "mq9-interop")


def _digest(program: Program) -> str:
    digest = hashlib.sha256(repr((program.fetch, program.build)).encode())
    for path in sorted((program.root / program.folder).rglob("*")):
        if path.is_file() and not set(GENERATED).intersection(path.parts):
            digest.update(
                path.relative_to(program.root).as_posix().encode() + b"\0" + path.read_bytes()
            )
    return digest.hexdigest()[:16]


def _run(command: list[str], directory: Path, timeout_s: float) -> str:
    """Run one step. Return its output if it failed or timed out, otherwise ""."""
    # Use the installed Go toolchain: Go must not download another version of itself. Its compiler collects garbage less often.
    env = {**os.environ, "GOTOOLCHAIN": "local", "GOFLAGS": "-mod=readonly", "GOGC": "400"}
    try:
        done = subprocess.run(
            command,
            cwd=directory,
            env=env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"{command[0]} took more than {timeout_s:.0f} s"
    return (
        ""
        if done.returncode == 0
        else (done.stderr + done.stdout).strip() or f"{command[0]} exited {done.returncode}"
    )


def directory(program: Program) -> Path:
    """The build directory of a program. Its subdirectory `source` contains the copy of the folder."""
    return cache() / f"{program.folder}-{_digest(program)}"


def prepare(program: Program) -> list[str]:
    """Build the program if necessary, and return its command line. Can skip or fail the test, with a
    reason."""
    missing = [tool for tool in program.tools if shutil.which(tool) is None]
    reason = f"{', '.join(missing)} not installed" if missing else program.needs()
    if reason:
        pytest.skip(f"{program.name}: {reason}")
    build = directory(program)
    directories = {"build": str(build), "source": str(build / "source")}
    with _locked(build):
        if not (build / "done").exists():
            with _shared_crates(build / "target") if "cargo" in program.tools else nullcontext():
                _build(program, build, directories)
    return [word.format(**directories) for word in program.command]


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextmanager
def _shared_crates(target: Path) -> Iterator[None]:
    """A build of Cargo starts with the dependencies that earlier builds have compiled, and adds its own.

    They are copied, because Cargo would confuse two versions of our crate in one target directory.
    """
    shared, unfinished = cache() / "crates" / "debug", cache() / "crates" / "unfinished"
    with _locked(shared.parent):
        if shared.exists():
            shutil.copytree(shared, target / "debug", dirs_exist_ok=True)
        yield
        if (target / "debug").exists():
            shutil.rmtree(unfinished, ignore_errors=True)
            shutil.copytree(target / "debug", unfinished, ignore=_own_artifacts)
            shutil.rmtree(shared, ignore_errors=True)
            unfinished.rename(shared)


def _own_artifacts(_folder: str, names: list[str]) -> list[str]:
    """Our crates. The folder of a crate in `build` also contains its test programs."""
    return [name for name in names if "mq9" in name or name == "incremental"]


def _build(program: Program, build: Path, directories: dict[str, str]) -> None:
    source = build / "source"
    shutil.rmtree(source, ignore_errors=True)
    shutil.copytree(
        program.root / program.folder, source, ignore=shutil.ignore_patterns(*GENERATED)
    )
    for step in program.fetch:
        output = ""
        for _ in range(FETCH_ATTEMPTS):
            output = _run([word.format(**directories) for word in step], source, FETCH_TIMEOUT_S)
            if not UNREACHABLE.search(output) or output.endswith(f"more than {FETCH_TIMEOUT_S} s"):
                break
        if output and UNREACHABLE.search(output):
            pytest.skip(f"the registry for {program.name} is not reachable: {output[-300:]}")
        if output:
            pytest.fail(f"{program.name} cannot be fetched:\n{output}")
    for step in program.build:
        output = _run([word.format(**directories) for word in step], source, BUILD_TIMEOUT_S)
        if output:
            pytest.fail(f"{program.name} does not build:\n{output}")
    (build / "done").touch()
