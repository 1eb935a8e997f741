"""Run an official JetStream test suite, unmodified, against nats-server and against mq9, and print which tests differ.

    python -m scripts.jetstream_suites FOLDER [--python PROGRAM] [--results DIRECTORY] [-- ARGUMENTS OF THE SUITE]

FOLDER is `nats`, `nats-jetstream` or `nats-key-value` in a clone of github.com/nats-io/nats.py. PROGRAM is Python 3.13 or
newer with pytest, pytest-asyncio, pytest-timeout and aiofiles, and without nats-py and fast-mail-parser.
Or FOLDER is `async-nats` in a clone of github.com/nats-io/nats.rs, in which `cargo fetch` has run.
Or it is `jetstream`, `kv` or `obj` in a clone of github.com/nats-io/nats.js, whose dependencies Deno has in its cache.

The suites use fixed ports, so they run in a new network namespace (Linux only). They start `nats-server` for each test. For
mq9, this is a small substitute, which asks this process to fork a broker: a test does not wait for imports.
"""

import argparse
import fcntl
import gc
import importlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import traceback
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final, NoReturn
from xml.etree import ElementTree as ET

from broker_node.process.server import Server
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import resolve
from mq9.common.process import logs, program
from mq9.common.process.event_loop import new_event_loop

SERVERS: Final = ("nats-server", "mq9")
IN_NAMESPACE: Final = "MQ9_SUITES_NAMESPACE"
CONFIG_LINE: Final = re.compile(
    r'^(?:  (?=store_dir))?(port|max_payload|store_dir|ports_file_dir) ?[:=] "?([^"\n]+)',
    re.MULTILINE,
)
UNITS: Final = {
    "": 1,
    "K": 1000,
    "M": 1000**2,
    "KB": 1 << 10,
    "MB": 1 << 20,
    "KIB": 1 << 10,
    "MIB": 1 << 20,
}
CARGO_LIMIT_S: Final = 300  # for one file of tests, because a test of async-nats can wait for ever
CARGO_LINE: Final = re.compile(r"^test (\S+) \.\.\. (ok|FAILED|ignored)", re.MULTILINE)
CARGO_OUTCOMES: Final = {"ok": "passed", "FAILED": "failed", "ignored": "skipped"}
SUBSTITUTE: Final = """#!{python} -IS
import json, os, signal, socket, sys
link = socket.socket(socket.AF_UNIX)
link.connect({address!r})
socket.send_fds(link, [json.dumps([*sys.argv[1:], f"--pid={{os.getpid()}}", "--cwd", os.getcwd()]).encode()], [2])
broker = int(link.recv(16))
signal.signal(signal.SIGTERM, lambda *_: os.kill(broker, signal.SIGTERM))
link.recv(1)
"""


def _size(text: str) -> int:
    """The bytes of a size in the configuration of nats-server, such as `128KB`."""
    unit = text.lstrip("0123456789")
    return int(text.removesuffix(unit)) * UNITS[unit.strip().upper()]


def _parse(arguments: list[str]) -> argparse.Namespace:
    """The arguments of nats-server that mq9 needs. Accounts, limits and clusters are ignored."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("-p", "--port", type=int, default=4222)
    parser.add_argument("-m", dest="monitor_port", type=int, default=-1)
    parser.add_argument("-l", dest="log")
    parser.add_argument("-sd", "--store_dir")
    parser.add_argument("-c", dest="config")
    parser.add_argument("--user")
    parser.add_argument("--pass", dest="password")
    parser.add_argument("--pid", type=int)
    parser.add_argument("--ports_file_dir")
    parser.add_argument("--max_payload", type=_size)
    parser.add_argument("--cwd", type=Path)
    given = parser.parse_known_args(arguments)[0]
    if not given.config:
        return given
    found = [
        f"--{name}={value}"
        for name, value in CONFIG_LINE.findall((given.cwd / given.config).read_text())
    ]
    given = parser.parse_known_args([*found, *arguments])[0]
    if given.ports_file_dir:  # nats.js reads the version from the monitoring port
        given.monitor_port = 0
    return given


def _announce(given: argparse.Namespace, server: Server) -> str:
    """Tell the ports as nats-server does: the suites wait for this."""
    lines = f"[INF] Listening for client connections on 127.0.0.1:{server.port}\n[INF] Server is ready\n"
    if given.ports_file_dir:
        ports = {
            "nats": [f"nats://127.0.0.1:{server.port}"],
            "monitoring": [f"http://127.0.0.1:{server.monitor_port}"],
        }
        Path(given.ports_file_dir, f"nats-server_{given.pid}.ports").write_text(json.dumps(ports))
    elif given.log:
        Path(given.log).write_text(lines)
    else:
        os.write(2, lines.encode())
    os.dup2(1, 2)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # for the ready line of mq9
    return ""


def _run_broker(link: socket.socket, scratch: Path) -> NoReturn:
    """In a forked process: be the broker of one substitute. The kernel kills it when the substitute ends."""
    try:
        message, (errors,), _, _ = socket.recv_fds(link, 65536, 1)
        os.dup2(errors, 2)
        link.sendall(b"%d" % os.getpid())
        fcntl.fcntl(link, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(link, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(link, fcntl.F_SETFL, os.O_ASYNC)
        given = _parse(json.loads(message))
        data_dir = str(Path(given.store_dir or scratch / str(os.getpid())) / "mq9")
        flags = {
            "port": max(0, given.port),
            "monitor_port": given.monitor_port,
            "data_dir": data_dir,
            "embedding": "none",
        }
        settings = resolve(
            {
                **flags,
                "max_payload": given.max_payload,
                "user": given.user,
                "password": given.password,
            },
            {},
            "",
        )
        logs.configure("warning", settings.log_format)
        os._exit(
            program.run(
                "mq9",
                lambda: Server(settings, SystemClock()),
                partial(_announce, given),
                new_event_loop,
            )
        )
    except Exception:  # noqa: BLE001  # the forked process must not return to the loop of its parent
        traceback.print_exc()
    os._exit(1)


def _fork_brokers(
    listener: socket.socket, suite: subprocess.Popen[bytes], scratch: Path, log: int
) -> None:
    """Fork a broker for each substitute, until the suite ends."""
    listener.settimeout(0.2)
    brokers: list[int] = []
    while suite.poll() is None:
        brokers = [pid for pid in brokers if os.waitpid(pid, os.WNOHANG)[0] == 0]
        try:
            link, _ = listener.accept()
        except TimeoutError:
            continue
        with link:
            brokers.append(os.fork())
            if brokers[-1] == 0:
                os.dup2(log, 1)
                _run_broker(link, scratch)
    for pid in brokers:
        os.kill(pid, signal.SIGKILL)


def _command(folder: Path, python: str, report: Path) -> list[str]:
    """The command that runs the suite in this folder."""
    if (folder / "Cargo.toml").exists():
        files = ["--test=jetstream_tests", "--test=kv_tests", "--test=object_store"]
        limit = f"--config=target.'cfg(all())'.runner=['timeout', '{CARGO_LIMIT_S}']"
        return ["cargo", "test", limit, "--offline", "--no-fail-fast", *files, "--"]
    if (folder / "deno.json").exists():
        limits = Path(__file__).with_suffix(".mjs")
        command = [
            "deno",
            "test",
            "-RWES",
            "--allow-run",
            "--allow-net=127.0.0.1,localhost",
            "--no-check",
            "--cached-only",
        ]
        return [*command, f"--preload={limits}", f"--junit-path={report}"]
    tests = "tests/test_js.py" if folder.name == "nats" else "tests"
    return [
        python,
        "-m",
        "pytest",
        "-v",
        "--tb=short",
        "--show-capture=no",
        "--timeout=60",
        f"--junitxml={report}",
        tests,
    ]


def run(server: str, options: argparse.Namespace, report: Path) -> None:
    """Run the suite against one server. Its output, with the log of the brokers, is in a file beside the report."""
    folder: Path = options.folder.resolve()
    sources = (
        [folder / "src"] if folder.name == "nats" else sorted(folder.parent.glob("nats-*/src"))
    )
    command = [*_command(folder, options.python, report), *options.arguments]
    report.unlink(missing_ok=True)
    # a broker imports these while it starts
    for module in ("broker_node.monitor.http", "anyio._backends._asyncio"):
        importlib.import_module(module)
    gc.freeze()  # otherwise the first collection of each broker copies all memory
    with tempfile.TemporaryDirectory() as name, socket.socket(socket.AF_UNIX) as listener:
        scratch = Path(name)
        listener.bind(str(scratch / "link"))
        listener.listen()
        if server == "mq9":
            (scratch / "nats-server").write_text(
                SUBSTITUTE.format(python=sys.executable, address=listener.getsockname())
            )
            (scratch / "nats-server").chmod(0o700)
        path = os.pathsep.join((name, str(Path(sys.executable).parent), os.environ["PATH"]))
        env = {
            **os.environ,
            "PATH": path,
            "PYTHONPATH": os.pathsep.join(map(str, sources)),
            "TMPDIR": name,
        }
        with report.with_suffix(".log").open("wb") as log:
            suite = subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log)  # noqa: S603  # the user names the suite
            _fork_brokers(listener, suite, scratch, log.fileno())


def outcomes(report: Path) -> dict[str, tuple[str, str]]:
    """Test -> (passed, skipped or failed; the reason), from the report of pytest or Deno, or else from the output of cargo."""
    if not report.exists():
        lines = CARGO_LINE.findall(report.with_suffix(".log").read_text(errors="replace"))
        return {test: (CARGO_OUTCOMES[word], "") for test, word in lines}
    found: dict[str, tuple[str, str]] = {}
    # Deno writes characters that XML forbids
    text = report.read_bytes().translate(None, bytes(set(range(32)) - {10}))
    for case in ET.fromstring(text).iter("testcase"):  # noqa: S314  # the suite has just written it
        reasons = [child for child in case if child.tag in ("failure", "error", "skipped")]
        outcome = (
            "passed" if not reasons else "skipped" if reasons[0].tag == "skipped" else "failed"
        )
        reason = reasons[0].get("message", "").partition("\n")[0] if reasons else ""
        test = case.get("name", "")
        # Deno also lists the steps of a test
        if " > " in test and test.partition(" > ")[0] in found:
            continue
        while test in found:  # several tests can have one name
            test += "'"
        found[test] = (outcome, reason)
    return found


def compare(reports: dict[str, Path]) -> None:
    """Print the counts of each server that has a report, and the tests that only one of them passes."""
    results = {
        server: outcomes(report)
        for server, report in reports.items()
        if report.with_suffix(".log").exists()
    }
    for server, found in results.items():
        print(f"{server}: {dict(Counter(outcome for outcome, _ in found.values()))}")
    if len(results) < len(SERVERS):
        return
    reference, own = (
        {test for test, (outcome, _) in results[server].items() if outcome == "passed"}
        for server in SERVERS
    )
    for test in sorted(reference ^ own):
        server = "mq9" if test in reference else "nats-server"
        print(test, "on", server, *results[server].get(test, ("has no result",)))
    print(f"nats-server passes {len(reference)}; of these, mq9 passes {len(reference & own)}")


def main() -> None:
    """Enter a network namespace, run the suite, and compare."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("arguments", nargs="*", help="for the test program, after --")
    parser.add_argument("--python", default="python3", help="runs the suite")
    parser.add_argument(
        "--results", type=Path, default=Path("build/suites"), help="directory for reports and logs"
    )
    parser.add_argument(
        "--only",
        choices=SERVERS,
        help="run with this server, and use the last report of the other one",
    )
    options = parser.parse_intermixed_args()
    if not (options.folder / "tests").is_dir():
        parser.error(f"{options.folder} has no folder `tests`")
    if IN_NAMESPACE not in os.environ:
        command = [
            "unshare",
            "--map-root-user",
            "--net",
            "sh",
            "-c",
            'ip link set lo up && exec "$@"',
            "sh",
            sys.executable,
        ]
        sys.exit(
            subprocess.call([*command, *sys.orig_argv[1:]], env={**os.environ, IN_NAMESPACE: "1"})  # noqa: S603  # this script
        )
    options.results.mkdir(parents=True, exist_ok=True)
    reports = {
        server: options.results.resolve() / f"{options.folder.resolve().name}.{server}.xml"
        for server in SERVERS
    }
    for server in [options.only] if options.only else SERVERS:
        run(server, options, reports[server])
    compare(reports)


if __name__ == "__main__":
    main()
