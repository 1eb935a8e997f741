"""ListGroups and DescribeGroups, for the groups that this broker coordinates.

A client sees the groups that it could join: those of its `KafkaClient.circle`. The name of a group
leads to the names of its topics. So a client without a login gets a group in its list only if it
may know all these topics.
"""

import asyncio
from contextlib import suppress
from typing import Final

from broker_node.protocols.kafka.brokers import NO_BROKER, Brokers
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import Input, ProtocolError, decode
from broker_node.protocols.kafka.group_requests import GroupRequests, group_error
from broker_node.protocols.kafka.groups import EMPTY, Group, Member
from broker_node.protocols.kafka.messages import (
    DescribedGroup,
    DescribedMember,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    ErrorCode,
    ListedGroup,
    ListGroupsRequest,
    ListGroupsResponse,
    Subscription,
)
from broker_node.protocols.kafka.offsets import StoredOffsets, stored_names
from broker_node.protocols.kafka.topic_requests import TopicRequests
from mq9.errors import Mq9Error, error

# The reply in place of a list that would be incomplete.
NO_LIST: Final = ListGroupsResponse(ErrorCode.COORDINATOR_NOT_AVAILABLE, [])
_CONSUMER: Final = "consumer"  # the kind of a group that has only offsets
_DEAD: Final = "Dead"  # the state of a group that does not exist


class GroupReports:
    """Lists and describes consumer groups."""

    def __init__(self, brokers: Brokers, requests: GroupRequests, topics: TopicRequests) -> None:
        self._brokers = brokers
        self._requests = requests
        self._topics = topics

    async def list_groups(
        self, client: KafkaClient, request: ListGroupsRequest
    ) -> ListGroupsResponse:
        """The groups with members or offsets. Clients ask each broker, and join the lists."""
        states = {state.lower() for state in request.states}
        listed = []
        try:
            names = await self._names(client)
            must_hide_topics = bool(names) and not client.has_own_groups
            may_know = await self._topics.known_to(client) if must_hide_topics else None
            for name in names:
                await asyncio.sleep(0)  # yield to other clients
                group, offsets = self._requests.find(client, name)
                if states and group.state.lower() not in states:
                    continue
                if may_know is None or all(map(may_know, _topics_of(group, offsets))):
                    listed.append(ListedGroup(name, group.kind or _CONSUMER, group.state))
        except Mq9Error:
            return NO_LIST
        return ListGroupsResponse(ErrorCode.NONE, listed)

    async def _names(self, client: KafkaClient) -> list[str]:
        """Return the names of the client's groups at this broker. Raises an Mq9Error."""
        brokers = self._brokers
        names = set(self._requests.groups.names(client.user if client.has_own_groups else ""))
        for slot in range(brokers.slots):
            if brokers.leader(slot) not in (brokers.number, NO_BROKER):
                continue
            partition = brokers.partition(slot)
            if partition is None:
                raise error("UNAVAILABLE", reason="some groups have no coordinator now")
            for name in stored_names(partition, slot, client.user):
                await asyncio.sleep(0)  # yield to other clients
                # A restore can leave copies of a group's offsets in other slots.
                if name and brokers.slot_of_group(name) == slot:
                    names.add(name)
        return sorted(names)

    async def describe(
        self, client: KafkaClient, request: DescribeGroupsRequest
    ) -> DescribeGroupsResponse:
        """The state and the members of some groups."""
        groups = []
        for name in dict.fromkeys(request.groups):
            await asyncio.sleep(0)  # yield to other clients
            try:
                groups.append(_described(name, *self._requests.find(client, name)))
            except Mq9Error as failure:
                groups.append(DescribedGroup(group_error(failure), name))
        return DescribeGroupsResponse(groups)


def _described(name: str, group: Group, offsets: StoredOffsets) -> DescribedGroup:
    if group.members:
        protocol = group.protocol if group.is_stable else ""
        members = [_described_member(group, member) for member in group.members.values()]
        return DescribedGroup(ErrorCode.NONE, name, group.state, group.kind, protocol, members)
    if offsets.all():
        return DescribedGroup(ErrorCode.NONE, name, EMPTY, _CONSUMER)
    return DescribedGroup(ErrorCode.NONE, name, _DEAD)


def _described_member(group: Group, member: Member) -> DescribedMember:
    """Describe a member. As with Kafka, only a stable group shows topics and partitions."""
    owner = member.owner
    metadata = member.protocols.get(group.protocol, b"") if group.is_stable else b""
    assignment = (member.assignment or b"") if group.is_stable else b""
    host = f"/{owner.host}" if owner.host else ""  # the form of Kafka
    return DescribedMember(
        member.id, member.instance or None, owner.client_name, host, metadata, assignment
    )


def _topics_of(group: Group, offsets: StoredOffsets) -> set[str]:
    """Return the topics for which a group has offsets or subscribers."""
    topics = {topic for topic, _ in offsets.all()}
    for member in group.members.values():
        for metadata in member.protocols.values():
            with suppress(ProtocolError):  # Only consumers have a subscription.
                topics.update(decode(Subscription, 0, Input(metadata)).topics)
    return topics
