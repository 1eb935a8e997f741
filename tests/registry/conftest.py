"""Fixtures: registries on LMDB and in memory, with a model for tests."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.registry.embedding import EmbeddingProvider
from tests.registry.broker import RegistryBroker, WordModel, lmdb_opener, memory_opener
from tests.registry.brokers_with_registry import site  # noqa: F401  # a fixture

MakeBroker = Callable[..., RegistryBroker]


@pytest.fixture
def make_broker(tmp_path: Path) -> Iterator[MakeBroker]:
    """make_broker(provider, store="memory", **settings) returns a started registry.

    The fixture stops it after the test.

    """
    made: list[RegistryBroker] = []

    def make(
        provider: EmbeddingProvider | None, store: str = "memory", **settings: Any
    ) -> RegistryBroker:
        opener = (
            memory_opener() if store == "memory" else lmdb_opener(tmp_path / f"broker{len(made)}")
        )
        made.append(RegistryBroker(opener, provider, **settings))
        return made[-1]

    yield make
    for broker in made:
        broker.stop()


@pytest.fixture
def model() -> WordModel:
    return WordModel()


@pytest.fixture(params=["memory", "lmdb"])
def broker(
    request: pytest.FixtureRequest, make_broker: MakeBroker, model: WordModel
) -> RegistryBroker:
    """A registry; the test runs once with each kind of store."""
    return make_broker(model, store=request.param)
