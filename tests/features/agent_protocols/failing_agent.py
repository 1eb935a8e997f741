"""For tests/options: an agent of any protocol that disconnects during its first attempt."""

from broker_node.features.agent_protocols.attempt import Attempt
from broker_node.features.agent_protocols.proxy import CoroutineQueue
from broker_node.features.agent_protocols.worker import Worker
from mq9.testing.broker import InProcessBroker


class _Silent(Worker):
    async def perform(self, attempt: Attempt) -> None:
        await CoroutineQueue[None](self.broker).get()

    def is_listening(self) -> bool:
        return True


def take_and_crash(host: InProcessBroker, name: str) -> int:
    """Returns how many messages the agent has got."""
    client = host.client()
    worker = _Silent(host.broker, client)
    worker.announce(name, {})
    while not host.broker.registry.table:
        host.loop.run()
    count = len(worker.attempts)
    client.close()
    return count
