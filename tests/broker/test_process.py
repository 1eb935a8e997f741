"""The server as a process: options, exit codes, log lines, and the limit of file descriptors."""

import json
import resource
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from mq9.common.config.limits import DESCRIPTORS_RESERVED
from tests.broker.failed_start import failed_start
from tests.support.nats_server import NatsServer
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.raw import RawClient
from tests.support.server import COMMAND, HOST, ROOT, TEST_SETTINGS, ServerProcess, environment


def _run(*flags: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *flags], capture_output=True, text=True, timeout=60, check=False, cwd=ROOT
    )


@pytest.mark.slow
def test_help_lists_the_options() -> None:
    result = _run("--help")
    assert result.returncode == 0
    assert "--max-payload" in result.stdout
    assert "--config" in result.stdout


@pytest.mark.parametrize(
    "flags",
    [
        ("--port", "x"),
        ("--storage", "tape"),
        ("--no-such-flag",),
        ("--config", "/no/such/file.toml"),
    ],
)
def test_invalid_option_is_a_usage_error(tmp_path: Path, flags: tuple[str, ...]) -> None:
    result = failed_start(tmp_path, "broker_node", *flags)
    assert result.code == 2
    assert flags[0] in result.log or flags[-1] in result.log
    assert "Traceback" not in result.log


@pytest.mark.parametrize("module", ["broker_node", "meta_service"])
@pytest.mark.slow
def test_secrets_are_no_options(tmp_path: Path, module: str) -> None:
    """Every user of the machine can read the options of a process."""
    for given in (["--token", "hush"], ["--token=hush"]):
        result = failed_start(tmp_path, module, "--port", "99999", *given)
        assert result.code == 2
        assert "--token" in result.log
        assert "environment" in result.log
        assert "hush" not in result.log


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_traceback_in_the_log_has_no_owner_token(log_format: str) -> None:
    program = f"""if True:
        import logging
        from mq9.common.process import logs
        logs.configure("info", {log_format!r})
        try:
            {{}}[b"$mq9.AI.MSG.FETCH.box~k3y"]
        except KeyError:
            logging.exception("a bug for %s", "box~k3y")"""
    result = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        cwd=ROOT,
    )
    assert result.stderr.count("box~(hidden)") >= 2
    assert "k3y" not in result.stderr


@pytest.mark.slow
def test_start_error_names_the_port_in_use(start_server: Any, make_server: Any) -> None:
    first = start_server(monitor_port=0)
    failure = make_server(port=first.port).start_error()
    assert failure.code == 1
    assert str(first.port) in failure.log
    monitor_failure = make_server(monitor_port=first.ready.monitor_port).start_error()
    assert monitor_failure.code == 1
    assert str(first.ready.monitor_port) in monitor_failure.log


@pytest.mark.slow
def test_port_that_is_taken_during_the_start_is_an_error(make_server: Any) -> None:
    """The monitor listens after the port for clients is bound, and before that one listens."""
    (port,) = free_ports(1)
    assert f"port {port} is in use" in make_server(port=port, monitor_port=port).start_error().log


def test_start_error_names_the_server_on_the_port(
    make_server: Any, nats_server: NatsServer
) -> None:
    assert (
        f"port {nats_server.port} is in use by a nats-server 2."
        in make_server(port=nats_server.port).start_error().log
    )


@pytest.mark.slow
def test_signals_change_the_log_level(tmp_path: Path) -> None:
    env = environment({**TEST_SETTINGS, "data_dir": str(tmp_path / "data")})
    process = Process(COMMAND, tmp_path / "log", env, log_to_output=True)
    process.spawn()

    def read_until(text: str) -> str:
        while text not in (line := process.read_line()):
            pass
        return line

    read_until(" ready ")
    for number, level in (
        (signal.SIGUSR1, "debug"),
        (signal.SIGUSR2, "info"),
        (signal.SIGUSR2, "warning"),
    ):
        process.signal(number)
        assert read_until("the log level is now").endswith(f" {level}\n")
    process.drain_output()
    assert process.stop() == 0


@pytest.mark.slow
def test_second_process_on_a_data_directory_is_rejected(
    start_server: Any, make_server: Any
) -> None:
    first = start_server()
    failure = make_server(data_dir=str(first.data_dir)).start_error()
    assert failure.code == 1
    assert str(first.data_dir) in failure.log
    assert str(first.pid) in failure.log
    assert first.raw().flush() == []


def test_json_log_has_one_object_per_line(start_server: Any) -> None:
    server: ServerProcess = start_server(log_format="json", log_level="debug")
    server.raw(name="hello").close()
    assert server.stop() == 0
    lines = [json.loads(line) for line in server.log.splitlines()]
    assert {"time", "level", "logger", "message"} <= lines[0].keys()
    assert any(line["message"].startswith("listening on") for line in lines)


@pytest.mark.slow
def test_silent_clients_do_not_use_up_the_descriptors(make_server: Any) -> None:
    """The server reserves descriptors for itself, and logs how many clients the rest allows."""
    hard = DESCRIPTORS_RESERVED + 60
    set_limit = (
        f"import os, resource, sys; resource.setrlimit(resource.RLIMIT_NOFILE, (64, "
        f"{hard})); os.execv(sys.argv[1], sys.argv[1:])"
    )
    server: ServerProcess = make_server(command=[sys.executable, "-c", set_limit, *COMMAND]).start()
    assert "for at most 60 clients" in server.log
    _, own_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert own_limit > hard, "the test process needs more descriptors than the server"
    first = server.raw()
    first.sub(b"a")
    flood = [RawClient(HOST, server.port, read_info=False) for _ in range(250)]
    second = server.raw()
    second.pub(b"a", b"still here")
    second.flush()
    assert [frame.payload for frame in first.flush()] == [b"still here"]
    for client in flood:
        client.close()
