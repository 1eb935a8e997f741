"""One server, or a cluster whose clients are on a broker that does not lead the stream `S`."""

from collections.abc import Iterator

import pytest

from mq9.testing.broker import InProcessBroker
from tests.mailbox.unreliable import OneBroker
from tests.protocols.jetstream.brokers import Brokers
from tests.protocols.jetstream.clients import JsClient
from tests.support.later import BrokersWithUsers


class StreamBrokers(BrokersWithUsers):
    """One broker or a cluster, with users that reach it through JetStream clients."""

    def __init__(self, system: InProcessBroker | Brokers) -> None:
        super().__init__(*system.brokers.values() if isinstance(system, Brokers) else [system])
        self.system = system
        self.reload()

    def js(self, user: str = "") -> JsClient:
        return self.log_in(JsClient(self.host), user) if user else JsClient(self.host)

    def reload(self) -> None:
        """Restart the server, which then has no grants, or move the stream between the other brokers."""
        if isinstance(cluster := self.system, Brokers):
            slot = cluster.slot("$js.S")
            cluster.move(slot, "c" if cluster.leaders[slot][0] == "b" else "b")
        else:
            self.host.restart()


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.slow)])
def world(request: pytest.FixtureRequest) -> Iterator[StreamBrokers]:
    world = StreamBrokers(OneBroker() if request.param == "server" else Brokers())
    yield world
    if isinstance(cluster := world.system, Brokers):  # the consumers close in slices
        cluster.remove_leader(cluster.slot("$js.S"))
        cluster.run()
    world.system.close()
