"""A broker for MQTT clients, and clients that are only a socket (raw.py)."""

import itertools
from collections.abc import Iterator

import pytest

from broker_node.storage.memory_store import MemoryStore
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker
from tests.protocols.mqtt.raw import Dial, RawDevice
from tests.support.later import BrokersWithUsers, open_scene
from tests.support.server import ServerProcess

_numbers = itertools.count()


@pytest.fixture(scope="session")
def shared_mqtt(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    """One broker for tests that use different topics, client ids and mailboxes: see `own_name`."""
    server = ServerProcess(tmp_path_factory.mktemp("mqtt"), mqtt_port=0, mqtt_ws_port=0).start()
    yield server
    server.close_clients()
    assert server.stop() == 0
    server.check_log()


@pytest.fixture
def own_name() -> str:
    """A word that no other test uses: for the first level of topics, for client ids, and for mailboxes."""
    return f"test{next(_numbers)}x"


@pytest.fixture
def dial() -> Iterator[Dial]:
    """`dial(server)` opens a socket to its port for MQTT, and the end of the test closes it."""
    devices: list[RawDevice] = []

    def open_socket(server: ServerProcess) -> RawDevice:
        devices.append(RawDevice(server.mqtt_port))
        return devices[-1]

    yield open_socket
    for device in devices:
        device.close()


@pytest.fixture(params=["server", "cluster"])
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    """Brokers in this process, without access control until `grant`. In the cluster, the host leads no slot."""
    with (
        open_scene("a")
        if request.param == "cluster"
        else open_scene("server", store=MemoryStore()) as opened
    ):
        if isinstance(opened.host, ClusterBroker):
            for slot in range(SLOTS):
                opened.host.cluster.move(slot, "b")
        yield opened
