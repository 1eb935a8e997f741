"""What each command does to brokers and slots. No sequence of commands breaks the invariants."""

import random
from collections import Counter

import pytest

from meta_service import rules
from meta_service.api.placement import places_of, target
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused, RuleBroken, check
from meta_service.controller import MOVES_PER_BROKER_MAX, plan
from meta_service.state import RULES
from meta_service.targets import PlanCache
from mq9.common.config.features import FEATURE_LEVEL
from tests.fuzz.seeds import seeds
from tests.meta.commands import BROKERS, CommandedView, random_command, register


@pytest.fixture
def world() -> CommandedView:
    world = CommandedView(brokers=4)
    world.assign("a", "b", "c")
    return world


def test_the_first_replica_leads_a_new_slot(world: CommandedView) -> None:
    slot = world.slot()
    assert (slot.primary, slot.epoch, list(slot.isr)) == ("a", 1, ["a", "b", "c"])


def test_a_fenced_leader_is_replaced_by_an_in_sync_member(world: CommandedView) -> None:
    world.alter("a", "a", "c")
    world.fence("a")
    assert (world.slot().primary, world.slot().epoch, list(world.slot().isr)) == ("c", 2, ["c"])


def demote(world: CommandedView, name: str, hold_ms: int = 1500) -> None:
    world.run(
        rules.demote, pb.Depose(node=name, incarnation=world.incarnation(name), hold_ms=hold_ms)
    )


def test_the_successor_of_a_demoted_leader_holds_deliveries(world: CommandedView) -> None:
    demote(world, "a")
    assert (
        world.slot().primary,
        world.slot().epoch,
        list(world.slot().isr),
        world.slot().hold_ms,
    ) == ("b", 2, ["b", "c"], 1500)
    assert world.view.brokers["a"].state == meta.ALIVE, "its session continues"
    world.alter("b", "a", "b", "c")  # it is alive
    world.run(rules.transfer, meta.TransferPrimary(**world.version(), to="a"))
    assert world.slot().hold_ms == 0, "the old leader has handed over by itself"


def test_two_early_elections_keep_the_longer_hold(world: CommandedView) -> None:
    demote(world, "a", 2000)
    demote(world, "b", 10)
    assert (world.slot().primary, world.slot().hold_ms) == ("c", 2000)


def test_a_demoted_follower_leaves_the_in_sync_set(world: CommandedView) -> None:
    demote(world, "b")
    assert (world.slot().primary, world.slot().epoch, list(world.slot().isr)) == (
        "a",
        1,
        ["a", "c"],
    )
    demote(world, "c")
    with pytest.raises(Refused, match="no in-sync set that has another member"):
        demote(world, "a")
    with pytest.raises(Refused, match="has no session"):
        world.run(rules.demote, pb.Depose(node="a", incarnation=99, hold_ms=1))
    with pytest.raises(Refused, match="must be fenced"):
        demote(world, "a", 0)


def test_a_fenced_last_member_stays_in_the_in_sync_set(world: CommandedView) -> None:
    world.fence("b")
    world.fence("c")
    before = world.version()
    world.fence("a")
    assert (world.version(), list(world.slot().isr), world.slot().primary) == (before, ["a"], "a")
    with pytest.raises(Refused):
        world.run(rules.transfer, meta.TransferPrimary(**world.version(), to="b"))


def test_the_last_member_leads_a_new_epoch_after_a_restart(world: CommandedView) -> None:
    for name in "bca":
        world.fence(name)
    epoch = world.slot().epoch
    world.run(rules.register, register("b"))
    assert world.slot().epoch == epoch, "b is not in sync, so it cannot lead"
    world.run(rules.register, register("a"))
    assert (world.slot().primary, world.slot().epoch) == ("a", epoch + 1)


def test_a_restarted_leader_loses_its_epoch(world: CommandedView) -> None:
    world.run(rules.register, register("a"))
    slot = world.slot()
    assert (slot.primary, slot.epoch, sorted(slot.isr)) == ("b", 2, ["a", "b", "c"])


def test_a_restarted_follower_gives_the_slot_a_new_version(world: CommandedView) -> None:
    before = world.slot()
    world.run(rules.register, register("b"))
    assert (world.slot().epoch, world.slot().ver, list(world.slot().isr)) == (
        before.epoch,
        before.ver + 1,
        ["a", "b", "c"],
    )


def test_a_broker_with_a_new_disk_leaves_the_in_sync_set(world: CommandedView) -> None:
    for name in "bca":
        world.fence(name)  # a is the last member
    world.run(rules.register, register("a"))
    world.run(rules.register, register("b"))
    world.alter("a", "a", "b")
    # as if it was fenced, but the slot has not changed yet
    world.view.brokers["b"].state = meta.FENCED
    world.run(rules.register, register("b", disk_id=b"new"))
    assert list(world.slot().isr) == ["a"]


def test_a_slot_without_its_last_copy_has_no_leader(world: CommandedView) -> None:
    for name in "bca":
        world.fence(name)
    world.run(rules.register, register("a", disk_id=b"new"))
    slot = world.slot()
    assert (slot.primary, slot.lost_disk, list(slot.isr)) == ("", b"a", ["a"])
    world.run(rules.register, register("b"))
    assert world.slot().primary == ""
    world.fence("a")
    world.run(rules.register, register("a", disk_id=b"a"))  # with the old disk
    assert (world.slot().primary, world.slot().lost_disk) == ("a", b"")


def test_an_operator_can_give_up_lost_data(world: CommandedView) -> None:
    with pytest.raises(Refused, match="in-sync members that are serving"):
        world.run(rules.unclean_elect, meta.UncleanElect(**world.version(), to="b"))
    for name in "bca":
        world.fence(name)
    world.run(rules.register, register("b"))
    world.run(rules.unclean_elect, meta.UncleanElect(**world.version(), to="b"))
    assert (world.slot().primary, list(world.slot().isr)) == ("b", ["b"])


def test_a_second_broker_with_the_same_name_is_rejected(world: CommandedView) -> None:
    for other in ({"disk_id": b"other"}, {"peer_address": "elsewhere:1"}):
        with pytest.raises(Refused, match="in use"):
            world.run(rules.register, register("a", **other))
    world.fence("a")
    world.run(rules.register, register("a", peer_address="elsewhere:1"))


@pytest.mark.parametrize(
    ("node", "isr", "more", "outcome"),
    [
        ("a", "ab", {}, meta.OK),
        ("a", "abc", {}, meta.OK),
        ("b", "ab", {}, meta.STALE),  # not the leader
        ("a", "bc", {}, meta.REFUSED),  # without itself
        ("a", "abd", {}, meta.REFUSED),  # d is no replica
        ("a", "aab", {}, meta.INVALID),
        ("a", "ab", {"epoch": 7}, meta.STALE),
        ("a", "ab", {"ver": 1}, meta.STALE),
        ("a", "ab", {"incarnations": [1, 77]}, meta.STALE),
        ("a", "ab", {"incarnations": [1]}, meta.INVALID),
        ("a", "a", {"slot": 9}, meta.INVALID),
    ],
)
def test_an_isr_change_needs_the_current_version(
    world: CommandedView, node: str, isr: str, more: dict[str, object], outcome: int
) -> None:
    result = world.alter(node, *isr, **more)
    assert result.outcome == outcome, result.text
    assert (list(world.slot().isr) == list(isr)) == (outcome == meta.OK)


def test_a_fenced_member_is_not_added(world: CommandedView) -> None:
    world.alter("a", "a", "b")
    world.fence("c")
    assert world.alter("a", "a", "b", "c").outcome == meta.REFUSED


def test_a_move_ends_when_the_new_replica_is_in_sync(world: CommandedView) -> None:
    world.run(rules.start_move, meta.StartMove(**world.version(), add=["d"], remove=["a"]))
    with pytest.raises(Refused, match="not all new replicas"):
        world.run(rules.finish_move, meta.FinishMove(**world.version()))
    assert world.alter("a", "a", "b", "c", "d").outcome == meta.OK
    world.run(rules.finish_move, meta.FinishMove(**world.version()))
    slot = world.slot()
    assert (list(slot.replicas), sorted(slot.isr), slot.primary, slot.epoch) == (
        ["b", "c", "d"],
        ["b", "c", "d"],
        "b",
        2,
    )


def test_a_move_that_keeps_the_leader_keeps_the_epoch(world: CommandedView) -> None:
    world.run(rules.start_move, meta.StartMove(**world.version(), add=["d"], remove=["b"]))
    world.alter("a", "a", "b", "c", "d")
    world.run(rules.finish_move, meta.FinishMove(**world.version()))
    assert (world.slot().primary, world.slot().epoch) == ("a", 1)


def test_a_move_can_be_cancelled(world: CommandedView) -> None:
    world.run(rules.start_move, meta.StartMove(**world.version(), add=["d"], remove=["b"]))
    world.alter("a", "a", "b", "c", "d")
    world.run(rules.cancel_move, meta.CancelMove(**world.version()))
    assert (list(world.slot().isr), list(world.slot().adding)) == (["a", "b", "c"], [])


def test_a_cancelled_move_leaves_enough_copies(world: CommandedView) -> None:
    """The added replica deletes its data, and its leader may still count it for a commit."""
    world.run(rules.start_move, meta.StartMove(**world.version(), add=["d"], remove=["b"]))
    world.alter("a", "a", "d")
    world.view.config.feature_level = FEATURE_LEVEL
    with pytest.raises(Refused, match="depends on the new replicas"):
        world.run(rules.cancel_move, meta.CancelMove(**world.version()))


def test_a_move_leaves_enough_in_sync_replicas(world: CommandedView) -> None:
    world.run(rules.start_move, meta.StartMove(**world.version(), add=[], remove=["b"]))
    world.alter("a", "a", "b")
    with pytest.raises(Refused, match="too few"):
        world.run(rules.finish_move, meta.FinishMove(**world.version()))


def test_an_early_election_holds_deliveries(world: CommandedView) -> None:
    world.run(rules.elect, pb.Elect(**world.version(), hold_ms=1500))
    assert (world.slot().primary, world.slot().hold_ms) == ("b", 1500)
    world.run(rules.transfer, meta.TransferPrimary(**world.version(), to="c"))
    assert world.slot().hold_ms == 0


def test_a_drained_broker_leads_only_if_no_other_can(world: CommandedView) -> None:
    world.run(rules.drain, meta.Drain(node="b"))
    world.fence("a")
    assert world.slot().primary == "c"
    world.run(rules.register, register("b"))
    assert world.view.brokers["b"].state == meta.DRAINING
    world.run(rules.drain, meta.Drain(node="b", cancel=True))
    assert world.view.brokers["b"].state == meta.ALIVE


def test_a_stopped_broker_without_slots_can_be_removed(world: CommandedView) -> None:
    with pytest.raises(Refused, match="is running"):
        world.run(rules.forget, meta.ForgetBroker(node="d"))
    world.fence("d")
    world.run(rules.forget, meta.ForgetBroker(node="d"))
    assert "d" not in world.view.brokers
    assert world.view.config.removed_rev == world.rev


def test_the_check_finds_each_broken_invariant(world: CommandedView) -> None:
    def break_it(**fields: object) -> None:
        change = Change(world.view, 99)
        slot = change.slot(0)
        for name, value in fields.items():
            if isinstance(value, list):
                getattr(slot, name)[:] = value
            else:
                setattr(slot, name, value)
        with pytest.raises(RuleBroken):
            check(change)

    break_it(primary="b")  # in the same epoch
    break_it(primary="d", epoch=2, isr=["d"], replicas=["d"])  # was not in sync
    break_it(isr=[], primary="", epoch=2)
    break_it(isr=["a", "d"])  # not a replica
    break_it(epoch=0)
    break_it(lost_disk=b"x")


@pytest.mark.parametrize("seed", seeds(3, slow=8, long=20))
def test_no_sequence_of_commands_breaks_an_invariant(seed: int) -> None:
    """`check` runs after each command. Over the whole history, each epoch has one leader."""
    rng = random.Random(seed)
    world = CommandedView(brokers=4, slots=4)
    leaders: dict[tuple[int, int], str] = {}
    accepted = 0
    for _ in range(1500):
        command = random_command(rng, world.view)
        op = command.WhichOneof("op")
        if op not in RULES:
            continue
        try:
            world.run(RULES[op], getattr(command, op))
        except Refused:
            continue
        accepted += 1
        for slot in world.view.slots.values():
            if slot.primary:
                assert leaders.setdefault((slot.slot, slot.epoch), slot.primary) == slot.primary
    assert accepted > 300


# --- Placement and controller -----------------------------------------------------------------------------------------


def brokers(count: int, zones: int = 0) -> list[meta.Broker]:
    return [
        meta.Broker(id=f"b{n}", weight=100, state=meta.ALIVE, zone=f"z{n % zones}" if zones else "")
        for n in range(count)
    ]


def test_few_slots_move_when_a_broker_joins() -> None:
    before = {slot: target(slot, places_of(brokers(5)), 3) for slot in range(1024)}
    counts = [sum(f"b{n}" in names for names in before.values()) for n in range(5)]
    assert all(0.85 < count / (1024 * 3 / 5) < 1.15 for count in counts), counts
    after = {slot: target(slot, places_of(brokers(6)), 3) for slot in range(1024)}
    moved = sum(len({*after[slot]} - {*before[slot]}) for slot in before)
    assert moved == sum("b5" in names for names in after.values()), (
        "only the new broker gets anything"
    )
    assert 0.85 < moved / (1024 * 3 / 6) < 1.15


def test_brokers_get_slots_by_weight() -> None:
    unequal = [*brokers(3), meta.Broker(id="big", weight=300, state=meta.ALIVE)]
    first = [target(slot, places_of(unequal), 1)[0] for slot in range(2048)]
    assert 0.45 < first.count("big") / 2048 < 0.55


def test_replicas_are_in_different_zones() -> None:
    for slot in range(200):
        names = target(slot, places_of(brokers(6, zones=3)), 3)
        assert len({int(name[1:]) % 3 for name in names}) == 3
        assert len(set(target(slot, places_of(brokers(6, zones=2)), 3))) == 3


def run_controller(world: CommandedView) -> int:
    """Run the commands of the controller until it plans no more. Leaders add new replicas to the in-sync set.
    Returns the moves."""
    moves = 0
    targets = PlanCache()
    for _ in range(10_000):
        commands = plan(world.view, targets)
        if not commands:
            return moves
        for command in commands:
            op = str(command.WhichOneof("op"))
            moves += op == "start_move"
            try:
                world.run(RULES[op], getattr(command, op))
            except Refused as refused:
                # another command of the same plan changed the slot
                if refused.outcome != meta.STALE:
                    raise
        in_flight = [slot for slot in world.view.slots.values() if slot.adding]
        for name in BROKERS:
            assert sum(name in slot.adding for slot in in_flight) <= MOVES_PER_BROKER_MAX
        for slot in in_flight:
            members = [*slot.isr, *(name for name in slot.adding if name not in slot.isr)]
            change = meta.IsrChange(
                slot=slot.slot,
                epoch=slot.epoch,
                ver=slot.ver,
                isr=members,
                incarnations=[world.incarnation(name) for name in members],
            )
            request = meta.AlterIsrRequest(
                node=slot.primary, incarnation=world.incarnation(slot.primary), changes=[change]
            )
            world.run(rules.alter_isr, request)
    raise AssertionError("the controller plans commands without end")


def test_slots_get_replicas_when_there_are_enough_brokers() -> None:
    world = CommandedView(brokers=2, slots=64)
    assert plan(world.view, PlanCache()) == []
    world.run(rules.register, register("c"))
    run_controller(world)
    assert all(len(slot.replicas) == 3 and slot.primary for slot in world.view.slots.values())


def test_a_new_broker_gets_its_share_in_small_steps() -> None:
    world = CommandedView(brokers=3, slots=64)
    run_controller(world)
    world.run(rules.register, register("d"))
    moves = run_controller(world)
    share = sum("d" in slot.replicas for slot in world.view.slots.values())
    assert moves == share
    assert 30 < share < 66  # of 64 slots with 3 replicas on 4 brokers, 48 are due
    assert all(len(slot.replicas) == 3 for slot in world.view.slots.values())


def test_a_drained_broker_loses_all_slots() -> None:
    world = CommandedView(brokers=4, slots=64)
    run_controller(world)
    world.run(rules.drain, meta.Drain(node="b"))
    run_controller(world)
    assert not any(
        "b" in slot.replicas or slot.primary == "b" for slot in world.view.slots.values()
    )
    world.fence("b")
    world.run(rules.forget, meta.ForgetBroker(node="b"))


def test_placement_chooses_the_leader_after_a_move() -> None:
    """The new replica can be the leader. Otherwise a new broker would be a replica of many slots and lead
    none."""
    world = CommandedView(brokers=4)
    first, second, third, last = target(0, places_of(world.view.brokers.values()), 4)
    world.assign(last, third, second)
    world.run(rules.start_move, meta.StartMove(**world.version(), add=[first], remove=[last]))
    world.alter(last, last, third, second, first)
    run_controller(world)
    assert world.slot().primary == first
    assert sorted(world.slot().replicas) == sorted([first, second, third])
    assert world.slot().epoch == 2, "the leader changed once"


def test_two_removed_replicas_do_not_alternate_as_leader() -> None:
    """All other replicas are drained. So the move ends, and one of them leads until it is moved too."""
    world = CommandedView(brokers=5)
    world.run(rules.configure, meta.Configure(rebalance=False))
    world.assign("a", "b", "c")
    world.run(rules.start_move, meta.StartMove(**world.version(), add=["d"], remove=["a", "b"]))
    world.alter("a", *"abcd")
    for name in "cd":
        world.run(rules.drain, meta.Drain(node=name))
    assert [command.WhichOneof("op") for command in plan(world.view, PlanCache())] == [
        "finish_move"
    ], "and no transfer to b"
    run_controller(world)
    assert list(world.slot().replicas) == ["c", "d"]
    assert (world.slot().primary, world.slot().epoch) == ("c", 2)


def test_a_drained_leader_hands_over_to_the_best_ranked() -> None:
    world = CommandedView(brokers=4)
    first, second, *rest = target(0, places_of(world.view.brokers.values()), 4)
    world.assign(first, *reversed([second, *rest][:2]))
    world.run(rules.drain, meta.Drain(node=first))
    (transfer,) = [
        command.transfer
        for command in plan(world.view, PlanCache())
        if command.WhichOneof("op") == "transfer"
    ]
    assert transfer.to == second


def test_a_new_broker_replaces_no_leader() -> None:
    """The controller gives it slots only when another broker is drained. Otherwise, balancer.py waits until it is stable."""
    world = CommandedView(brokers=3, slots=64)
    run_controller(world)
    before = {slot.slot: slot.primary for slot in world.view.slots.values()}
    world.run(rules.register, register("d"))
    run_controller(world)
    assert {slot.slot: slot.primary for slot in world.view.slots.values()} == before
    world.run(rules.drain, meta.Drain(node="b"))
    run_controller(world)
    led = Counter(slot.primary for slot in world.view.slots.values())
    assert led["d"] > 5, led


def test_a_fenced_broker_keeps_its_slots() -> None:
    world = CommandedView(brokers=4, slots=64)
    run_controller(world)
    held = sum("b" in slot.replicas for slot in world.view.slots.values())
    world.fence("b")
    run_controller(world)
    assert sum("b" in slot.replicas for slot in world.view.slots.values()) == held


def test_no_slot_moves_while_one_has_too_few_replicas() -> None:
    world = CommandedView(brokers=3, slots=64)
    run_controller(world)
    world.fence("b")
    world.fence("c")
    world.run(rules.register, register("d"))
    assert plan(world.view, PlanCache()) == []


def test_an_operator_can_stop_the_moves() -> None:
    world = CommandedView(brokers=3, slots=64)
    run_controller(world)
    world.run(rules.configure, meta.Configure(rebalance=False))
    world.run(rules.register, register("d"))
    assert plan(world.view, PlanCache()) == []


def test_a_move_to_a_fenced_broker_is_cancelled() -> None:
    world = CommandedView(brokers=4, slots=1)
    world.assign("a", "b", "c")
    world.run(rules.configure, meta.Configure(rebalance=False))
    world.run(rules.start_move, meta.StartMove(**world.version(), add=["d"], remove=["a"]))
    world.fence("d")
    run_controller(world)
    assert (list(world.slot().adding), list(world.slot().removing)) == ([], [])
