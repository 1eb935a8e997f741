"""Which mailbox a topic names in a tenant. docs/design/access.md#tenants has the reasons.

In the tenant `shop`, the topic `shop.orders` is the mailbox with this short name if there is one.
Otherwise it is the full name of the mailbox `orders`. Both are in the tenant, and the grants decide
afterwards.
"""

import asyncio
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from broker_node.core import wait
from broker_node.protocols.kafka.codec import ProtocolError
from mq9.access.tenants import Names
from mq9.common.config.limits import ADDRESS_BYTES_MAX_EXTENDED, KAFKA_TOPICS_LISTED_MAX
from mq9.errors import Mq9Error
from mq9.protocol.address import public_address

if TYPE_CHECKING:
    from broker_node.core import Broker

# Without access control, a long random word in its address is the protection of a mailbox.
may_be_secret: Final = re.compile(r"[^._-]{16}").search


class TopicNames:
    """The meanings of the topic names of one connection.

    Each request resolves its topics again, so that all connections of a client agree.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._is_full: dict[str, bool] = {}  # by topic, without its owner token

    def is_full(self, topic: str) -> bool:
        """Whether the latest `resolve` of this topic has found a full name."""
        return self._is_full.get(public_address(topic), False)

    async def resolve(self, names: Names, topics: Iterable[str]) -> None:
        """Find out which of these topics are full names.

        Raises ProtocolError if the meaning of a topic is unknown now. The client then connects
        again, and retries.
        """
        if not names.prefix:
            return
        if len(self._is_full) > KAFKA_TOPICS_LISTED_MAX:
            self._is_full.clear()
        ambiguous = {each for each in map(public_address, topics) if _may_be_full(names, each)}
        try:
            for topic in ambiguous:
                await asyncio.sleep(0)  # yield to other clients
                self._is_full[topic] = not await self._exists(names.full(topic))
        except Mq9Error as failure:
            has_earlier_meanings = ambiguous <= self._is_full.keys()
            if not has_earlier_meanings:
                raise ProtocolError(f"cannot find the mailbox of a topic: {failure.text}") from None

    async def _exists(self, address: str) -> bool:
        """Whether a mailbox or a registered agent has this address.

        The mailbox of an agent counts already, because its first use creates it.
        """
        uses = await wait(self._broker.cluster.look_up, address)
        return any(claimed == address for _, claimed in uses.claims(address))


def _may_be_full(names: Names, topic: str) -> bool:
    return topic.startswith(names.prefix) and len(topic.encode()) <= ADDRESS_BYTES_MAX_EXTENDED
