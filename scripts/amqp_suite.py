"""Run the acceptance tests of pika against RabbitMQ and against mq9, and print the results.

    python -m scripts.amqp_suite FOLDER [--only SYSTEM] [--nodes 3] [--results DIRECTORY] [-k EXPRESSION]

FOLDER is a clone of github.com/pika/pika; this script is made for the commit 2126d43. The tests run in a copy, in which only
the number of the port differs. The exit code is 1 if mq9 fails a test that RabbitMQ passes.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from bench.amqp_servers import SYSTEMS, started
from tests.support import rabbitmq

# The other files of tests/acceptance use no server.
FILES: Final = (
    "blocking_adapter_test",
    "async_adapter_tests",
    "thread_safe_connection_test",
    "thread_safe_bounded_queue_test",
)
# The suite repeats each asynchronous test with each event loop. Only asyncio is selected.
OTHER_LOOPS: Final = "test_with_select or test_with_tornado or test_with_gevent"
OUTCOME: Final = re.compile(r"^(PASSED|FAILED|ERROR) tests/acceptance/(\S+)", re.MULTILINE)


def run(system: str, options: argparse.Namespace) -> dict[str, bool]:
    """Whether each test has passed."""
    log = options.results / f"{system}.log"
    with (
        tempfile.TemporaryDirectory() as copy,
        started(system, options.nodes) as servers,
        log.open("w") as output,
    ):
        shutil.copytree(
            options.folder,
            copy,
            ignore=shutil.ignore_patterns(".git", "__pycache__"),
            dirs_exist_ok=True,
        )
        for path in Path(copy).rglob("*.py"):
            path.write_text(path.read_text().replace("5672", str(servers.ports[0])))
        command = [
            sys.executable,
            "-m",
            "pytest",
            "--disable-plugin-autoload",
            "-p",
            "timeout",
            "--timeout=60",
            "-rfEp",
        ]
        command += ["--tb=short", "-k", f"({options.expression}) and not ({OTHER_LOOPS})"]
        command += [f"tests/acceptance/{name}.py" for name in FILES]
        subprocess.call(command, cwd=copy, env={}, stdout=output, stderr=output)  # noqa: S603  # the user names the suite
    outcomes = OUTCOME.findall(log.read_text())
    failed = {name for outcome, name in outcomes if outcome != "PASSED"}
    found = {name: name not in failed for _, name in outcomes}
    for name in sorted(failed):
        print(f"{system} fails {name}")
    print(f"{system} passes {sum(found.values())} of {len(found)}: {log}", flush=True)
    return found


def main() -> None:
    """Run the selected tests against each system."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("-k", dest="expression", default="test", help="selects tests, as in pytest")
    parser.add_argument(
        "--only",
        choices=SYSTEMS,
        help="run with this system; then each failure counts for the exit code",
    )
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument(
        "--results", type=Path, default=Path("build/suites/amqp"), help="directory for the logs"
    )
    options = parser.parse_args()
    if not (options.folder / f"tests/acceptance/{FILES[0]}.py").is_file():
        parser.error(
            f"{options.folder} is no clone of pika: it has no tests/acceptance/{FILES[0]}.py"
        )
    if options.only != "mq9" and not rabbitmq.BINARY.exists():
        parser.error(f"{rabbitmq.MISSING}; or use --only mq9")
    options.results.mkdir(parents=True, exist_ok=True)
    found = [run(system, options) for system in ([options.only] if options.only else SYSTEMS)]
    required = [name for name, has_passed in found[0].items() if has_passed or options.only]
    sys.exit(not required or not all(map(found[-1].get, required)))


if __name__ == "__main__":
    main()
