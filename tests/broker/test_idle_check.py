"""The check that runs after every test (tests/support/idle.py) finds leaks of each kind, in this process and in others."""

import inspect
import re
from importlib import import_module
from itertools import chain
from pathlib import Path

from broker_node.base.holdings import REGISTERED, Scope
from broker_node.mailbox.shared.waits import WaitLimiter
from broker_node.protocols.jetstream.streams.host import StreamHost
from mq9.testing.broker import InProcessBroker
from mq9.testing.server import MemoryServer
from tests.broker.leaks import found
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.holdings import held_by
from tests.support.idle import IDLE
from tests.support.server import ROOT, ServerProcess


def test_a_forwarded_request_without_a_reply_is_found() -> None:
    cluster = InProcessCluster()
    cluster["b"].links.on_batch = lambda *_: None
    cluster["a"].client().publish(f"MAILBOX.INFO.{cluster.address_at('b')}")
    with found("it is idle: {'Forwarder.unanswered': 1}"):
        cluster.close()


def test_a_place_of_a_client_that_has_gone_is_found() -> None:
    broker = InProcessBroker()
    broker.broker.partition.mailboxes.waits.begin(7, "anna")
    with found("have gone: {'WaitLimiter._shares': 1, 'WaitLimiter._of_connection': 1}"):
        IDLE.check_test([])
    broker.broker.partition.mailboxes.waits.end(7, "anna")
    broker.close()


def test_a_place_that_no_partition_returns_is_found() -> None:
    broker = InProcessBroker()
    broker.broker.partition.parts[StreamHost].consumer_places.add("anna")
    broker.close()
    with found("'StreamHost.consumer_places': 1"):
        IDLE.check_closed()


def test_a_leak_of_a_server_in_a_thread_is_found() -> None:
    with MemoryServer() as server:
        server.on_loop(lambda: server.server.broker.scans._places.add("anna"))
        with found("'ScanQueue._places': 1"):
            IDLE.check_test([])


def test_a_process_closes_its_clients_for_the_check(server: ServerProcess) -> None:
    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
    client.pub(b"$mq9.AI.MSG.FETCH.box", b'{"config": {"max_wait_ms": 60000}}')
    client.flush()
    server.check_idle()
    client.expect_closed()


def test_parts_register_attributes_that_exist() -> None:
    """Otherwise, a new name would end the check of its counter."""
    for path in (ROOT / "broker_node").rglob("*.py"):
        if "@holds(" in path.read_text():
            import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
    for kind, scopes in REGISTERED.items():
        source = "".join(
            Path(inspect.getfile(each)).read_text() for each in kind.__mro__ if each in REGISTERED
        )
        assert hasattr(kind, "__weakref__"), kind
        for name in chain(*scopes.values()):
            assert re.search(rf"(self\.|^    ){name}\b", source, re.MULTILINE), (
                f"{kind.__name__}.{name}"
            )


def test_a_place_outside_the_broker_does_not_count(broker: InProcessBroker) -> None:
    waits = WaitLimiter()
    waits.begin(7, "anna")
    assert held_by([waits], Scope.CLIENTS) == {
        "WaitLimiter._shares": 1,
        "WaitLimiter._of_connection": 1,
    }
    assert held_by([broker.broker], Scope.CLIENTS) == {}
