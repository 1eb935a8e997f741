"""Steps for tests of the registry: register, search, let time pass, and read stored agents."""

from typing import Any

import msgspec

from broker_node.registry.fit.query import Fit, FitQuery
from broker_node.registry.records import decode, report_decoder, report_key
from broker_node.storage.interface import Table
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.registry.broker import RegistryBroker


def register(broker: InProcessBroker, client: InProcessClient, **body: Any) -> dict[str, Any]:
    """Send a REGISTER, and wait for the indexing thread."""
    subject = client.publish("AGENT.REGISTER", body)
    while not client.received:
        broker.loop.run()
    reply: dict[str, Any] = msgspec.json.decode(client.replies(subject)[0][1])
    return reply


def fit(broker: RegistryBroker, text: str, **fields: Any) -> Fit:
    results: list[tuple[Mq9Error | None, Fit]] = []
    broker.registry.fit(FitQuery(text, **fields), lambda *result: results.append(result))
    broker.loop.run_until(lambda: bool(results))
    if results[0][0] is not None:
        raise results[0][0]
    return results[0][1]


def fitting(broker: RegistryBroker, text: str, **fields: Any) -> set[str]:
    """The names of the agents that fit a description."""
    return {each.name for each in fit(broker, text, **fields).fitting}


def wait(broker: RegistryBroker, seconds: float) -> None:
    """Advance the clock, and let the registry finish the work that becomes due."""
    broker.clock.advance(seconds)
    broker.registry.tick()
    broker.loop.run_waiting()
    broker.loop.run_until(lambda: not broker.registry._staged)


def rows(broker: RegistryBroker) -> list[tuple[bytes, bytes]]:
    """The stored agent rows of a registry without a broker."""
    return broker.store.scan(Table.AGENT, b"", b"\xff" * 9, 10_000)


def stored(host: InProcessBroker) -> list[tuple[bytes, bytes]]:
    """The stored agent rows of a whole broker."""
    return host.broker.store.scan(Table.AGENT, b"", b"\xff" * 9, 10_000)


def without_expired_cards(found: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """These rows, except for the registration and the last report that an expired agent leaves."""
    left = set()
    for key, value in found:
        if key == report_key(key[:-2]) and decode(report_decoder, key, value).has_expired:
            left |= {key, key[:-2]}
    return [(key, value) for key, value in found if key not in left]
