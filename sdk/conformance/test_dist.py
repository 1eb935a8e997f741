"""Each package of `make dist` can be installed outside the repository, and the first program of its README then works."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.dist import PARTS, PATH, ROOT, VERSION
from sdk.conformance.sdks import DOTNET, PROGRAMS
from tests.conftest import MakeServer
from tests.deploy.rendering import HELMS, KUBERNETES
from tests.docs.readme import routing_program
from tests.interop.programs import COPY_JARS, JVM, UNREACHABLE, Program, prepare
from tests.support.process import Process
from tests.support.server import parse_ready

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

# Each script finds the packages in ../LANGUAGE, and the program in ../program.
INSTALL_AND_RUN = {
    "js": "npm init -y; npm install --no-audit ../js/*.tgz; cp ../program main.mjs; node main.mjs",
    "go": """tar -xf ../go/*.tar.gz; cp ../program main.go; go mod init example
        go mod edit -require mq9/sdk/go@v0.0.0 -replace mq9/sdk/go=./go; go mod tidy; go run .""",
    "java": f"""cp ../java/*.pom pom.xml; mvn -q -B {COPY_JARS} -DoutputDirectory=lib >&2
        cp ../java/mq9-{VERSION}.jar lib; cp ../program Main.java; java -cp 'lib/*' Main.java""",
    "rust": f"""tar -xf ../rust/*.crate -C ..; cargo init --vcs none; cp ../program src/main.rs
        cargo add --path ../mq9-{VERSION}; cargo add tokio --features macros,rt-multi-thread
        cargo run --quiet --config profile.dev.debug=false""",
    "csharp": f"""export NUGET_PACKAGES="$PWD/../cache"; dotnet new console --no-restore; cp ../program Program.cs
        dotnet add package Mq9.Hosting --version {VERSION} --no-restore
        dotnet restore --source "$PWD/../csharp"; dotnet run --no-restore""",
}
ENV = {
    **{
        name: value
        for name, value in os.environ.items()
        if name not in ("PYTHONPATH", "VIRTUAL_ENV")
    },
    **dict(word.split("=") for word in DOTNET if "=" in word),
    "MAVEN_OPTS": " ".join(JVM),
    "PATH": PATH,
}


def shell(script: str, folder: Path, **env: str) -> str:
    folder.mkdir(exist_ok=True)
    done = subprocess.run(
        ["sh", "-ec", script],
        cwd=folder,
        env=ENV | env,
        capture_output=True,
        text=True,
        check=False,
    )
    if (
        done.returncode
        and UNREACHABLE.search(done.stdout + done.stderr)
        and not os.environ.get("CI")
    ):
        pytest.skip(f"a package registry is not reachable: {done.stderr[-200:]}")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def build(part: str, output: Path, **env: str) -> None:
    shell(f"python -m scripts.dist {part} --output '{output}'", ROOT, **env)


def first_program(readme: str, language: str, url: str) -> str:
    return (
        (ROOT / readme)
        .read_text()
        .split(f"```{language}\n")[1]
        .partition("```")[0]
        .replace("nats://127.0.0.1:4222", url)
    )


@pytest.mark.long
@pytest.mark.parametrize("language", INSTALL_AND_RUN)
def test_package_of_a_client(language: str, start_server: MakeServer, tmp_path: Path) -> None:
    if missing := [
        tool for tool in (PARTS[language].tool, *PROGRAMS[language].tools) if not shutil.which(tool)
    ]:
        pytest.skip(f"{missing[0]} is not installed")
    build(language, tmp_path)
    (tmp_path / "program").write_text(
        first_program(f"sdk/{language}/README.md", language, start_server().url)
    )
    assert shell(INSTALL_AND_RUN[language], tmp_path / "example").splitlines()[-1] == "hello"


@pytest.mark.parametrize("package", ["*.whl", pytest.param("*.tar.gz", marks=pytest.mark.long)])
def test_python_package(package: str, tmp_path: Path) -> None:
    """A client without extras uses a broker with the extra `server`."""
    build("python", tmp_path)
    [file] = (tmp_path / "python").glob(package)
    for name, extra in {"client": "", "server": "[server]"}.items():
        shell(
            f"uv venv --python '{sys.executable}' {name}; uv pip install --python {name}/bin/python '{file}{extra}'",
            tmp_path,
        )
    [installed] = tmp_path.glob("server/lib/python*/site-packages")
    assert not [
        name
        for name in shell("git ls-files mq9 broker_node meta_service", ROOT).split()
        if not (installed / name).exists()
    ]
    flags = ["--port=0", "--monitor-port=0", "--embedding=none", f"--data-dir={tmp_path}/data"]
    server = Process([f"{tmp_path}/server/bin/mq9", "server", *flags], tmp_path / "log", ENV)
    server.spawn()
    try:
        url = f"nats://127.0.0.1:{parse_ready(server.read_line(120)).port}"
        (tmp_path / "main.py").write_text(routing_program().source)
        assert shell("client/bin/python main.py", tmp_path, MQ9_URL=url) == "hello\n"
    finally:
        server.stop()


@pytest.mark.parametrize("helm", HELMS, ids=lambda helm: helm.name)
def test_chart(tmp_path: Path, helm: Program) -> None:
    path = f"{Path(prepare(helm)[0]).parent}{os.pathsep}{PATH}"
    build("chart", tmp_path, PATH=path)
    assert "kind: StatefulSet" in shell(
        f"helm template chart/mq9-{VERSION}.tgz --kube-version {KUBERNETES}", tmp_path, PATH=path
    )


def test_missing_tool_is_a_failure(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "scripts.dist", "rust", "--output", str(tmp_path)]
    done = subprocess.run(
        command, cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (1, "rust was not built: install cargo\n")
