"""mq9 check, bench, errors, version and --help, the arguments, and the modules that commands load."""

import json
import subprocess
import sys
from datetime import datetime
from pathlib import Path

import click
import pytest

from mq9 import __version__
from mq9.cli.common.arguments import duration, header, time
from mq9.cli.root import MODULES
from mq9.errors import CODES
from tests.cli.conftest import ROOT, TIMEOUT_S, Cli, environment


def test_version_commands(offline: Cli) -> None:
    assert offline.ok("--version").out == f"mq9 {__version__}\n"
    assert offline.ok("version").out.startswith(f"mq9 {__version__} (Python 3.")
    assert offline.ok("version", "--json").json["version"] == __version__


def test_errors_commands(offline: Cli) -> None:
    lines = offline.ok("errors", "lookup", "storage_full").lines
    assert lines[:2] == ["code\tSTORAGE_FULL", "text\tstorage full"]
    assert offline.ok("errors", "lookup", "TIMEOUT", "--json").json["retryable"] is True
    assert {
        row["code"] for row in offline.ok("errors", "ls", "--json").json["errors"]
    } == CODES.keys()
    assert len(offline.ok("errors", "ls").lines) == len(CODES)
    done = offline("errors", "lookup", "NONSENSE")
    assert (done.code, done.out) == (5, "")


# --- check ------------------------------------------------------------------------------------------------------


def test_check_connection(cli: Cli, offline: Cli) -> None:
    done = cli.ok("check", "connection", "--warn", "1m", "--crit", "2m")
    assert done.out.startswith("connection OK: everything is within its limits | rtt=")
    assert ";60;120 " in done.out
    report = cli("check", "connection", "--crit", "0", "--json")
    assert (report.code, report.json["status"]) == (2, "CRITICAL")
    assert cli("check", "connection", "--warn", "0").code == 1
    gone = offline("check", "connection", "--server", "nats://127.0.0.1:1")
    assert gone.code == 2
    assert gone.out.startswith(
        "connection CRITICAL: unavailable: no server at nats://127.0.0.1:1: start one with `mq9 server`"
    )


@pytest.mark.slow
def test_check_mailbox(cli: Cli, box: str) -> None:
    for number in range(3):
        cli.ok("send", box, str(number))
    cli.ok("fetch", box, "--group", "g", "--count", "1", "--ack")
    done = cli.ok("check", "mailbox", box, "--warn-messages", "3", "--crit-lag", "2")
    assert "messages=3;3; " in done.out
    assert "lag=2;;2" in done.out
    assert cli("check", "mailbox", box, "--warn-messages", "2").code == 1
    assert cli("check", "mailbox", box, "--warn-messages", "0", "--crit-messages", "2").code == 2
    report = cli("check", "mailbox", box, "--group", "g", "--crit-lag", "1", "--json")
    assert (report.code, report.json["values"]["lag"], report.json["text"]) == (2, 2, "lag is 2")
    assert cli("check", "mailbox", box, "--group", "nobody").code == 3
    assert cli("check", "mailbox", "no.such.box").code == 2


# --- bench ------------------------------------------------------------------------------------------------------


def test_bench(cli: Cli) -> None:
    sent = cli.ok(
        "bench", "send", "-m", "200", "--size", "100", "-w", "10", "-c", "2", "--json"
    ).json
    assert (sent["bench"], sent["messages"], sent["size"]) == ("send", 200, 100)
    assert list(sent["latency_ms"]["SEND"]) == ["p50", "p99", "p99.9", "max"]
    fetched = cli.ok("bench", "fetch", "-m", "200", "-b", "50", "--json").json
    assert fetched["messages"] == 200
    assert fetched["latency_ms"].keys() == {"FETCH", "ACK"}
    published = cli.ok("bench", "pubsub", "-m", "200", "-w", "20", "-c", "2", "--json").json
    assert (published["messages"], published["latency_ms"].keys()) == (400, {"DELIVERY"})
    lines = cli.ok("bench", "send", "-m", "10").lines
    assert lines[0].startswith("send: 10 messages of 256 B in ")
    assert lines[2].startswith("SEND\t")


# --- help and loading -------------------------------------------------------------------------------------------


def test_help_lists_every_noun(offline: Cli) -> None:
    shown = offline.ok("--help").out.split()
    assert not [noun for noun in MODULES if noun not in shown]
    assert offline("mailbox").code == 2  # and prints the help, like git


def _loaded_by(*arguments: str) -> set[str]:
    """The modules that a command has loaded when it ends."""
    program = (
        "import sys, atexit; atexit.register(lambda: print(*sys.modules, file=sys.stderr));"
        f"sys.argv = ['mq9', *{list(arguments)!r}]; from mq9.cli.__main__ import main; main()"
    )
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=ROOT,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    return set(done.stderr.split())


HEAVY = {
    "asyncio",
    "nats",
    "msgspec",
    "lmdb",
    "aiohttp",
    "uvloop",
    "numpy",
    "broker_node.base",
    "broker_node.access",
    "grpc",
    "mq9.client.client",
    "mq9.access",
}


@pytest.mark.parametrize(
    "arguments", [["send", "--help"], ["user", "add", "--help"], ["server", "--help"], ["version"]]
)
@pytest.mark.slow
def test_help_loads_no_heavy_module(arguments: list[str]) -> None:
    """This keeps the start fast. A test of the time itself would depend on the machine."""
    assert not HEAVY & _loaded_by(*arguments)


def test_version_flag_loads_almost_nothing() -> None:
    assert not {"click", "json"} & _loaded_by("--version")


@pytest.mark.slow
def test_client_command_loads_no_server_module() -> None:
    loaded = _loaded_by("mailbox", "ls", "--server", "nats://127.0.0.1:1")
    assert "mq9.client.transport.link" in loaded
    assert not {"broker_node", "lmdb", "aiohttp", "nats", "uvloop", "websockets"} & loaded


def test_shell_completion_completes_a_noun(offline: Cli) -> None:
    assert (
        offline(_MQ9_COMPLETE="bash_complete", COMP_WORDS="mq9 mail", COMP_CWORD="1").out
        == "plain,mailbox\n"
    )


@pytest.mark.slow
def test_install_completion_adds_a_line_to_the_startup_file(offline: Cli, tmp_path: Path) -> None:
    installed = offline("--install-completion", HOME=str(tmp_path), SHELL="/bin/bash")
    assert (installed.code, installed.out) == (
        0,
        f"{tmp_path}/.bashrc now loads the completion; start a new shell\n",
    )
    assert (tmp_path / ".bashrc").read_text() == 'eval "$(mq9 --show-completion)"\n'
    assert (
        "complete -o nosort -F _mq9_completion mq9"
        in offline("--show-completion", SHELL="/bin/bash").out
    )
    assert offline("--install-completion", SHELL="/bin/tcsh").code == 2


# --- arguments --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90),
        ("90s", 90),
        ("1.5h", 5400),
        ("7d", 604_800),
        ("2W", 1_209_600),
        ("250ms", 0.25),
        ("15m", 900),
        (".5", 0.5),
    ],
)
def test_duration_units(text: str, seconds: float) -> None:
    assert duration(text) == seconds


@pytest.mark.parametrize("text", ["", "soon", "-5", "5 m", "1e3", "5y", "m", ".", "٣"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter):
        duration(text)


def test_time_formats() -> None:
    assert time("1700000000") == 1_700_000_000
    assert time("2026-01-31T12:00+00:00") == 1_769_860_800
    assert time("1700000000123") == 1_700_000_000.123
    assert time("0") == 0
    assert (
        time("2026-01-31")
        == time("20260131")
        == datetime.fromisoformat("2026-01-31").astimezone().timestamp()
    )
    assert time("1h") < time("1m")
    for text in (
        "",
        "yesterday",
        "2026-13-01",
        "2026",
        "20261301",
        "202601311200",
        "20260131120000",
        "31.01.2026",
        "0001-01-01",
    ):
        with pytest.raises(click.BadParameter):
            time(text)


def test_header_formats() -> None:
    assert [header(text) for text in ("A: 1", "B:2", "C : x: y ")] == [
        ("A", "1"),
        ("B", "2"),
        ("C", "x: y"),
    ]
    for text in ("no colon", ": no name", ""):
        with pytest.raises(click.BadParameter):
            header(text)


def test_json_output_has_one_object_per_line(cli: Cli, box: str) -> None:
    cli.ok("send", box, "two\nlines")
    (line,) = cli.ok("query", box, "--json").lines
    assert json.loads(line)["payload"] == "two\nlines"
