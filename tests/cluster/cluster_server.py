"""A cluster of three brokers with the interface of one server. Each client connects to a random broker.

With `pytest --cluster`, the fixtures of tests/conftest.py return this instead of a single server. So the
tests for one broker prove the same for a cluster. `SINGLE_ONLY` lists the tests that cannot pass on a
cluster, each with the reason.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from broker_node.cli.clusters.cluster_session import change_cluster
from mq9.common.files.text_files import read_text
from tests.cluster.processes import Cluster
from tests.support.process import START_TIMEOUT_S, Process, StartError
from tests.support.raw import TIMEOUT_S, Frame, RawClient
from tests.support.server import Ready, ServerProcess

SERVER_FIXTURES: Final = frozenset(
    ("server", "shared_server", "session_server", "start_server", "make_server")
)
# Every broker has its own value of these settings, or none.
OWN_SETTINGS: Final = frozenset(("port", "monitor_port", "data_dir", "storage", "access_file"))

SINGLE_ONLY: Final[dict[str, str]] = {  # pattern of test names -> reason
    "*test_transcript?mq9/info?": "INFO of a broker in a cluster names the others",
    "*test_transcript?mq9/limits-mailboxes?": "each broker counts the mailboxes it serves",
    "tests/chaos/*": "about one process and its disk; faults of a cluster are in tests/cluster/test_chaos*.py",
    "tests/v1/test_killed_server.py::*killed*": "all brokers are killed at once, before the last ACKs are replicated",
    "tests/v1/test_killed_server.py::test_many_ends": "some of them are kills",
    "tests/interop/test_published_sdk_push.py::*after_a_restart?killed?": "as tests/v1/test_killed_server.py",
    "sdk/conformance/*": "about the clients; tests/client shows that a cluster answers them like one broker",
    "tests/deploy/test_balancer.py::*": "these tests start their own brokers behind a balancer",
    "tests/v1/test_slow_members.py::*stalled_plain_subscriber*": "two processes buffer messages for a subscriber",
    "tests/examples/*capability_discovery*": "brokers of these tests compare agents by keyword alone",
    "tests/examples/*agent_that_left*": "brokers of these tests compare agents by keyword alone",
    "tests/broker/test_clock_processes.py::*": "about the machine of one process; see tests/cluster/test_clock.py",
    "tests/broker/test_drain.py::*": "a signal to one process; restarts in turn are in tests/cluster/test_chaos.py",
    "tests/broker/test_reload.py::*": "a signal to one process",
    "tests/access/test_control.py::*": "the meta service stores the access document; see tests/cluster/test_access.py",
    "tests/access/test_audit.py::*": "the same; see tests/cluster/test_audit.py",
    "tests/docs/test_quickstart.py::*about_access*": "the same",
    "tests/cli/test_access.py::test_change*": "the same",
    "tests/cli/test_access.py::test_new_credentials_*": "the same",
    "tests/interop/test_clients.py::*new_token*": "the same",
    "tests/broker/test_memory.py::*": "about the memory of one process",
    "tests/access/test_quotas.py::*of_a_user*": "each broker counts the mailboxes and connections it serves",
    "tests/cli/test_top.py::*largest_mailboxes": "the monitor of each broker shows the mailboxes it serves",
    "tests/protocols/kafka/*": "about one broker; see tests/protocols/kafka/test_cluster.py",
    "tests/broker/test_process.py::*": "about one process: its port, its directory, its log",
    "tests/cli/test_backup.py::*": "about one data directory; see tests/cli/test_cluster.py",
    "tests/mailbox/archive/test_archive_processes.py::*killed_server*": "the same; see tests/cluster/test_archive.py",
    "tests/access/test_owner_tokens.py::*in_stored_messages*": "the test writes the data directory of a single server",
    "tests/broker/test_console.py::test_operator_*": "the key of the console is in the data directory of a single server",
    "tests/broker/test_console.py::test_overview_*": "the same",
    "tests/protocols/mqtt/test_console.py::*": "the same",
    "tests/cli/test_tasks.py::test_operator_*": "the same",
    "tests/protocols/mqtt/test_page.py::*emergency_stop*": "the same",
    "tests/protocols/mqtt/test_connection.py::test_stop_of_the_broker*": "a signal to one process",
    "tests/access/test_mailbox_search.py::test_only_operators_*": "the position of a page has another form",
    "tests/registry/test_hub.py::*": "brokers of these tests download no model",
    "tests/deploy/test_monitoring.py::*": "about the metrics port of one process",
    "tests/protocols/jetstream/test_views.py::test_keda_*": "each broker has the metrics of the streams that it serves",
    "tests/protocols/jetstream/test_consumer_processes.py::*a_stop_ends_pulls": "a forwarded pull ends with another status",
    "tests/integrations/test_mcp_processes.py::*may_start_later": "the error names the address of one server",
}


def skip_reason(node_id: str) -> str:
    """The reason why a test cannot run on a cluster; empty if it can."""
    return next(
        (reason for pattern, reason in SINGLE_ONLY.items() if fnmatch(node_id, pattern)), ""
    )


def _run(steps: Coroutine[None, None, None]) -> None:
    with ThreadPoolExecutor(1) as pool:  # the test may already run in an event loop
        pool.submit(asyncio.run, steps).result()


class PatientClient(RawClient):
    """A client that subscribes and then gets a PONG waits until all brokers know its subscriptions."""

    def __init__(
        self, host: str, port: int, *, read_info: bool, wait_until_known: Callable[[], None]
    ) -> None:
        self._wait_until_known = wait_until_known
        self._has_subscribed = False
        super().__init__(host, port, read_info=read_info)

    def send(self, data: bytes) -> None:
        self._has_subscribed = self._has_subscribed or b"SUB " in data
        super().send(data)

    def frame(self) -> Frame:
        frame = super().frame()
        if frame.verb == b"PONG" and self._has_subscribed:
            self._has_subscribed = False
            self._wait_until_known()
        return frame


class ClusterServer(ServerProcess):
    """The cluster, as a server."""

    def __init__(self, directory: Path, **values: Any) -> None:
        super().__init__(directory, **values)
        own = {name: value for name, value in values.items() if name not in OWN_SETTINGS}
        if "ws_port" in own:
            own["ws_port"] = 0
        self.cluster = Cluster(directory, metas=1, **own)
        self._rng = random.Random(str(directory))
        self._has_started = False
        self._probes = 0

    def start(self, timeout_s: float = START_TIMEOUT_S) -> ServerProcess:
        """Start the brokers, and the first time the meta service; wait until all slots are served in sync."""
        if "access_file" in self.values:
            self._start_meta_service()
            path = Path(str(self.values["access_file"]))
            _run(self._store_access(read_text(path) if path.exists() else "# no lines\n"))
        self.cluster.start(*(self.cluster.names if self._has_started else ()))
        self._has_started = True
        _run(self.cluster.settled())
        return self

    def _start_meta_service(self) -> None:
        if not self._has_started:
            self.cluster.start(*self.cluster.metas.names)
            self._has_started = True

    async def _store_access(self, document: str) -> None:
        """A cluster has no access file: the meta service gets its lines before the first broker starts."""
        async with self.cluster.client(START_TIMEOUT_S) as client:
            if not (await client.view()).config.access:
                await change_cluster(
                    client,
                    configure={"access": {"document": document, "previous": sha256(b"").digest()}},
                )

    def start_error(self) -> StartError:
        """Start the meta service, and return the error with which a broker fails to start."""
        self._start_meta_service()
        return next(iter(self.cluster.brokers.values())).start_error()

    @property
    def any(self) -> ServerProcess:
        """A random broker. With access control always the same one, because `_wait_for_interest` has no credentials."""
        brokers = self.cluster.running or list(self.cluster.brokers.values())
        return brokers[0] if "access_file" in self.values else self._rng.choice(brokers)

    @property
    def ready(self) -> Ready:
        return self.any.ready

    @property
    def process(self) -> Process:
        raise AssertionError("there are three processes: add this test to SINGLE_ONLY")

    @property
    def host(self) -> str:
        return self.any.host

    @property
    def port(self) -> int:
        return self.any.port

    @property
    def url(self) -> str:
        return self.any.url

    @property
    def monitor_urls(self) -> list[str]:
        return [broker.monitor_url for broker in self.cluster.running]

    @property
    def monitor_url(self) -> str:
        return self.any.monitor_url

    @property
    def websocket_url(self) -> str | None:
        return self.any.websocket_url

    @property
    def running(self) -> bool:
        return bool(self.cluster.running)

    @property
    def log(self) -> str:
        return self.cluster.log()

    def stop(self) -> int:
        """Stop all brokers at the same time. Returns the worst exit code."""
        codes = self.cluster.stop_brokers()
        return max(codes.values(), key=abs, default=0)

    def kill(self) -> int:
        """Kill all brokers at the same time. The meta service continues to run."""
        self.cluster.kill(*(str(broker.values["node_id"]) for broker in self.cluster.running))
        return -9

    def restart(self, **values: Any) -> ServerProcess:
        if self.running:
            code = self.stop()
            assert code == 0, f"exit code {code}; log:\n{self.log}"
        for broker in self.cluster.brokers.values():
            broker.values.update(
                {name: value for name, value in values.items() if name not in OWN_SETTINGS}
            )
        return self.start()

    def dial(self, *, read_info: bool = True) -> RawClient:
        broker = self.any
        if "access_file" in self.values:
            return broker.dial(read_info=read_info)

        def wait_until_known() -> None:
            with contextlib.suppress(ConnectionError):  # brokers can stop in the meantime
                self._wait_for_interest(broker)

        return PatientClient(
            broker.host, broker.port, read_info=read_info, wait_until_known=wait_until_known
        )

    def _wait_for_interest(self, broker: ServerProcess) -> None:
        """Wait until the other brokers know the subscriptions of this broker's clients.

        NATS only promises that this happens soon, but tests for one server expect it at once. Subscriptions
        arrive in order. So when the other brokers know a later subscription, they know all earlier ones.
        """
        self._probes += 1
        subject = b"_probe.%d" % self._probes
        with broker.dial() as listener:
            listener.connect()
            listener.sub(subject)
            for other in self.cluster.running:
                if other is broker:
                    continue
                with other.dial() as speaker:
                    speaker.connect()
                    deadline_s = time.monotonic() + TIMEOUT_S
                    while not any(
                        frame.payload == other.url.encode() for frame in listener.flush()
                    ):
                        assert time.monotonic() < deadline_s, (
                            f"{other.url} does not learn of {subject!r}"
                        )
                        speaker.pub(subject, other.url.encode())
                        speaker.flush()

    def check_idle(self) -> None:
        self.cluster.check_idle()

    def check_log(self) -> None:
        self.cluster.finish()
