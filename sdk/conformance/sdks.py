"""The SDKs that the suite tests: how to build each one, and the command of its driver.

To add a language, write its driver (README.md) and add a row here.
"""

import asyncio
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from sdk.conformance.driver import Driver
from tests.interop.programs import COPY_JARS, JVM, MAVEN, Program, prepare

SDK: Final = Path(__file__).parents[1]

JAVAC: Final = ("--release=25", "-sourcepath", "src/main/java:src/test/java")
# javac finds all classes that they need
JAVA_TESTS: Final = tuple(
    f"src/test/java/{name}.java"
    for name in ("mq9/Driver", "mq9/Habits", "mq9/Interpreter", "mq9/RecordedTraces", "relay/Relay")
)
# Formatter, compiler warnings, Javadoc, and the files for a release.
JAVA_PACKAGE: Final = Program(
    "the package for Java", "java", ("mvn",), ((*MAVEN, "package"),), root=SDK
)
CARGO: Final = ("--quiet", "--locked", "--offline", "--target-dir", "{build}/target")
# the same for all commands, so that they share their builds
FEATURES: Final = "--features=sealed,opentelemetry"
CARGO_FETCH: Final = ("cargo", "fetch", "--quiet", "--locked")
# A pattern for the shell, because Cargo puts a hash into the path of a test program.
RUST_DRIVER: Final = "{build}/target/debug/build/mq9/*/out/mq9-????????????????"
# Formatter, linter, documentation, and the files for a release.
RUST_PACKAGE: Final = Program(
    "the package for Rust",
    "rust",
    ("cargo", "cargo-clippy", "cargo-fmt"),
    (CARGO_FETCH,),
    (
        ("cargo", "fmt", "--check"),
        ("cargo", "clippy", *CARGO, "--all-targets", "--", "--deny=warnings"),
        ("cargo", "clippy", *CARGO, FEATURES, "--all-targets", "--", "--deny=warnings"),
        ("cargo", "rustdoc", *CARGO, FEATURES, "--", "--deny=warnings"),
        ("cargo", "package", *CARGO, "--no-verify"),
    ),
    root=SDK,
)

DOTNET: Final = (
    "env",
    "DOTNET_CLI_TELEMETRY_OPTOUT=1",
    "DOTNET_CLI_WORKLOAD_UPDATE_NOTIFY_DISABLE=1",
    "DOTNET_GENERATE_ASPNET_CERTIFICATE=false",
    "DOTNET_NOLOGO=1",
    "DOTNET_TieredPGO=0",  # less processor time for programs that run for some seconds
    # No process stays after a build.
    "MSBUILDDISABLENODEREUSE=1",
    "UseSharedCompilation=false",
    "dotnet",
)


@cache
def _missing_dotnet() -> str:
    """Why this machine cannot run the client for C#, or "". CI installs .NET, so there this is a failure."""
    installed = ""
    for option in ("--list-sdks", "--list-runtimes") if shutil.which("dotnet") else ():
        installed += (
            "\n"
            + subprocess.run([*DOTNET, option], capture_output=True, text=True, check=False).stdout
        )
    if "\n10." in installed and "\nMicrosoft.AspNetCore.App 10." in installed:
        return ""
    reason = "the SDK of .NET 10 with the runtime of ASP.NET Core is not installed: see scripts/system-packages"
    if os.environ.get("CI"):
        pytest.fail(reason)
    return reason


PROGRAMS: Final = {
    "js": Program(
        "the client for JavaScript",
        "js",
        ("node", "npm"),
        (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
        (("npm", "run", "--silent", "build"),),
        ("node", "{source}/conformance/driver.js"),
        root=SDK,
    ),
    "go": Program(
        "the client for Go",
        "go",
        ("go",),
        (("go", "mod", "download"), ("go", "-C", "mq9otel", "mod", "download")),
        (
            ("go", "test", "-c", "-o", "{build}/driver", "."),
            ("go", "-C", "mq9otel", "build", "-o", "{build}/relay", "./relay"),
        ),
        ("env", "MQ9_DRIVER=1", "{build}/driver"),
        root=SDK,
    ),
    "java": Program(
        "the client for Java",
        "java",
        ("mvn", "javac", "java"),
        ((*MAVEN, COPY_JARS, "-DoutputDirectory={build}/lib"),),
        (
            (
                "javac",
                *(f"-J{option}" for option in JVM),
                *JAVAC,
                "-cp",
                "{build}/lib/*",
                "-d",
                "{build}/classes",
                *JAVA_TESTS,
            ),
        ),
        ("java", *JVM, "-cp", "{build}/lib/*:{build}/classes", "mq9.Driver"),
        root=SDK,
    ),
    "rust": Program(
        "the client for Rust",
        "rust",
        ("cargo",),
        (CARGO_FETCH,),
        # also compiles what the tests of the documentation need
        (("cargo", "test", *CARGO, FEATURES, "--no-run"),),
        ("sh", "-c", f"exec {RUST_DRIVER}"),
        root=SDK,
    ),
    "csharp": Program(
        "the client for C#",
        "csharp",
        # The packages are made from this build too. It runs the analyzers, and their warnings are errors.
        build=((*DOTNET, "build", "--configuration=Release", "-maxCpuCount:1"),),
        command=("dotnet", "{source}/target/bin/Driver/release/Driver.dll"),
        needs=_missing_dotnet,
        root=SDK,
    ),
}
LANGUAGES: Final = ("python", *PROGRAMS)

# Behaviours that a client does not have, with the reason. The table of the suite shows them.
EXCEPTIONS: Final[dict[str, dict[str, str]]] = {
    "rust": {
        "P5": "the client repeats all requests after an error of the server, also the one that has caused it",
    },
    "go": {
        "S29": "`Snapshot` is a field, so the client cannot see whether the function has read it, and assumes that it has",
        "T14": "a limit is the deadline of a context, and an expired context makes no request",
    },
    "js": {
        "P7": "JavaScript has one thread; the result of a function that blocks counts if no other worker has got the message. "
        "The agent is offline after two minutes"
    },
}


def driver_command(language: str) -> list[str]:
    """Build the SDK if necessary. Skips the test if its tools are not installed."""
    if language == "python":
        return [sys.executable, "-m", "sdk.conformance.python_driver"]
    return prepare(PROGRAMS[language])


async def trusting_driver(language: str, certificate: Path, directory: Path) -> Driver:
    """A new driver whose clients trust this certificate authority. The caller closes it."""
    trust = [f"SSL_CERT_FILE={certificate}", f"NODE_EXTRA_CA_CERTS={certificate}"]
    if language == "java":
        store, password = directory / "store", "a password"
        keytool = (
            "keytool",
            "-importcert",
            "-noprompt",
            "-file",
            certificate,
            "-keystore",
            store,
            "-storepass",
            password,
        )
        await asyncio.to_thread(subprocess.run, keytool, check=True, capture_output=True)
        (directory / "java.txt").write_text(
            f'-Djavax.net.ssl.trustStore="{store}"\n-Djavax.net.ssl.trustStorePassword="{password}"\n'
        )
        trust.append(f"JDK_JAVA_OPTIONS=@{directory}/java.txt")
    driver = Driver(language, ["env", *trust, *driver_command(language)])
    driver.attach()
    return driver
