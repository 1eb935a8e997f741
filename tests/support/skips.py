"""The one list of tests that CI may skip. This plugin prints all other skips; with `--strict-skips`, they fail the run."""

import re
from typing import Final

import pytest

# The beginning of the test id, and a regular expression for the beginning of the reason.
ALLOWED: Final = (
    # The test missed a real deadline before it could check anything. A failure would be flaky.
    ("", "the machine was too slow: "),
    # No package provides these: they depend on the kernel, and on the privileges of the container in which CI runs.
    ("tests/", "a small disk cannot be mounted here"),
    ("tests/broker/test_many_clients.py", "the system has no long queue of connections"),
    ("tests/broker/test_dual_stack.py", "this machine has no address ::1"),
    ("tests/checks/test_times.py", "this kernel does not list child processes"),
    ("tests/deploy/test_docker_run.py", "needs root, and the namespaces of Linux"),
    ("tests/deploy/test_healthcheck.py", "this machine has no address ::1"),
    ("tests/deploy/test_process_one.py", "needs unshare"),
    # One test needs this optional package, and another one needs its absence.
    ("tests/registry/test_embedding.py", "could not import 'wordllama'|wordllama is installed"),
    # The case does not apply to this client or framework.
    ("sdk/conformance/", r"\[NOTRUN\] [A-Z]\d+: "),  # EXCEPTIONS in sdk/conformance/sdks.py
    ("sdk/conformance/test_error_texts.py", "the client names a step by the cause"),
    ("sdk/conformance/test_protocol.py", "this client requests JSON replies"),
    ("sdk/conformance/test_replay.py", "a step of this client takes the record at its position"),
    ("sdk/conformance/test_scripted_questions.py", "its driver writes no log"),
    ("sdk/conformance/test_sealed.py", "this client uses a library"),
    ("sdk/conformance/test_values.py", "the driver of this client has no value for bytes"),
    ("tests/integrations/frameworks/test_adapters.py", "the SDK itself refuses an id"),
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--strict-skips",
        action="store_true",
        help="fail after a skip that tests/support/skips.py does not list",
    )


def _unlisted(config: pytest.Config) -> list[str]:
    """The terminal has the reports of the collection and of all processes. An expected failure counts as a skip."""
    stats = config.pluginmanager.getplugin("terminalreporter").stats
    skips = [
        (report.nodeid, report.longrepr[2].removeprefix("Skipped: "))
        for report in stats.get("skipped", ())
    ]
    skips += [(report.nodeid, report.wasxfail) for report in stats.get("xfailed", ())]
    return sorted(f"{test}: {reason}" for test, reason in skips if not _is_allowed(test, reason))


def _is_allowed(test: str, reason: str) -> bool:
    return any(test.startswith(prefix) and re.match(pattern, reason) for prefix, pattern in ALLOWED)


def pytest_sessionfinish(session: pytest.Session) -> None:
    if session.config.getoption("strict_skips") and _unlisted(session.config):
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if unlisted := _unlisted(config):
        terminalreporter.section(
            "skips that fail CI; see scripts/system-packages and tests/support/skips.py"
        )
        for line in unlisted:
            terminalreporter.write_line(f"UNLISTED SKIP {line}")
