"""Run the integration tests of Celery, unmodified, with Redis and with mq9, and print which tests differ.

    python -m scripts.celery_suite FOLDER --python PROGRAM [--only SETUP] [--jobs N] [-- ARGUMENTS OF PYTEST]

FOLDER is the unpacked source package of Celery (`pip download --no-deps --no-binary :all: celery==VERSION`). PROGRAM is a Python
with mq9, the same version of celery[auth,django,msgpack,pydantic,redis,sqlalchemy,yaml], psutil, pytest, pytest-order,
pytest-rerunfailures and pytest-timeout. A SETUP is BROKER+BACKEND, where BACKEND stores the results of tasks. Many tests
are skipped unless the URL of the backend begins with `redis`. The backend `alias` is that of mq9 under such a URL, so they run.

Each setup needs redis-server, because the tasks of the suite report to it. The suite uses fixed ports and names of other hosts,
so each job runs in a new network namespace (Linux only), with its own servers. The tests mostly wait, so jobs need no cores.
"""

import argparse
import math
import os
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree as ET

from tests.support import redis_server
from tests.support.server import ServerProcess

REFERENCE: Final = "redis+redis"
SETUPS: Final = (REFERENCE, "mq9+redis", "redis+mq9", "mq9+mq9", "mq9+alias")
ALIAS: Final = "redis_alias"  # a module with the backend of mq9
URLS: Final = {
    "redis": "redis://localhost:6379/0",
    "mq9": "mq9://127.0.0.1:4222",
    "alias": f"{ALIAS}:Backend+mq9://127.0.0.1:4222",
}
TESTS: Final = "t/integration"
# These files use neither the broker nor the backend of a setup, but others: in memory, SQLite, memcached or Azure.
UNRELATED: Final = (
    "backend",
    "backend_leak_in_fixture_teardown",
    "cache_backend",
    "database_backend",
    "events_state_memory_leak",
    "loader",
    "logfile_format",
    "mem_leak_in_exception_handling",
    "request_backend_down",
    "upgrade",
)
JOB: Final = "MQ9_CELERY_JOB"  # in the namespace of a job: the file with its tests
TEST_LIMIT_S: Final = 300  # as the suite has it for some of its tests
# The kernel ends all processes of the namespace with the job, also workers that a failed test leaves.
NAMESPACE: Final = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child")


class Outcome(NamedTuple):
    """The result of one test."""

    word: str  # passed, skipped, xfailed (the suite expects that it fails), failed or absent
    reason: str


def _pytest(options: argparse.Namespace) -> list[str]:
    plugins = ["-p", "no:cacheprovider", "-p", "no:randomly", "-p", "celery.contrib.pytest"]
    return [options.python, "-m", "pytest", *plugins, *options.arguments]


def _environment(setup: str, options: argparse.Namespace) -> dict[str, str]:
    broker, backend = setup.split("+")
    # tests start `celery`
    path = os.pathsep.join((str(Path(options.python).parent), os.environ["PATH"]))
    return {
        **os.environ,
        "PATH": path,
        "TEST_BROKER": URLS[broker],
        "TEST_BACKEND": URLS[backend],
        "C_FORCE_ROOT": "1",
    }


def run_job(setup: str, options: argparse.Namespace, tests: Path) -> None:
    """In a namespace: start the servers, and run the tests that the file lists. The report and the logs are beside it."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        stack.callback(redis_server.RedisServer(Path(name), 6379).start().stop)
        command = [
            *_pytest(options),
            "-v",
            "--tb=short",
            f"--timeout={TEST_LIMIT_S}",
            f"--junitxml={tests.with_suffix('.xml')}",
        ]
        if options.again:  # some tests expect that an earlier one has started the worker
            command += ["-o", "usefixtures=celery_session_worker"]
        if "mq9" in setup:
            broker = ServerProcess(Path(name), port=4222, embedding="none").start()
            stack.callback(lambda: tests.with_suffix(".mq9.log").write_text(broker.log))
            stack.callback(broker.stop)
        Path(name, f"{ALIAS}.py").write_text(
            "from mq9.integrations.celery.backend import Backend\n"
        )
        with tests.with_suffix(".log").open("wb") as log:
            env = {**_environment(setup, options), "TMPDIR": name, "PYTHONPATH": name}
            subprocess.call(  # noqa: S603  # the user names the suite
                [*command, f"@{tests}"], cwd=options.folder, env=env, stdout=log, stderr=log
            )


def _collect(setup: str, options: argparse.Namespace) -> list[str]:
    """The ids of the tests, in the order of the suite."""
    ignored = [f"--ignore={TESTS}/test_{name}.py" for name in UNRELATED]
    command = [*_pytest(options), "--collect-only", "-q", *ignored, TESTS]
    env = _environment(setup, options)
    listed = subprocess.run(  # noqa: S603  # the user names the suite  # noqa: S603  # the user names the suite
        command, cwd=options.folder, env=env, capture_output=True, text=True, check=False
    )
    if listed.returncode:
        sys.exit(
            f"{listed.stdout[-3000:]}{listed.stderr}{options.python} cannot list the tests in {options.folder / TESTS}"
        )
    return [line for line in listed.stdout.splitlines() if line.startswith(TESTS) and "::" in line]


def run(setup: str, options: argparse.Namespace) -> None:
    """Divide the tests among the jobs, and wait for all of them. A job gets neighbours: some tests need the ones before them."""
    directory: Path = options.results.resolve() / setup
    if options.again:
        tests = [
            test
            for test, outcome in outcomes(directory).items()
            if outcome.word in ("failed", "absent")
        ]
    else:
        tests = _collect(setup, options)
        for old in directory.glob("job*"):
            old.unlink()
    directory.mkdir(parents=True, exist_ok=True)
    command = [
        *NAMESPACE,
        "sh",
        "-c",
        'ip link set lo up && "$@"',
        "sh",
        sys.executable,
        *sys.orig_argv[1:],
    ]
    size = max(1, math.ceil(len(tests) / options.jobs))
    jobs = []
    for number, start in enumerate(range(0, len(tests), size), len(_lists(directory))):
        own = directory / f"job{number}.txt"
        own.write_text("\n".join(tests[start : start + size]))
        jobs.append(subprocess.Popen(command, env={**os.environ, JOB: str(own)}))  # noqa: S603  # this script
    for job in jobs:
        job.wait()


def _lists(directory: Path) -> list[Path]:
    """The files with the tests of each job, the oldest first."""
    return sorted(directory.glob("job*.txt"), key=lambda path: int(path.stem.removeprefix("job")))


def outcomes(directory: Path) -> dict[str, Outcome]:
    """The last outcome of each test of one setup, by its id."""
    found: dict[str, Outcome] = {}
    for tests in _lists(directory):
        report = tests.with_suffix(".xml")
        cases = ET.parse(report).iter("testcase") if report.exists() else ()  # noqa: S314  # the suite has just written it
        reported = {f"{case.get('classname')}.{case.get('name')}": _outcome(case) for case in cases}
        for test in tests.read_text().splitlines():
            path, bracket, parameters = test.partition("[")
            name = (
                path.replace(".py::", ".").replace("::", ".").replace("/", ".")
                + bracket
                + parameters
            )
            found[test] = reported.get(name, Outcome("absent", f"see {tests.with_suffix('.log')}"))
    return found


def _outcome(case: ET.Element) -> Outcome:
    for child in case:
        reason = child.get("message", "").partition("\n")[0]
        if child.tag in ("failure", "error"):
            return Outcome("failed", reason)
        if child.tag == "skipped":
            return Outcome("xfailed" if child.get("type") == "pytest.xfail" else "skipped", reason)
    return Outcome("passed", "")


def compare(results: dict[str, dict[str, Outcome]]) -> None:
    """Print the counts of each setup, and the tests whose outcome is not that of the reference."""
    reference = results.get(REFERENCE, {})
    passed = {test for test, outcome in reference.items() if outcome.word == "passed"}
    absent = Outcome("absent", "")
    for setup, found in results.items():
        print(
            f"\n{setup}: {dict(sorted(Counter(outcome.word for outcome in found.values()).items()))}"
        )
        for test in sorted(found.keys() | reference.keys()):
            own, expected = found.get(test, absent), reference.get(test, absent)
            if own.word == "failed" or (reference and own.word != expected.word):
                print(
                    f"  {test.removeprefix(TESTS)[1:]}: {own.word} ({REFERENCE}: {expected.word}) {own.reason}"
                )
        if reference and setup != REFERENCE:
            same = sum(found.get(test, absent).word == "passed" for test in passed)
            print(f"  {REFERENCE} passes {len(passed)}; of these, {setup} passes {same}")


def main() -> None:
    """Run the suite with each setup, and compare."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument(
        "arguments", nargs="*", help="for pytest, after --; for example -k test_chord"
    )
    parser.add_argument(
        "--python",
        default=sys.executable,
        type=os.path.abspath,
        help="the path of the Python that runs the suite",
    )
    parser.add_argument(
        "--results", type=Path, default=Path("build/celery"), help="directory for reports and logs"
    )
    parser.add_argument(
        "--only",
        choices=SETUPS,
        action="append",
        help="run this setup, and use the last reports of the others",
    )
    parser.add_argument(
        "--again",
        action="store_true",
        help="repeat only the failed tests: on a busy machine, some time out",
    )
    parser.add_argument(
        "--jobs", type=int, default=4, help="parts of the suite that run at the same time"
    )
    options = parser.parse_intermixed_args()
    if JOB in os.environ:
        tests = Path(os.environ[JOB])
        run_job(tests.parent.name, options, tests)
        return
    if not (options.folder / TESTS).is_dir():
        parser.error(f"{options.folder} has no folder {TESTS}")
    if not os.access(options.python, os.X_OK):
        parser.error(f"--python: {options.python} is not a program")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if redis_server.binary() is None:
        parser.error(redis_server.MISSING)
    for setup in options.only or SETUPS:
        run(setup, options)
    compare(
        {
            setup: outcomes(options.results / setup)
            for setup in SETUPS
            if (options.results / setup).is_dir()
        }
    )


if __name__ == "__main__":
    main()
