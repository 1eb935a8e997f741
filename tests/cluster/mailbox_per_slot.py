"""One mailbox in each slot of a real cluster: sends texts to all, and checks them."""

import mq9
from broker_node.storage.layout import slot_of
from tests.cluster.processes import Cluster

SLOTS = 6
# one in each slot
BOXES = list(
    {slot_of(f"box{number}".encode(), SLOTS): f"box{number}" for number in range(100)}.values()
)


async def send(cluster: Cluster, text: str, *, create: bool = False) -> None:
    """Send a text to each mailbox."""
    async with mq9.connect([broker.url for broker in cluster.running], timeout_s=60) as client:
        for box in BOXES:
            if create:
                await client.mailbox_create(box)
            await client.send(box, text)


async def check_texts(cluster: Cluster, *texts: str) -> None:
    """Assert that each mailbox has exactly these texts, in this order."""
    async with mq9.connect([broker.url for broker in cluster.running], timeout_s=60) as client:
        for box in BOXES:
            assert tuple(message.text for message in await client.query(box)) == texts
