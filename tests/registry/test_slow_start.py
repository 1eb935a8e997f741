"""A search right after a restart waits for the libraries of the engine."""

import threading
from concurrent.futures import Future, wait
from importlib import import_module

import pytest

from broker_node.registry import background
from broker_node.registry.jobs import LoadJob, SearchJob, SearchQuery
from mq9.settings import Settings
from mq9.testing.clock import ManualClock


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
