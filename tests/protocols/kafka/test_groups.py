"""Members of consumer groups: they join, leave and fail. The clock is that of the test."""

import asyncio

import pytest

from broker_node.protocols.kafka.groups import Group, Groups, MemberOwner
from broker_node.protocols.kafka.messages import (
    Assignment,
    ErrorCode,
    GroupProtocol,
    JoinGroupRequest,
    JoinGroupResponse,
    SyncGroupRequest,
    SyncGroupResponse,
)
from mq9.common.config.limits import (
    KAFKA_MEMBER_BYTES_MAX,
    KAFKA_MEMBERS_MAX,
    KAFKA_MEMBERS_PER_CONNECTION_MAX,
)
from mq9.testing.broker import InProcessBroker

pytestmark = pytest.mark.anyio
SESSION_S = 10
REBALANCE_S = 20


class ScriptedGroup:
    """One group, and the requests of its members. Each request comes from another connection."""

    def __init__(self, broker: InProcessBroker) -> None:
        self.clock = broker.clock
        self.partition = broker.broker.partition
        self.groups = Groups(self.clock.monotonic_s)
        self.connections = 0

    @property
    def group(self) -> Group:
        return self.groups.find(("", "g"), self.partition)

    def join(
        self,
        member: str = "",
        *protocols: str,
        connection: int = 0,
        account: str = "",
        metadata: bytes = b"topics",
        instance: str | None = None,
    ) -> asyncio.Future[JoinGroupResponse]:
        self.connections += 1
        offered = [GroupProtocol(name, metadata) for name in protocols or ("range",)]
        request = JoinGroupRequest(
            "g", SESSION_S * 1000, REBALANCE_S * 1000, member, instance, "consumer", offered
        )
        return self.groups.join(
            ("", "g"), self.group, request, MemberOwner(connection or self.connections, account)
        )

    def begin(self, *protocols: str, instance: str | None = None) -> JoinGroupResponse:
        """The first member joins."""
        joining = self.join("", *protocols, instance=instance)
        self.after(1)
        return joining.result()

    def sync(
        self, joined: JoinGroupResponse, **assignments: bytes
    ) -> asyncio.Future[SyncGroupResponse]:
        content = [
            Assignment(member.replace("_", "-"), value) for member, value in assignments.items()
        ]
        return self.group.sync(
            SyncGroupRequest("g", joined.generation, joined.member, None, content)
        )

    def after(self, seconds: float, *alive: JoinGroupResponse) -> None:
        """The time passes, and these members send heartbeats."""
        for _ in range(int(seconds)):
            self.clock.advance(1)
            for member in alive:
                self.group.check(member.member, member.generation)
            self.groups.expire(lambda _: True)

    def two_members(self) -> tuple[JoinGroupResponse, JoinGroupResponse]:
        """The leader and another member, with their partitions."""
        first = self.begin()
        second = self.join()
        leader = self.join(first.member).result()
        follower = second.result()
        waiting = self.sync(follower)
        assert not waiting.done()
        self.sync(leader, **{leader.member: b"0", follower.member: b"1"})
        assert waiting.result() == SyncGroupResponse(ErrorCode.NONE, b"1")
        return leader, follower


@pytest.fixture
def rig(broker: InProcessBroker) -> ScriptedGroup:
    return ScriptedGroup(broker)


async def test_members_share_the_assignment_of_the_leader(rig: ScriptedGroup) -> None:
    leader, follower = rig.two_members()
    assert leader.generation == follower.generation == 2
    assert [member.member for member in leader.members] == [leader.member, follower.member]
    assert follower.members == []
    assert rig.group.check(follower.member, 2) is ErrorCode.NONE


async def test_members_that_start_together_need_one_generation(rig: ScriptedGroup) -> None:
    for _ in range(2):  # also when the group was empty for only a moment
        joining = rig.join(), rig.join()
        assert not any(each.done() for each in joining)
        rig.after(1)
        leader, follower = (each.result() for each in joining)
        assert leader.generation == follower.generation
        assert [member.member for member in leader.members] == [leader.member, follower.member]
        rig.group.leave(leader.member)
        rig.group.leave(follower.member)


async def test_member_learns_of_a_new_one_with_its_heartbeat(rig: ScriptedGroup) -> None:
    leader, follower = rig.two_members()
    third = rig.join()
    assert rig.group.check(follower.member, 2) is ErrorCode.REBALANCE_IN_PROGRESS
    assert rig.group.check_commit(follower.member, 2) is ErrorCode.NONE, (
        "it commits its offsets before it joins again"
    )
    rig.join(leader.member)
    assert not third.done()
    rig.join(follower.member)
    assert third.result().generation == 3


async def test_silent_member_loses_its_partitions(rig: ScriptedGroup) -> None:
    leader, follower = rig.two_members()
    rig.after(SESSION_S - 1, leader)
    assert rig.group.check(leader.member, 2) is ErrorCode.NONE
    rig.after(2, leader)
    assert rig.group.check(leader.member, 2) is ErrorCode.REBALANCE_IN_PROGRESS
    assert rig.group.check(follower.member, 2) is ErrorCode.UNKNOWN_MEMBER_ID
    assert [member.member for member in rig.join(leader.member).result().members] == [leader.member]


async def test_member_that_does_not_join_again_is_removed(rig: ScriptedGroup) -> None:
    leader, follower = rig.two_members()
    joining = rig.join(leader.member), rig.join()
    rig.after(REBALANCE_S - 1, follower)
    assert not any(each.done() for each in joining)
    rig.after(2, follower)
    assert {each.result().generation for each in joining} == {3}
    assert rig.group.check(follower.member, 2) is ErrorCode.UNKNOWN_MEMBER_ID


async def test_leader_that_sends_no_assignment_is_removed(rig: ScriptedGroup) -> None:
    leader = rig.begin()
    rig.join(leader.member)
    second = rig.join()
    leader, follower = rig.join(leader.member).result(), second.result()
    waiting = rig.sync(follower)
    rig.after(REBALANCE_S + 1, leader)
    assert waiting.result().error is ErrorCode.REBALANCE_IN_PROGRESS
    assert rig.join(follower.member).result().leader == follower.member


async def test_group_ends_with_its_last_member(rig: ScriptedGroup) -> None:
    member = rig.begin()
    assert rig.group.check_commit("", -1) is ErrorCode.UNKNOWN_MEMBER_ID, (
        "only members commit while there are some"
    )
    assert rig.group.leave(member.member) is ErrorCode.NONE
    rig.after(1)
    assert rig.group.check_commit("", -1) is ErrorCode.NONE
    assert rig.group.check(member.member, 1) is ErrorCode.UNKNOWN_MEMBER_ID


async def test_members_learn_that_another_broker_coordinates_the_group(rig: ScriptedGroup) -> None:
    leader, _ = rig.two_members()
    joining = rig.join(leader.member)
    rig.groups.expire(lambda _: False)
    assert joining.result().error is ErrorCode.NOT_COORDINATOR


async def test_client_that_keeps_its_name_continues_after_a_restart(rig: ScriptedGroup) -> None:
    """The others do not notice, also if it leads the group. Its former process must stop."""
    first = rig.begin(instance="a")
    second = rig.join(instance="b")
    leader = rig.join(first.member, instance="a").result()
    other = second.result()
    rig.sync(leader, **{leader.member: b"0", other.member: b"1"})
    for name, former, partitions in (("a", leader, b"0"), ("b", other, b"1")):
        again = rig.join(instance=name).result()
        assert (again.error, again.generation, again.members) == (
            ErrorCode.NONE,
            leader.generation,
            [],
        )
        assert again.leader != again.member, "it must not distribute the partitions again"
        assert rig.sync(again).result() == SyncGroupResponse(ErrorCode.NONE, partitions)
        assert (
            rig.group.check(former.member, former.generation, name) is ErrorCode.FENCED_INSTANCE_ID
        )
        assert rig.join(former.member, instance=name).result().error is ErrorCode.FENCED_INSTANCE_ID
    assert len(rig.group.members) == 2
    changed = rig.join("", instance="b", metadata=b"other topics")
    assert not changed.done(), "the leader must distribute the partitions again"


async def test_wrong_requests_to_join_are_rejected(rig: ScriptedGroup) -> None:
    member = rig.begin("range", "roundrobin")
    assert rig.join("", "sticky").result().error is ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    assert rig.join("unknown").result().error is ErrorCode.UNKNOWN_MEMBER_ID
    assert (
        rig.join("", metadata=bytes(KAFKA_MEMBER_BYTES_MAX)).result().error
        is ErrorCode.GROUP_MAX_SIZE_REACHED
    )
    assert rig.group.check(member.member, 1) is ErrorCode.NONE, "they have not changed the group"


@pytest.mark.slow
async def test_one_account_cannot_keep_the_others_out(rig: ScriptedGroup) -> None:
    """Its connections can be closed: the members stay until their sessions end."""
    joining = [rig.join(account="eve") for _ in range(KAFKA_MEMBERS_MAX)]
    assert joining[-1].result().error is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert len(rig.group.members) < KAFKA_MEMBERS_MAX
    rig.join(account="bob")
    assert list(rig.group.members.values())[-1].owner.account == "bob"


async def test_join_ends_when_its_partition_is_replaced(broker: InProcessBroker) -> None:
    rig = ScriptedGroup(broker)
    waiting = rig.join()
    broker.restart()
    rig.partition = broker.broker.partition
    assert rig.begin().error is ErrorCode.NONE
    assert waiting.done()
    assert waiting.result().error is ErrorCode.NOT_COORDINATOR


async def test_one_connection_has_few_members(rig: ScriptedGroup) -> None:
    joining = [rig.join(connection=7) for _ in range(KAFKA_MEMBERS_PER_CONNECTION_MAX + 1)]
    assert joining[-1].result().error is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert len(rig.group.members) == KAFKA_MEMBERS_PER_CONNECTION_MAX
