"""`pip install .` installs only the client and the command line.
These tests block the import of all other packages."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from mq9.common.base.extras import install_command
from tests.cli.conftest import ROOT, TIMEOUT_S, environment
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

DEPENDENCIES = {"anyio", "click", "msgspec", "pyyaml", "urllib3", "websockets"}
WINDOWS_DEPENDENCIES = {"tzdata"}

# The packages that these dependencies need are idna (anyio) and typing_extensions (anyio, up to Python 3.14).
BLOCK = """
import sys
ALLOWED = {"mq9", "broker_node", "meta_service", "anyio", "click", "idna", "msgspec", "typing_extensions", "websockets", "yaml"}
ALLOWED.add("urllib3")
ALLOWED.add("pip")  # the error messages look for it
# zoneinfo loads a module of the standard library that `stdlib_module_names` lacks.
import sysconfig; sysconfig.get_config_vars()

class Blocker:
    def find_spec(name, path=None, target=None):
        if (top := name.partition(".")[0]) not in ALLOWED | sys.stdlib_module_names:
            raise ModuleNotFoundError(f"No module named {name!r}", name=top)

sys.meta_path.insert(0, Blocker)
"""
RUN_COMMAND = """
from mq9.cli.__main__ import main
main()
"""
PRINT_ALL_HELP = """
import click
from mq9.cli.root import app

def print_help(command, parent):
    context = click.Context(command, parent)
    print(command.get_help(context))
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        print_help(command.get_command(context, name), context)

print_help(app, None)
"""


def _python(program: str, *arguments: str, cwd: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run a program with `arguments` in a Python that can import only the packages of the client."""
    command = [sys.executable, "-c", BLOCK + program, *arguments]
    return subprocess.run(
        command,
        env=environment(),
        cwd=cwd,
        input="a password\n",
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def dependencies_on(platform: str) -> set[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return {
        requirement.name
        for requirement in map(Requirement, project["dependencies"])
        if requirement.marker is None or requirement.marker.evaluate({"sys_platform": platform})
    }


def test_package_has_only_the_dependencies_of_the_client() -> None:
    assert dependencies_on("linux") == dependencies_on("darwin") == DEPENDENCIES


def test_client_on_windows_gets_time_zones() -> None:
    """A replay restores the zone of a datetime, and `mq9 schedule` reads `--at` in a zone."""
    assert dependencies_on("win32") == DEPENDENCIES | WINDOWS_DEPENDENCIES


@pytest.mark.slow
def test_import_of_the_client_needs_no_server_package() -> None:
    program = """
import mq9
assert "mq9.errors" not in sys.modules
names = [getattr(mq9, name) for name in mq9.__all__]
print(*{name.partition(".")[0] for name in sys.modules} & {"broker_node", "meta_service"}, end="")
"""
    result = _python(program)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


@pytest.mark.slow
def test_help_of_every_command_needs_no_server_package() -> None:
    result = _python(PRINT_ALL_HELP)
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.count("Usage: ") > 40


@pytest.mark.slow
def test_client_commands_need_no_server_package(shared_server: ServerProcess) -> None:
    options = ["--server", shared_server.url]
    address = _python(RUN_COMMAND, "mailbox", "create", "--ttl", "1h", *options).stdout.strip()
    assert _python(RUN_COMMAND, "send", address, "hello", *options).stdout == "1\n"
    assert (
        _python(
            RUN_COMMAND, "watch", address, "--group", "g", "--count", "1", "--raw", *options
        ).stdout
        == "hello\n"
    )
    assert _python(RUN_COMMAND, "agent", "import", "http://127.0.0.1:1", *options).returncode == 4


@pytest.mark.slow
def test_encryption_names_the_missing_package(tmp_path: Path) -> None:
    result = _python(RUN_COMMAND, "key", "new", str(tmp_path / "planner.key"))
    assert (
        result.returncode,
        install_command("sealed") in result.stderr,
        "Traceback" in result.stderr,
    ) == (1, True, False)


@pytest.mark.slow
def test_access_commands_need_no_server_package(start_server: MakeServer, tmp_path: Path) -> None:
    options = [
        "--server",
        start_server(access_file=str(tmp_path / "access"), token="t").url,
        "--token",
        "t",
    ]
    assert _python(RUN_COMMAND, "user", "add", "anna", "--key", *options).stdout.startswith("mq9_")
    assert _python(RUN_COMMAND, "grant", "add", "anna may send a", *options).returncode == 0
    assert (
        _python(RUN_COMMAND, "grant", "explain", "anna", "send", "a", *options).stdout
        == "permitted: anna may send a\n"
    )
    assert (
        install_command("server")
        in _python(RUN_COMMAND, "user", "add", "anna", "--new-password", *options).stderr
    )


@pytest.mark.parametrize(
    "command",
    [
        "server",
        "broker --node-id a --meta b:1",
        "meta",
        "cluster up",
        "cluster up --detach",
        "cluster status",
        "check cluster",
        "verify .",
    ],
)
@pytest.mark.slow
def test_server_command_names_the_missing_packages(command: str, tmp_path: Path) -> None:
    (tmp_path / "data.mdb").touch()  # for `verify`
    result = _python(RUN_COMMAND, *command.split(), cwd=tmp_path)
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith("error: this command needs the server packages (")
    assert result.stderr.endswith(f" is missing): {install_command('server')}\n")
    assert result.stderr.count("\n") == 1


def test_mcp_command_names_the_missing_packages() -> None:
    assert _python(RUN_COMMAND, "mcp").stderr.endswith(f" is missing): {install_command('mcp')}\n")


@pytest.mark.slow
def test_testing_package_names_the_missing_packages() -> None:
    result = _python("import mq9.testing.clock, mq9.testing.broker")
    expected = f"ImportError: mq9.testing.broker runs a real broker and needs the server packages: {install_command('server')}"
    assert result.stderr.splitlines()[-1] == expected
