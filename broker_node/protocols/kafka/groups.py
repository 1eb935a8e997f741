"""Consumer groups of Kafka clients: who is a member, and which partitions each member reads.

    empty --JoinGroup--> joining --all members have joined--> assigning --SyncGroup of the leader--> stable
                            ^                                     |                                    |
                            +---------- a member joins or leaves, or its session expires --------------+

The members find out that others join from the reply to their next heartbeat, and join again. One member, the leader of
the group, distributes the partitions; the broker only passes the result on. All of this is in memory: after a restart of
the broker, or a change of the slot's leader, the members join again. `offsets.py` stores what must last.

The first member of a group waits a moment, as with Kafka. Members that start together then need one generation, and the leader
knows its topics before it distributes them. Otherwise kafka-python distributes nothing, joins again, and may never continue.
If none of its topics exists, there is nothing to distribute, and it does not wait.

A client with a `group.instance.id` can start again within its session: it gets its partitions back, and the others do not notice.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker_node.core import Partition
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    JoinedMember,
    JoinGroupRequest,
    JoinGroupResponse,
    SyncGroupRequest,
    SyncGroupResponse,
)
from mq9.limits import (
    KAFKA_FIRST_JOIN_S,
    KAFKA_MEMBER_BYTES_MAX,
    KAFKA_MEMBERS_MAX,
    KAFKA_MEMBERS_PER_CONNECTION_MAX,
    KAFKA_SESSION_S_MAX,
    KAFKA_SESSION_S_MIN,
)
from mq9.shares import has_room

GroupName = tuple[str, str]  # its user, and the name

_NO_GENERATION: Final = -1  # in the OffsetCommit of a client that is no member


class MemberOwner(NamedTuple):
    """The connection and the account to which a group member belongs."""

    connection: int
    account: str = ""


@dataclass(slots=True, eq=False)
class Member:
    """One client in a group. While it waits for a reply, its session does not expire."""

    id: str
    owner: MemberOwner
    session_s: float
    rebalance_s: float
    protocols: dict[str, bytes]
    deadline_s: float
    instance: str = ""  # the name that the client keeps; empty if it has none
    assignment: bytes = b""
    joining: asyncio.Future[JoinGroupResponse] | None = None
    syncing: asyncio.Future[SyncGroupResponse] | None = None


@dataclass(slots=True, eq=False)
class Group:
    """The members of one group. `partition` is that of the slot of its name."""

    partition: Partition
    now_s: Callable[[], float]
    members: dict[str, Member] = field(default_factory=dict)  # the leader is the first one
    kind: str = ""  # what the members are, for example consumers
    protocol: str = ""
    generation: int = 0
    is_joining: bool = False
    is_new: bool = False  # then all members wait until the deadline
    is_assigned: bool = False
    deadline_s: float = 0.0  # for members that must join, or for the assignment of the leader

    # --- Requests -------------------------------------------------------------------------------------------------

    def join(
        self, request: JoinGroupRequest, owner: MemberOwner
    ) -> asyncio.Future[JoinGroupResponse]:
        """The reply comes when all members have joined, or when the others have had enough time."""
        protocols = {protocol.name: protocol.metadata for protocol in request.protocols}
        member, former, leader = (
            self.members.get(request.member),
            self.find_instance(request.instance),
            "",
        )
        if not self.members:
            self.is_joining = self.is_new = True
            self.deadline_s = self.now_s() + KAFKA_FIRST_JOIN_S
        if member is None:
            member = Member(
                id="mq9-" + secrets.token_hex(16),
                owner=owner,
                session_s=0,
                rebalance_s=0,
                protocols={},
                deadline_s=0,
                instance=request.instance or "",
            )
            if former is not None:
                leader = self._replace(former, member)
            self.members[member.id] = member
        member.session_s = request.session_ms / 1000
        member.rebalance_s = min(
            max(request.rebalance_ms / 1000, member.session_s), KAFKA_SESSION_S_MAX
        )
        member.protocols = protocols
        if (
            leader
            and former is not None
            and former.protocols == protocols
            and self.is_assigned
            and not self.is_joining
        ):
            return self._continue(member, leader)
        self.kind = request.kind
        self._stop_waiting(member, ErrorCode.REBALANCE_IN_PROGRESS)
        member.joining = asyncio.get_running_loop().create_future()
        reply = member.joining
        self._begin_join()
        return reply

    def end_first_wait(self) -> None:
        """Reply to the first member now, unless others have come."""
        if self.is_new and len(self.members) == 1:
            self._finish_join()

    def reject_join(self, request: JoinGroupRequest) -> ErrorCode:
        """The reason why a client cannot join; NONE if it can."""
        former = self.find_instance(request.instance)
        if request.member and request.member not in self.members:
            return ErrorCode.UNKNOWN_MEMBER_ID if former is None else ErrorCode.FENCED_INSTANCE_ID
        if not KAFKA_SESSION_S_MIN <= request.session_ms / 1000 <= KAFKA_SESSION_S_MAX:
            return ErrorCode.INVALID_SESSION_TIMEOUT
        others = [
            member.protocols.keys()
            for member in self.members.values()
            if member.id != request.member and member is not former
        ]
        common = {protocol.name for protocol in request.protocols}.intersection(*others)
        if not common or (others and request.kind != self.kind):
            return ErrorCode.INCONSISTENT_GROUP_PROTOCOL
        size = sum(len(protocol.name) + len(protocol.metadata) for protocol in request.protocols)
        if size + len(request.instance or "") > KAFKA_MEMBER_BYTES_MAX:
            return ErrorCode.GROUP_MAX_SIZE_REACHED
        return ErrorCode.NONE

    def sync(self, request: SyncGroupRequest) -> asyncio.Future[SyncGroupResponse]:
        """The reply contains the partitions of the member. It comes when the leader of the group has sent them."""
        reply: asyncio.Future[SyncGroupResponse] = asyncio.get_running_loop().create_future()
        failure = self.check(request.member, request.generation, request.instance)
        if failure:
            reply.set_result(SyncGroupResponse(failure))
            return reply
        member = self.members[request.member]
        if not self.is_assigned and member is next(iter(self.members.values())):
            for assignment in request.assignments:
                if assignment.member in self.members:
                    self.members[assignment.member].assignment = assignment.content
            self.is_assigned = True
            for other in self.members.values():
                if other.syncing is not None:
                    self._reply_sync(other, SyncGroupResponse(ErrorCode.NONE, other.assignment))
        if self.is_assigned:
            reply.set_result(SyncGroupResponse(ErrorCode.NONE, member.assignment))
        else:
            self._stop_waiting(member, ErrorCode.REBALANCE_IN_PROGRESS)
            member.syncing = reply
        return reply

    def check(self, member_id: str, generation: int, instance: str | None = None) -> ErrorCode:
        """Whether a member may continue. Extends its session."""
        member = self.members.get(member_id)
        if member is None:  # if another client has taken over its instance, it must not join again
            return (
                ErrorCode.UNKNOWN_MEMBER_ID
                if self.find_instance(instance) is None
                else ErrorCode.FENCED_INSTANCE_ID
            )
        member.deadline_s = self.now_s() + member.session_s
        if generation != self.generation:
            return ErrorCode.ILLEGAL_GENERATION
        return ErrorCode.REBALANCE_IN_PROGRESS if self.is_joining else ErrorCode.NONE

    def check_commit(
        self, member_id: str, generation: int, instance: str | None = None
    ) -> ErrorCode:
        """Whether a client may commit offsets. A member may do it also before it joins again."""
        if generation == _NO_GENERATION and not member_id:
            return ErrorCode.UNKNOWN_MEMBER_ID if self.members else ErrorCode.NONE
        failure = self.check(member_id, generation, instance)
        return ErrorCode.NONE if failure is ErrorCode.REBALANCE_IN_PROGRESS else failure

    def leave(self, member_id: str) -> ErrorCode:
        """Remove a member. The others join again."""
        member = self.members.pop(member_id, None)
        if member is None:
            return ErrorCode.UNKNOWN_MEMBER_ID
        self._stop_waiting(member, ErrorCode.UNKNOWN_MEMBER_ID)
        self._begin_join()
        return ErrorCode.NONE

    # --- Clients that keep their name -----------------------------------------------------------------------------

    def find_instance(self, instance: str | None) -> Member | None:
        """The member with this `group.instance.id`."""
        return (
            next((member for member in self.members.values() if member.instance == instance), None)
            if instance
            else None
        )

    def _replace(self, former: Member, member: Member) -> str:
        """Replace a member whose client has started again. Return the id of the former leader."""
        leader = next(iter(self.members))
        member.assignment = former.assignment
        self.members = {
            each.id: each
            for each in (member if each is former else each for each in self.members.values())
        }
        self._stop_waiting(former, ErrorCode.FENCED_INSTANCE_ID)
        return leader

    def _continue(self, member: Member, leader: str) -> asyncio.Future[JoinGroupResponse]:
        """Let a client that has started again continue with its partitions.

        If it leads the group, it must not distribute them again, because the others would not learn of it. So the reply names the
        former leader, as that of Kafka does.
        """
        member.deadline_s = self.now_s() + member.session_s
        reply: asyncio.Future[JoinGroupResponse] = asyncio.get_running_loop().create_future()
        reply.set_result(
            JoinGroupResponse(ErrorCode.NONE, self.generation, self.protocol, leader, member.id)
        )
        return reply

    # --- Time -----------------------------------------------------------------------------------------------------

    def expire(self) -> None:
        """Remove the members that are silent, and those that have not joined or sent an assignment in time."""
        now_s = self.now_s()
        for member in list(self.members.values()):
            if member.joining is None and member.syncing is None and member.deadline_s <= now_s:
                self.leave(member.id)
        if self.is_joining and self.deadline_s <= now_s:
            for member in [each for each in self.members.values() if each.joining is None]:
                del self.members[member.id]
            self._finish_join()
        elif (
            self.members
            and not self.is_joining
            and not self.is_assigned
            and self.deadline_s <= now_s
        ):
            self.leave(next(iter(self.members)))

    def close(self) -> None:
        """Remove all members, because the broker no longer coordinates the group."""
        for member in self.members.values():
            self._stop_waiting(member, ErrorCode.NOT_COORDINATOR)
        self.members.clear()

    # --- Internal -------------------------------------------------------------------------------------------------

    def _begin_join(self) -> None:
        """Begin a rebalance, in which all members must join again."""
        if not self.is_joining:
            self.is_joining = True
            self.deadline_s = self.now_s() + max(
                (member.rebalance_s for member in self.members.values()), default=0
            )
            for member in self.members.values():
                if member.syncing is not None:
                    self._reply_sync(member, SyncGroupResponse(ErrorCode.REBALANCE_IN_PROGRESS))
        if not self.is_new and all(member.joining is not None for member in self.members.values()):
            self._finish_join()

    def _finish_join(self) -> None:
        """Begin a new generation, now that all members have joined."""
        self.is_joining = self.is_new = self.is_assigned = False
        if not self.members:
            return
        self.generation += 1
        leader = next(iter(self.members.values()))
        common = set(leader.protocols).intersection(
            *(member.protocols for member in self.members.values())
        )
        self.protocol = next(name for name in leader.protocols if name in common)
        now_s = self.now_s()
        self.deadline_s = now_s + leader.rebalance_s
        everybody = [
            JoinedMember(member.id, member.instance or None, member.protocols[self.protocol])
            for member in self.members.values()
        ]
        for member in self.members.values():
            member.assignment = b""
            member.deadline_s = now_s + member.session_s
            reply, member.joining = member.joining, None
            if reply is not None and not reply.done():  # else its connection has closed
                others = everybody if member is leader else []
                joined = JoinGroupResponse(
                    ErrorCode.NONE, self.generation, self.protocol, leader.id, member.id, others
                )
                reply.set_result(joined)

    def _reply_sync(self, member: Member, reply: SyncGroupResponse) -> None:
        waiting, member.syncing = member.syncing, None
        member.deadline_s = self.now_s() + member.session_s
        if waiting is not None and not waiting.done():
            waiting.set_result(reply)

    def _stop_waiting(self, member: Member, reason: ErrorCode) -> None:
        """End the requests of a member that wait for a reply."""
        joining, member.joining = member.joining, None
        if joining is not None and not joining.done():
            joining.set_result(JoinGroupResponse(reason, member=member.id))
        self._reply_sync(member, SyncGroupResponse(reason))


class Groups:
    """The groups that this broker coordinates."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._groups: dict[GroupName, Group] = {}

    def find(self, name: GroupName, partition: Partition) -> Group:
        """The group with this name. It exists in memory only while it has members."""
        group = self._groups.get(name)
        if group is not None and group.partition is partition:
            return group
        return Group(partition, self._now_s)

    def join(
        self, name: GroupName, group: Group, request: JoinGroupRequest, owner: MemberOwner
    ) -> asyncio.Future[JoinGroupResponse]:
        """Join a group that `find` has returned, unless a limit forbids it."""
        failure = group.reject_join(request)
        if not failure and not request.member and group.find_instance(request.instance) is None:
            owners = [
                member.owner for each in self._groups.values() for member in each.members.values()
            ]
            of_connection = sum(each.connection == owner.connection for each in owners)
            is_full = not has_room(
                owner.account, KAFKA_MEMBERS_MAX, len(owners), (each.account for each in owners)
            )
            if is_full or of_connection >= KAFKA_MEMBERS_PER_CONNECTION_MAX:
                failure = ErrorCode.GROUP_MAX_SIZE_REACHED
        if failure:
            rejected: asyncio.Future[JoinGroupResponse] = asyncio.get_running_loop().create_future()
            rejected.set_result(JoinGroupResponse(failure, member=request.member))
            return rejected
        self._groups[name] = group
        return group.join(request, owner)

    def expire(self, is_served: Callable[[Partition], bool]) -> None:
        """Remove silent members, groups without members, and groups that another broker coordinates now."""
        for name, group in list(self._groups.items()):
            if is_served(group.partition):
                group.expire()
            else:
                group.close()
            if not group.members:
                del self._groups[name]
