"""Run the paho test suites for MQTT 3.1.1 and 5.0, unmodified, against mosquitto and against mq9, and print the results.

    python -m scripts.mqtt_suites FOLDER [--only SERVER] [--jobs N] [--results DIRECTORY] [-k TEXT]

FOLDER is a clone of github.com/eclipse/paho.mqtt.testing. It has no releases; this script is made for the commit 9d7bb80.
`-k 5.0/test_basic` selects one test. The exit code is 1 if mq9 fails a test that mosquitto passes,
except those in OPTIONAL.

Each test has a process, a time limit and a new server of its own, because all tests use the same client ids and topics.
The tests sleep instead of waiting for answers, some for only 0.1 s: use `--jobs 1` on a busy machine.
mosquitto has its default settings. mq9 forbids the one topic that `test_subscribe_failure` needs, and has the longest
keep alive that `test_server_keep_alive` expects.
"""

import argparse
import ast
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tests.support import mosquitto
from tests.support.server import ServerProcess

SERVERS: Final = ("mosquitto", "mq9")
SUITES: Final = {"3.1.1": "client_test", "5.0": "client_test5"}
LIMIT_S: Final = 90  # for one test, because `test_flow_control2` can wait for ever
PASSED: Final = "passed"
# A server may refuse publications to `$` topics, and with 3.1.1 it can only close the connection.
OPTIONAL: Final = ("3.1.1/test_dollar_topics",)
DOCUMENT: Final = "anyone may publish, subscribe >\nanyone never subscribe test.nosubscribe\n"
# The main program of a suite sets these variables. It cannot run a single test, and ignores the option for the host.
RUNNER: Final = """
import importlib, os, sys, unittest
name, test, port = sys.argv[1:]
suite = importlib.import_module(name)
suite.host, suite.port, suite.topic_prefix = "127.0.0.1", int(port), "client_test5/"
suite.topics = ("TopicA", "TopicA/B", "Topic/C", "TopicA/C", "/TopicA")
suite.wildtopics = ("TopicA/+", "+/C", "#", "/#", "/+", "+/+", "TopicA/#")
suite.nosubscribe_topics = ("test/nosubscribe",)
result = unittest.TextTestRunner().run(unittest.TestSuite([suite.Test(test)]))
os._exit(not result.wasSuccessful())
"""
# servers that start together would take the processors from the running tests
_starting: Final = threading.Lock()


class Case(NamedTuple):
    """One test of a suite."""

    version: str
    name: str

    def __str__(self) -> str:
        return f"{self.version}/{self.name}"


def cases(folder: Path) -> list[Case]:
    """All tests. unittest alone would miss `will_message_test`, because of its name."""
    return [
        Case(version, node.name)
        for version, module in SUITES.items()
        for node in ast.walk(ast.parse((folder / f"{module}.py").read_text()))
        if isinstance(node, ast.FunctionDef)
        and (node.name.startswith("test") or node.name.endswith("_test"))
    ]


@contextmanager
def _started(server: str, log: Path) -> Iterator[int]:
    """A new server, and its port. The log of mq9 is added to `log`."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        if server == "mosquitto":
            with _starting:
                reference = mosquitto.Mosquitto(directory).start()
            try:
                yield reference.mqtt_port
            finally:
                reference.stop()
            return
        (directory / "access").write_text(DOCUMENT)
        with _starting:
            broker = ServerProcess(
                directory,
                mqtt_port=0,
                embedding="none",
                access_file=str(directory / "access"),
                mqtt_max_keep_alive_s=60,
            ).start()
        try:
            yield broker.mqtt_port
        finally:
            broker.kill()
            with log.open("a") as output:
                output.write(f"--- log of mq9\n{broker.log}")


def run(folder: Path, results: Path, server: str, case: Case) -> str:
    """Run one test, and return PASSED or what went wrong."""
    log = results / f"{case.version}.{case.name}.{server}.log"
    with _started(server, log) as port, log.open("w") as output:
        command = [
            sys.executable,
            "-uB",
            "-W",
            "ignore",
            "-c",
            RUNNER,
            SUITES[case.version],
            case.name,
            str(port),
        ]
        try:
            code = subprocess.call(  # noqa: S603  # the user names the suite
                command, cwd=folder, stdout=output, stderr=output, timeout=LIMIT_S
            )
        except subprocess.TimeoutExpired:
            return f"did not end within {LIMIT_S} s: {log}"
    if "Traceback" in log.read_text(errors="replace").partition("--- log of mq9")[2]:
        return f"logged a traceback: {log}"
    return f"failed: {log}" if code else PASSED


def report(outcomes: dict[str, dict[Case, str]]) -> None:
    """Print the tests that did not pass, and the counts of each server."""
    for server, found in outcomes.items():
        for case, outcome in found.items():
            if outcome != PASSED:
                print(f"{case} on {server} {outcome}")
    for server, found in outcomes.items():
        for version in dict.fromkeys(case.version for case in found):
            passed = [
                outcome == PASSED for case, outcome in found.items() if case.version == version
            ]
            print(f"MQTT {version}: {server} passes {sum(passed)} of {len(passed)}")


def main() -> None:
    """Run the selected tests against each server."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument(
        "-k",
        dest="texts",
        action="append",
        metavar="TEXT",
        help="only tests with this in VERSION/NAME; repeatable",
    )
    parser.add_argument(
        "--only",
        choices=SERVERS,
        help="run with this server; then each failure counts for the exit code",
    )
    parser.add_argument("--jobs", type=int, default=6, help="tests at the same time")
    parser.add_argument(
        "--results", type=Path, default=Path("build/suites/mqtt"), help="directory for the logs"
    )
    options = parser.parse_args()
    folder = options.folder / "interoperability"
    if not (folder / "client_test5.py").is_file():
        parser.error(
            f"{options.folder} is no clone of paho.mqtt.testing: it has no interoperability/client_test5.py"
        )
    servers = [options.only] if options.only else SERVERS
    if "mosquitto" in servers and mosquitto.binary() is None:
        parser.error(f"{mosquitto.MISSING}; or use --only mq9")
    selected = [
        case for case in cases(folder) if any(text in str(case) for text in options.texts or [""])
    ]
    if not selected:
        parser.error(f"no test matches; the tests are: {' '.join(map(str, cases(folder)))}")
    options.results.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(max(1, options.jobs)) as pool:
        running = {
            server: pool.map(partial(run, folder, options.results, server), selected)
            for server in servers
        }
        outcomes = {
            server: dict(zip(selected, found, strict=True)) for server, found in running.items()
        }
    report(outcomes)
    required = (
        selected
        if options.only
        else [case for case in selected if outcomes["mosquitto"][case] == PASSED]
    )
    failed = {str(case) for case in required if outcomes[servers[-1]][case] != PASSED}
    sys.exit(bool(failed.difference(OPTIONAL)))


if __name__ == "__main__":
    main()
