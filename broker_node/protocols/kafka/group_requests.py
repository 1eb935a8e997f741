"""The requests for consumer groups and their offsets. Each handler returns the reply.

The leader of the slot of a group's name *coordinates* the group: it has the members in memory
(groups.py), and stores the offsets (offsets.py). Any broker answers FindCoordinator. For the other
requests, a wrong broker replies NOT_COORDINATOR, and the client asks again who coordinates.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from broker_node.core import Partition
from broker_node.protocols.kafka.batches import NO_TRANSACTIONS
from broker_node.protocols.kafka.brokers import NO_BROKER, Brokers
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import Input, ProtocolError, decode
from broker_node.protocols.kafka.groups import Group, GroupName, Groups, MemberOwner, circle_in
from broker_node.protocols.kafka.messages import (
    CommittedTopic,
    ErrorCode,
    ErrorResponse,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
    GroupOffset,
    GroupOffsets,
    HeartbeatRequest,
    JoinGroupRequest,
    JoinGroupResponse,
    LeaveGroupRequest,
    LeaveGroupResponse,
    LeavingMember,
    LeftMember,
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetFetchRequest,
    OffsetFetchResponse,
    OffsetFetchTopic,
    PartitionError,
    Subscription,
    SyncGroupRequest,
    SyncGroupResponse,
    TopicErrors,
)
from broker_node.protocols.kafka.offsets import Offset, Place, StoredOffsets, delete_unused
from broker_node.protocols.kafka.stored_members import delete_abandoned, store_members, take_members
from broker_node.protocols.kafka.topic_requests import error_code
from broker_node.protocols.kafka.topics import AUDIT
from mq9.common.config.limits import (
    ADDRESS_BYTES_MAX_EXTENDED,
    GROUP_NAME_BYTES_MAX,
    KAFKA_MEMBERS_MAX,
    KAFKA_OFFSET_METADATA_BYTES_MAX,
    KAFKA_OFFSETS_GRACE_S,
    KAFKA_OFFSETS_PER_GROUP_MAX,
)
from mq9.errors import Mq9Error, StorageError, UnavailableError, error
from mq9.protocol.address import public_address

if TYPE_CHECKING:
    from broker_node.core import Broker

_NO_OFFSET: Final = Offset(-1)
_SEARCHED_TOPICS_MAX: Final = 8  # of the first member of a group
_GROUP: Final = 0  # the kind of coordinator in FindCoordinator; transactions have another one


class GroupRequests:
    """Processes the group requests of all clients."""

    def __init__(self, broker: Broker, brokers: Brokers) -> None:
        self._brokers = brokers
        self.groups = Groups(broker.clock.monotonic_s)
        self._next_slot = 0  # whose unused offsets are deleted next
        self._now_s = broker.clock.monotonic_s
        self._grace_end_s = self._now_s() + KAFKA_OFFSETS_GRACE_S

    def tick(self) -> None:
        """End the sessions of silent members, and delete the unused offsets of one slot.

        The server calls this a few times a second.
        """
        self.groups.expire(self._is_served)
        if self._now_s() < self._grace_end_s:
            return
        slot = self._next_slot
        self._next_slot = (slot + 1) % self._brokers.slots
        partition = self._brokers.partition(slot)
        if partition is not None:
            try:
                delete_unused(partition, slot)
                delete_abandoned(partition, slot)
            except StorageError as failure:
                partition.on_corruption(failure)

    def prepare_hand_over(self, partition: Partition) -> None:
        """Stage the members of a partition's groups for its next leader."""
        for (circle, name), group in self.groups.of_partition(partition).items():
            store_members(self._brokers.slot_of_group(name), (circle, name), group)

    def _is_served(self, partition: Partition) -> bool:
        """Whether this broker still serves a partition, and has not opened it anew."""
        slot = partition.shard.start if partition.shard else 0
        return self._brokers.partition(slot) is partition

    def find_coordinator(self, request: FindCoordinatorRequest) -> FindCoordinatorResponse:
        """Name the broker that coordinates a group.

        A shortage of brokers is reported here, because no other reply to a consumer has a text for
        the cause of an error.
        """
        if request.kind != _GROUP:
            return _no_coordinator(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
        slot = self._brokers.slot_of_group(request.key)
        if shortage := self._brokers.shortage(slot):
            return _no_coordinator(ErrorCode.COORDINATOR_NOT_AVAILABLE, shortage)
        number = self._brokers.leader(slot)
        for broker in self._brokers.addresses():
            if broker.node == number:
                return FindCoordinatorResponse(
                    ErrorCode.NONE, None, number, broker.host, broker.port
                )
        return _no_coordinator(ErrorCode.COORDINATOR_NOT_AVAILABLE, None)

    # --- Members ----------------------------------------------------------------------------------

    async def join(self, client: KafkaClient, request: JoinGroupRequest) -> JoinGroupResponse:
        """Wait until all members have joined."""
        client.on_join(request.group, request.protocols)
        try:
            group, _ = self.find(client, request.group)
        except Mq9Error as failure:
            return JoinGroupResponse(group_error(failure), member=request.member)
        is_first = not group.members
        circle = client.circle(request.group)
        tokens = "" if circle == client.user else circle
        owner = MemberOwner(
            client.connection, client.port.account.name, tokens, client.name, client.address
        )
        reply = self.groups.join((circle, request.group), group, request, owner)
        if is_first and not reply.done():
            has_nothing_to_assign = await _has_only_missing_topics(client, request)
            if has_nothing_to_assign and not reply.done():  # The search has taken time.
                group.end_first_wait()
        return await reply

    async def sync(self, client: KafkaClient, request: SyncGroupRequest) -> SyncGroupResponse:
        """Wait until the leader of the group has distributed the partitions."""
        try:
            group, _ = self.find(client, request.group, request.member)
        except Mq9Error as failure:
            return SyncGroupResponse(group_error(failure))
        return await group.sync(request)

    def heartbeat(self, client: KafkaClient, request: HeartbeatRequest) -> ErrorResponse:
        """Extend the session of a member."""
        try:
            group, offsets = self.find(client, request.group, request.member)
            offsets.keep()
        except Mq9Error as failure:
            return ErrorResponse(group_error(failure))
        return ErrorResponse(group.check(request.member, request.generation, request.instance))

    def leave(self, client: KafkaClient, request: LeaveGroupRequest) -> LeaveGroupResponse:
        """Remove one member or, in later versions, a list of them."""
        if len(request.members or ()) > KAFKA_MEMBERS_MAX:  # No other client runs meanwhile.
            return LeaveGroupResponse(ErrorCode.INVALID_REQUEST)
        try:
            if request.members is None:
                member = LeavingMember(request.member)
                return LeaveGroupResponse(self._remove(client, request.group, member))
            left = [
                LeftMember(*member, self._remove(client, request.group, member))
                for member in request.members
            ]
        except Mq9Error as failure:
            return LeaveGroupResponse(group_error(failure))
        return LeaveGroupResponse(ErrorCode.NONE, left)

    def _remove(self, client: KafkaClient, name: str, leaving: LeavingMember) -> ErrorCode:
        group, _ = self.find(client, name, leaving.member)
        instance = group.find_instance(leaving.instance)
        if instance is None:
            return group.leave(leaving.member)
        if leaving.member not in ("", instance.id):
            return ErrorCode.FENCED_INSTANCE_ID
        return group.leave(instance.id)

    # --- Offsets ----------------------------------------------------------------------------------

    async def commit_offsets(
        self, client: KafkaClient, request: OffsetCommitRequest
    ) -> OffsetCommitResponse:
        """Store the offsets of the topics that the client may read."""
        errors: dict[Place, ErrorCode] = {}
        offsets: dict[Place, Offset] = {}
        try:
            group, stored = self.find(client, request.group, request.member)
            _check_count(request.topics)
            for topic in request.topics:
                for number, offset, _, metadata in topic.partitions:
                    row = Offset(offset, metadata or "", group=request.group)
                    refusal = _reject_offset(client, topic.name, number, row.metadata)
                    errors[topic.name, number] = refusal
                    if not refusal:
                        offsets[_stored_name(client, topic.name), number] = row
            failure = group.check_commit(request.member, request.generation, request.instance)
            if offsets and not failure:
                await stored.commit(offsets)
        except Mq9Error as raised:
            failure = group_error(raised)
        return OffsetCommitResponse(
            [_topic_errors(topic, failure, errors) for topic in request.topics]
        )

    def fetch_offsets(
        self, client: KafkaClient, request: OffsetFetchRequest
    ) -> OffsetFetchResponse:
        """The stored offsets of a group, for the topics that the client may read."""
        topics = request.topics or []
        offsets: dict[Place, Offset] = {}
        failure = ErrorCode.NONE
        try:
            _, stored = self.find(client, request.group)
            stored.keep()
            if request.topics is None:
                topics = _topics_with_offsets(client, stored)
            _check_count(topics)
            places = [(topic.name, number) for topic in topics for number in topic.partitions]
            permitted = [place for place in places if not _reject_offset(client, *place)]
            offsets = stored.find(
                (_stored_name(client, name), number) for name, number in permitted
            )
        except Mq9Error as raised:
            failure = group_error(raised)
        found = []
        for topic in topics:
            name = _stored_name(client, topic.name)
            partitions = []
            for number in topic.partitions:
                row = offsets.get((name, number), _NO_OFFSET)
                partitions.append(
                    GroupOffset(number, row.offset, metadata=row.metadata, error=failure)
                )
            found.append(GroupOffsets(topic.name, partitions))
        return OffsetFetchResponse(found, failure)

    def find(self, client: KafkaClient, name: str, member: str = "") -> tuple[Group, StoredOffsets]:
        """Return a group that this broker coordinates, and its offsets. Raises an Mq9Error.

        Groups with the same name are separate: their members for each `KafkaClient.circle`, and
        their offsets for each user.
        """
        if not 0 < len(name.encode()) <= GROUP_NAME_BYTES_MAX:
            raise error(
                "INVALID_REQUEST",
                reason=f"the name of a group has 1 to {GROUP_NAME_BYTES_MAX} bytes",
            )
        slot = self._brokers.slot_of_group(name)
        partition: Partition | None = self._brokers.partition(slot)
        if partition is None:
            raise error("UNAVAILABLE", reason="another broker coordinates the group")
        offsets = StoredOffsets(partition, slot, name, client.user, client.port.account.name)
        circle = client.circle(name)
        if not circle and circle_in(member):
            # A member that was handed over has not shown its owner tokens on this connection. Its
            # id suffices only while the group has no assignment for it, which would reveal them.
            group = self._load((circle_in(member), name), partition, slot)
            if member in group.members and group.members[member].assignment is None:
                return group, offsets
        return self._load((circle, name), partition, slot), offsets

    def _load(self, name: GroupName, partition: Partition, slot: int) -> Group:
        """Return a group, with the members that an earlier coordinator has left for this one."""
        group = self.groups.find(name, partition)
        if not self.groups.has(name, group):
            take_members(slot, name, group)
            if group.members:
                self.groups.add(name, group)
        return group


def _no_coordinator(code: ErrorCode, text: str | None) -> FindCoordinatorResponse:
    return FindCoordinatorResponse(code, text, NO_BROKER, host="", port=-1)


def _topics_with_offsets(client: KafkaClient, stored: StoredOffsets) -> list[OffsetFetchTopic]:
    """Return all partitions for which a group has offsets, as its client would ask for them."""
    numbers_by_topic: defaultdict[str, list[int]] = defaultdict(list)
    for name, number in stored.all():
        numbers_by_topic[client.names.short(name)].append(number)
    return [OffsetFetchTopic(name, numbers) for name, numbers in numbers_by_topic.items()]


async def _has_only_missing_topics(client: KafkaClient, request: JoinGroupRequest) -> bool:
    """Whether a consumer has few topics, and certainly none of them exists for this client."""
    try:
        topics = decode(Subscription, 0, Input(request.protocols[0].metadata)).topics
        if not 0 < len(topics) <= _SEARCHED_TOPICS_MAX or AUDIT in topics:
            return False
        await client.topic_names.resolve(client.names, topics)
    except ProtocolError:
        return False
    for topic in topics:
        try:
            await client.find(topic)
        except Mq9Error as failure:
            if error_code(failure) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                continue
        return False
    return True


def _stored_name(client: KafkaClient, topic: str) -> str:
    """The name under which the offsets for a topic are stored."""
    return topic if topic == AUDIT else public_address(client.address_of(topic).decode())


def group_error(failure: Mq9Error) -> ErrorCode:
    """The Kafka error for a group."""
    if isinstance(failure, UnavailableError):
        return ErrorCode.NOT_COORDINATOR
    if failure.code == "INVALID_REQUEST":
        return ErrorCode.INVALID_GROUP_ID
    return ErrorCode.COORDINATOR_NOT_AVAILABLE


def _check_count(topics: Sequence[CommittedTopic | OffsetFetchTopic]) -> None:
    """Raise LIMIT_EXCEEDED for more offsets than a group can have."""
    if sum(len(topic.partitions) for topic in topics) > KAFKA_OFFSETS_PER_GROUP_MAX:
        raise error(
            "LIMIT_EXCEEDED", reason=f"{KAFKA_OFFSETS_PER_GROUP_MAX} offsets in one request"
        )


def _topic_errors(
    topic: CommittedTopic, failure: ErrorCode, errors: Mapping[Place, ErrorCode]
) -> TopicErrors:
    """The result of a commit: the failure of the whole request, or the errors of its partitions."""
    numbers = [each.partition for each in topic.partitions]
    return TopicErrors(
        topic.name,
        [PartitionError(number, failure or errors[topic.name, number]) for number in numbers],
    )


def _reject_offset(client: KafkaClient, topic: str, number: int, metadata: str = "") -> ErrorCode:
    """Return why a client may not have an offset for a partition; NONE if it may."""
    can_exist = number >= 0 and len(topic.encode()) <= ADDRESS_BYTES_MAX_EXTENDED
    if not can_exist or not _may_read(client, topic):
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    if len(metadata.encode()) > KAFKA_OFFSET_METADATA_BYTES_MAX:
        return ErrorCode.OFFSET_METADATA_TOO_LARGE
    return ErrorCode.NONE


def _may_read(client: KafkaClient, topic: str) -> bool:
    if topic == AUDIT:
        return client.may_read_audit()
    try:
        client.query(topic)
    except Mq9Error:
        return False
    return True
