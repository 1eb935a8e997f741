"""Searches find the stored agents although the engine starts slowly, or fails to start at first."""

import errno
import threading
from concurrent.futures import Future, wait
from importlib import import_module

import pytest

from broker_node.registry import background
from broker_node.registry.jobs import LoadJob, SearchJob, SearchQuery
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock
from tests.registry.broker import RegistryBroker, memory_opener


@pytest.mark.slow
def test_search_outlasts_slow_imports():
    import_module("broker_node.registry.indexer")  # Only the test decides how long the start takes.
    has_imported, reply = threading.Event(), Future()

    def make_no_embedder(_settings, _clock):
        has_imported.wait()

    threads = background.RegistryThreads(
        None, Settings(), ManualClock(), lambda call: call(), None, make_no_embedder
    )
    try:
        threads.submit(LoadJob({}))
        query = SearchQuery(text="weather", mode="keyword", depth=10)
        threads.searches.submit(SearchJob(query, reply.set_result))
        assert not wait([reply], timeout=background.LOADING_WAIT_S + 0.2).done
        has_imported.set()
        assert reply.result(timeout=60).docs == []
    finally:
        has_imported.set()
        threads.close()


class BrokerWithFileLimit(RegistryBroker):
    is_at_limit = False

    def _make_embedder(self, settings, clock):
        if self.is_at_limit:
            raise OSError(errno.EMFILE, "Too many open files")
        return super()._make_embedder(settings, clock)


@pytest.mark.slow
@pytest.mark.parametrize("first_request", ["discover", "register"])
def test_load_survives_a_failed_start(first_request, model):
    broker = BrokerWithFileLimit(memory_opener(), model)
    try:
        broker.register("stays", description="weather")
        broker.register("leaves", description="weather")
        broker.is_at_limit = True
        broker.restart()
        broker.call("unregister", {"name": "leaves", "release": True})
        broker.register("joins", description="maps")
        broker.register("joins", description="weather")

        broker.is_at_limit = False
        expected = {"stays", "joins"}
        if first_request == "register":
            broker.register("new", description="weather")
            expected.add("new")

        assert set(broker.names(text="weather")) == expected
        broker.run_until_indexed()
        assert set(broker.names(semantic="weather")) == expected
        assert broker.registry.background.is_ready
        assert len(broker.registry.background.engine.cards.places) == len(expected)
    finally:
        broker.stop()


@pytest.mark.slow
def test_start_is_retried_without_requests(caplog):
    failures = [OSError(), OSError(), OSError(), ImportError()]

    def make_no_embedder(_settings, _clock):
        if failures:
            raise failures.pop(0)

    threads = background.RegistryThreads(
        None, Settings(), ManualClock(), lambda call: call(), None, make_no_embedder
    )
    try:
        threads.submit(LoadJob({}))
        assert threads.loads.wait(60)
    finally:
        threads.close()
    retries = [record for record in caplog.records if "search engine" in record.getMessage()]
    assert [record.exc_info[0] for record in retries] == [OSError, ImportError]
