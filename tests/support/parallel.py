"""Runs the tests in several processes, which are copies of the process that has collected them: `pytest --processes auto`.

The first process runs no test. It gives each test process its next test, and reports the results. For each lane, one process runs
all tests with the mark `real_cluster`, because the leases of a cluster can expire while many others compete for the CPU.
"""

import atexit
import os
import sys
import tempfile
import traceback
from collections import deque
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, Final, NoReturn
from warnings import WarningMessage

import pytest

from tests.support import ports
from tests.support.lanes import lane_of

EXTRA_PROCESSES: Final = 2  # more processes than processors, because many tests wait for servers


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--processes",
        type=_number_of_processes,
        default=1,
        help="processes that run tests: a number, or auto",
    )


def _number_of_processes(text: str) -> int:
    if text != "auto":
        return int(text)
    processors = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return processors + EXTRA_PROCESSES


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """None lets pytest run the tests itself, or report the errors of the collection."""
    count = min(session.config.getoption("processes"), len(session.items))
    if count < 2 or session.testsfailed or session.config.getoption("collectonly"):
        return None
    # The results of the processes alternate, so that the names of their files would fill thousands of lines.
    session.config.pluginmanager.getplugin("terminalreporter").showfspath = False
    Run(session, count).run()
    if session.shouldfail:
        raise session.Failed(session.shouldfail)
    return True


@dataclass
class Share:
    """The tests of one process, by their index in the session."""

    number: int
    clusters: deque[int] = field(default_factory=deque)  # no other process takes these
    others: deque[int] = field(default_factory=deque)
    sent: deque[int] = field(default_factory=deque)  # the running test, and the next one
    pid: int = 0


class Run:
    """The side of the first process."""

    def __init__(self, session: pytest.Session, count: int) -> None:
        self._session = session
        self._shares = [Share(number) for number in range(count)]
        self._running: dict[Connection, Share] = {}
        for index, item in enumerate(session.items):
            if item.get_closest_marker("real_cluster"):
                self._shares[0 if lane_of(item) == "clusters" else 1].clusters.append(index)
            else:
                self._shares[0].others.append(index)

    def run(self) -> None:
        # all processes use this directory, and this one deletes it
        self._session.config._tmp_path_factory.getbasetemp()
        try:
            for share in self._shares:
                self._start(share)
            while self._running:
                for connection in wait(list(self._running)):
                    self._receive(connection)
        finally:
            for connection in self._running:
                connection.close()  # the process ends after its test
            for share in self._running.values():
                os.waitpid(share.pid, 0)

    def _start(self, share: Share) -> None:
        ours, theirs = Pipe()
        share.pid = os.fork()
        if not share.pid:
            for connection in (ours, *self._running):
                connection.close()
            ports.use_share(share.number, len(self._shares))
            TestProcess(self._session, theirs).run()
        theirs.close()
        self._running[ours] = share
        # pytest must know the next test to decide which fixtures end.
        self._send_test(ours)
        self._send_test(ours)

    def _send_test(self, connection: Connection) -> None:
        share = self._running[connection]
        index = None if self._session.shouldfail else self._take(share)
        if index is not None:
            share.sent.append(index)
        try:
            connection.send(index)
        except ConnectionError:
            return  # the process has ended, which `_receive` notices

    def _take(self, share: Share) -> int | None:
        """A process without tests takes the second half of the longest queue. So tests with the same fixtures stay together."""
        if share.clusters:
            return share.clusters.popleft()
        if not share.others:
            longest = max((each.others for each in self._shares), key=len)
            for _ in range((len(longest) + 1) // 2):
                share.others.appendleft(longest.pop())
        return share.others.popleft() if share.others else None

    def _receive(self, connection: Connection) -> None:
        config = self._session.config
        try:
            reports, warnings = connection.recv()
        except EOFError, ConnectionError:
            self._on_end(connection)
            return
        item = self._session.items[self._running[connection].sent.popleft()]
        self._report(
            item,
            [
                config.hook.pytest_report_from_serializable(config=config, data=each)
                for each in reports
            ],
        )
        for text, filename, line in warnings:
            message = WarningMessage(text, UserWarning, filename, line)
            arguments = {
                "warning_message": message,
                "when": "runtest",
                "nodeid": item.nodeid,
                "location": None,
            }
            config.hook.pytest_warning_recorded.call_historic(kwargs=arguments)
        self._send_test(connection)

    def _on_end(self, connection: Connection) -> None:
        """If the process has ended during a test, this test fails, and a new process runs the other ones."""
        share = self._running.pop(connection)
        connection.close()
        code = os.waitstatus_to_exitcode(os.waitpid(share.pid, 0)[1])
        if not share.sent:
            return
        item = self._session.items[share.sent.popleft()]
        reason = f"the process of this test has ended with the code {code}"
        self._report(
            item,
            [
                pytest.TestReport(
                    item.nodeid, item.location, {}, outcome="failed", longrepr=reason, when="call"
                )
            ],
        )
        share.clusters.extendleft(reversed(share.sent))
        share.sent.clear()
        self._start(share)

    def _report(self, item: pytest.Item, reports: list[pytest.TestReport]) -> None:
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


class TestProcess:
    """The side of a process that runs tests. It is a plugin, which records their reports."""

    __test__ = False

    def __init__(self, session: pytest.Session, connection: Connection) -> None:
        self._session = session
        self._connection = connection
        self._reports: list[dict[str, Any]] = []
        self._warnings: list[tuple[str, str, int]] = []

    def run(self) -> NoReturn:
        """The process never returns to pytest, which would print a summary, and delete the directories of the others."""
        code = 1
        try:
            self._take_over_output()
            self._run_tests()
            code = 0
        except KeyboardInterrupt, EOFError, ConnectionError:
            # the run is interrupted; the fixtures stop their servers
            self._session._setupstate.teardown_exact(None)
        except BaseException:  # noqa: BLE001  # the first process reports the test as failed
            traceback.print_exc()
        finally:
            atexit._run_exitfuncs()
            os._exit(code)

    def _take_over_output(self) -> None:
        """Only the first process prints results, and each process captures the output of its tests in its own files."""
        config = self._session.config
        # pytest-timeout prints the stacks of threads with this writer, before it fails the test.
        writer = config.get_terminal_writer()
        config.get_terminal_writer = lambda: writer
        config.pluginmanager.unregister(name="terminalreporter")
        config.pluginmanager.register(self)
        self._warnings.clear()  # pytest has repeated those of the collection for the new plugin
        if config.getoption("capture") == "fd":
            captures = config.pluginmanager.getplugin("capturemanager")._global_capturing
            for capture in (captures.out, captures.err):
                with tempfile.TemporaryFile() as own:
                    os.dup2(own.fileno(), capture.tmpfile.fileno(), inheritable=False)

    def _run_tests(self) -> None:
        item = self._receive_test()
        while item is not None:
            next_item = self._receive_test()
            item.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
            self._connection.send((self._reports, self._warnings))
            self._reports, self._warnings = [], []
            item = next_item

    def _receive_test(self) -> pytest.Item | None:
        index = self._connection.recv()
        return None if index is None else self._session.items[index]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        config = self._session.config
        self._reports.append(
            config.hook.pytest_report_to_serializable(config=config, report=report)
        )

    def pytest_warning_recorded(self, warning_message: WarningMessage) -> None:
        text = f"{warning_message.category.__name__}: {warning_message.message}"
        self._warnings.append((text, warning_message.filename, warning_message.lineno))
