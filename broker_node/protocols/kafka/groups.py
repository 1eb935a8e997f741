"""Consumer groups of Kafka clients: who is a member, and which partitions each member reads.

    empty --JoinGroup--> joining --all have joined--> assigning --the leader's SyncGroup--> stable
                            ^                             |                                   |
                            +------- a member joins or leaves, or its session expires --------+

The members find out that others join from the reply to their next heartbeat, and join again. One
member, the leader of the group, distributes the partitions; the broker only passes the result on.
All of this is in memory, so the members join again after a crash. In a planned change of the slot's
leader, stored_members.py passes them on. offsets.py stores what must last.

The first member of a group waits a moment, as with Kafka. Members that start together then need one
generation, and the leader knows its topics before it distributes them. Otherwise kafka-python
distributes nothing, joins again, and may never continue. If none of its topics exists, there is
nothing to distribute, and it does not wait.

A client with a `group.instance.id` can start again within its session: it gets its partitions back,
and the others do not notice.
"""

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
from mq9.common.base.shares import has_capacity
from mq9.common.config.limits import (
    KAFKA_FIRST_JOIN_S,
    KAFKA_MEMBER_BYTES_MAX,
    KAFKA_MEMBERS_MAX,
    KAFKA_MEMBERS_PER_CONNECTION_MAX,
    KAFKA_SESSION_S_MAX,
    KAFKA_SESSION_S_MIN,
)

GroupName = tuple[str, str]  # the `KafkaClient.circle` of its members, and the name

EMPTY: Final = "Empty"  # the state of a group without members
_NO_GENERATION: Final = -1  # in the OffsetCommit of a client that is no member


def _resolved[T](reply: T) -> asyncio.Future[T]:
    """Return a future for a reply that need not wait."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    future.set_result(reply)
    return future


class MemberOwner(NamedTuple):
    """The connection and the account to which a group member belongs."""

    connection: int
    account: str = ""
    # The digest of its owner tokens, if they decide its circle. Only a JoinGroup has the tokens, so
    # the id of the member carries the digest to its later connections.
    tokens: str = ""
    # Only DescribeGroups shows these two. After a hand-over, they are empty until the next join.
    client_name: str = ""
    host: str = ""


def _new_member_id(owner: MemberOwner) -> str:
    member_id = "mq9-" + secrets.token_hex(16)
    return f"{member_id}.{owner.tokens}" if owner.tokens else member_id


def circle_in(member_id: str) -> str:
    """Return the `MemberOwner.tokens` with which a member has joined."""
    return member_id.partition(".")[2]


@dataclass(slots=True, eq=False)
class Member:
    """One client in a group. While it waits for a reply, its session does not expire."""

    id: str
    owner: MemberOwner
    session_s: float = 0.0  # how long it may be silent
    rebalance_s: float = 0.0  # how long it may need to join again
    protocols: dict[str, bytes] = field(default_factory=dict)  # their metadata, by name
    deadline_s: float = 0.0  # of its session
    instance: str = ""  # the name that the client keeps; empty if it has none
    assignment: bytes | None = b""  # None: only an earlier coordinator had it
    knows_id: bool = False  # a JoinGroup has succeeded
    joining: asyncio.Future[JoinGroupResponse] | None = None
    syncing: asyncio.Future[SyncGroupResponse] | None = None


@dataclass(slots=True, eq=False)
class Group:
    """The members of one group. `partition` is that of the slot of its name.

    Invariants:

    - All members have a protocol in common, because `reject_join` precedes `join`.
    - A JoinGroup waits only in the state joining, and a SyncGroup only in the state assigning.
    - A new generation begins when the state joining ends, and has no assignments at first.
    """

    partition: Partition
    now_s: Callable[[], float]
    members: dict[str, Member] = field(default_factory=dict)  # the leader is the first one
    kind: str = ""  # what the members are, for example consumers
    protocol: str = ""
    generation: int = 0
    is_joining: bool = False
    is_new: bool = False  # in the first rebalance, in which all members wait until the deadline
    is_assigned: bool = False  # the leader has distributed the partitions of this generation
    deadline_s: float = 0.0  # for members that must join, or for the assignment of the leader

    @property
    def leader(self) -> Member:
        """The member that distributes the partitions. The group must have members."""
        return next(iter(self.members.values()))

    @property
    def is_stable(self) -> bool:
        return self.is_assigned and not self.is_joining

    @property
    def state(self) -> str:
        """Kafka's name for the state."""
        if not self.members:
            return EMPTY
        if self.is_joining:
            return "PreparingRebalance"
        return "Stable" if self.is_assigned else "CompletingRebalance"

    # --- Requests ---------------------------------------------------------------------------------

    def join(
        self, request: JoinGroupRequest, owner: MemberOwner
    ) -> asyncio.Future[JoinGroupResponse]:
        """Add or update a member. The reply comes when all have joined, or have had enough time."""
        if not self.members:
            self.is_joining = self.is_new = True
            self.deadline_s = self.now_s() + KAFKA_FIRST_JOIN_S
        member = self.members.get(request.member)
        former = None  # the member that the same client was before it started again
        if member is None:
            former = self.find_instance(request.instance)
            member = Member(_new_member_id(owner), owner, instance=request.instance or "")
        member.owner = member.owner._replace(client_name=owner.client_name, host=owner.host)
        member.session_s = request.session_ms / 1000
        rebalance_s = max(request.rebalance_ms / 1000, member.session_s)
        member.rebalance_s = min(rebalance_s, KAFKA_SESSION_S_MAX)
        member.protocols = {protocol.name: protocol.metadata for protocol in request.protocols}
        if former is None:
            self.members[member.id] = member
        else:
            former_leader = self.leader.id
            self._replace(former, member)
            if self.is_stable and former.protocols == member.protocols:
                return self._continue(member, former_leader)
        self.kind = request.kind
        self._stop_waiting(member, ErrorCode.REBALANCE_IN_PROGRESS)
        member.joining = asyncio.get_running_loop().create_future()
        reply = member.joining
        self._begin_join()
        return reply

    def resume(self, *, is_stable: bool) -> None:
        """Continue with the members of an earlier coordinator. Its rebalance begins again."""
        self.is_assigned = is_stable
        if not is_stable:
            self._begin_join()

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
        """Reply with the partitions of a member, when the leader of the group has sent them."""
        failure = self.check(request.member, request.generation, request.instance)
        if failure:
            return _resolved(SyncGroupResponse(failure))
        member = self.members[request.member]
        if not self.is_assigned and member is self.leader:
            self._assign(request)
        if member.assignment is None:
            self._begin_join()
            return _resolved(SyncGroupResponse(ErrorCode.REBALANCE_IN_PROGRESS))
        if self.is_assigned:
            return _resolved(SyncGroupResponse(ErrorCode.NONE, member.assignment))
        self._stop_waiting(member, ErrorCode.REBALANCE_IN_PROGRESS)
        member.syncing = asyncio.get_running_loop().create_future()
        return member.syncing

    def _assign(self, request: SyncGroupRequest) -> None:
        """Record the leader's assignments, and pass them to the members that wait."""
        for assignment in request.assignments:
            if assignment.member in self.members:
                self.members[assignment.member].assignment = assignment.content
        self.is_assigned = True
        for member in self.members.values():
            if member.syncing is not None:
                content = member.assignment or b""
                self._reply_sync(member, SyncGroupResponse(ErrorCode.NONE, content))

    def check(self, member_id: str, generation: int, instance: str | None = None) -> ErrorCode:
        """Extend the session of a member, and return why it may not continue; NONE if it may."""
        member = self.members.get(member_id)
        if member is None:
            # If another client has taken over its instance, it must not join again.
            is_replaced = self.find_instance(instance) is not None
            return ErrorCode.FENCED_INSTANCE_ID if is_replaced else ErrorCode.UNKNOWN_MEMBER_ID
        member.deadline_s = self.now_s() + member.session_s
        if generation != self.generation:
            return ErrorCode.ILLEGAL_GENERATION
        return ErrorCode.REBALANCE_IN_PROGRESS if self.is_joining else ErrorCode.NONE

    def check_commit(
        self, member_id: str, generation: int, instance: str | None = None
    ) -> ErrorCode:
        """Return why a client may not commit offsets; NONE if it may.

        A member may commit during a rebalance too. Any other client may only if the group is empty.
        """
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

    # --- Clients that keep their name -------------------------------------------------------------

    def find_instance(self, instance: str | None) -> Member | None:
        """Return the member with this `group.instance.id`, if there is one."""
        if not instance:
            return None
        return next((each for each in self.members.values() if each.instance == instance), None)

    def _replace(self, former: Member, member: Member) -> None:
        """Replace a member whose client has started again. A leader keeps the first place."""
        member.assignment = former.assignment
        in_order = [member if each is former else each for each in self.members.values()]
        self.members = {each.id: each for each in in_order}
        self._stop_waiting(former, ErrorCode.FENCED_INSTANCE_ID)

    def _continue(self, member: Member, leader: str) -> asyncio.Future[JoinGroupResponse]:
        """Let a client that has started again continue with its partitions.

        If it leads the group, it must not distribute them again, because the others would not learn
        of it. So the reply names the former leader, as that of Kafka does.
        """
        member.deadline_s = self.now_s() + member.session_s
        member.knows_id = True
        return _resolved(
            JoinGroupResponse(ErrorCode.NONE, self.generation, self.protocol, leader, member.id)
        )

    # --- Time -------------------------------------------------------------------------------------

    def expire(self) -> None:
        """Remove the members that are silent, or have not joined or sent assignments in time."""
        now_s = self.now_s()
        for member in list(self.members.values()):
            is_waiting = member.joining is not None or member.syncing is not None
            if not is_waiting and member.deadline_s <= now_s:
                self.leave(member.id)
        if self.is_stable or now_s < self.deadline_s:
            return
        if self.is_joining:
            for member in [each for each in self.members.values() if each.joining is None]:
                del self.members[member.id]
            self._finish_join()
        elif self.members:  # The leader has sent no assignments.
            self.leave(self.leader.id)

    def close(self) -> None:
        """Remove all members, because the broker no longer coordinates the group."""
        for member in self.members.values():
            self._stop_waiting(member, ErrorCode.NOT_COORDINATOR)
        self.members.clear()

    # --- Internal ---------------------------------------------------------------------------------

    def _begin_join(self) -> None:
        """Begin a rebalance unless one is running, and finish it if all members have joined."""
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
        leader = self.leader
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
            member.knows_id = True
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
        """Return the group with this name, or a new empty one, which `join` or `add` keeps."""
        group = self._groups.get(name)
        if group is not None and group.partition is partition:
            return group
        return Group(partition, self._now_s)

    def join(
        self, name: GroupName, group: Group, request: JoinGroupRequest, owner: MemberOwner
    ) -> asyncio.Future[JoinGroupResponse]:
        """Join a group that `find` has returned, unless a limit forbids it."""
        failure = group.reject_join(request)
        is_additional = not request.member and group.find_instance(request.instance) is None
        if not failure and is_additional and not self._has_capacity(owner):
            failure = ErrorCode.GROUP_MAX_SIZE_REACHED
        if failure:
            return _resolved(JoinGroupResponse(failure, member=request.member))
        self.add(name, group)
        return group.join(request, owner)

    def has(self, name: GroupName, group: Group) -> bool:
        """Whether a result of `find` is kept already."""
        return self._groups.get(name) is group

    def of_partition(self, partition: Partition) -> dict[GroupName, Group]:
        return {name: each for name, each in self._groups.items() if each.partition is partition}

    def names(self, circle: str) -> list[str]:
        """Return the names of the groups of a `KafkaClient.circle`."""
        return [name for its_circle, name in self._groups if its_circle == circle]

    def add(self, name: GroupName, group: Group) -> None:
        """Keep a result of `find` for as long as it has members."""
        replaced = self._groups.get(name)
        if replaced is not None and replaced is not group:
            replaced.close()  # It belongs to an earlier partition, and `expire` will not see it.
        self._groups[name] = group

    def _has_capacity(self, owner: MemberOwner) -> bool:
        """Whether a connection and its account may have one more member, counting all groups."""
        owners = [each.owner for group in self._groups.values() for each in group.members.values()]
        of_connection = sum(each.connection == owner.connection for each in owners)
        if of_connection >= KAFKA_MEMBERS_PER_CONNECTION_MAX:
            return False
        accounts = (each.account for each in owners)
        return has_capacity(owner.account, KAFKA_MEMBERS_MAX, len(owners), accounts)

    def expire(self, is_served: Callable[[Partition], bool]) -> None:
        """Remove silent members, empty groups, and groups that another broker coordinates."""
        for name, group in list(self._groups.items()):
            if is_served(group.partition):
                group.expire()
            else:
                group.close()
            if not group.members:
                del self._groups[name]
