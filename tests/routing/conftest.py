"""The fleets of these tests."""

from collections.abc import Iterator

import pytest

from tests.routing.fleet import MESSAGES_MAX, Fleet
from tests.support.later import open_scene


@pytest.fixture(params=["server", "a"])
def fleet(request: pytest.FixtureRequest) -> Iterator[Fleet]:
    with open_scene(request.param, max_mailbox_messages=MESSAGES_MAX) as scene:
        yield Fleet(scene)
        scene.host.advance(3)
        assert not any(host.broker.cluster.routed.by_mailbox for host in scene.brokers)
