"""Which replica leads a slot after all members of its in-sync set were gone, and when."""

import pytest

from meta_service import elections, rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused
from meta_service.elections import COMPARE_ALONE_WAIT_MS, COMPARE_WAIT_MS
from mq9.common.config.features import FEATURE_LEVEL
from tests.meta.commands import CommandedView, register

DAY_MS = 86_400_000


class Slot(CommandedView):
    """One slot on the brokers a, b and c. Its leader a has committed offset 10 in epoch 1."""

    def __init__(self, replicas: str = "abc") -> None:
        super().__init__(brokers=0)
        for name in "abc":
            self.restart(name)
        self.assign(*replicas)
        self.report("a", 10)

    def restart(self, name: str, **more: object) -> None:
        self.run(rules.register, register(name, feature_level=FEATURE_LEVEL, **more))

    def crash(self, names: str = "abc") -> None:
        for name in names:
            self.fence(name)

    def report(
        self, name: str, offset: int | None, waited_ms: int = 0, epoch: int = 1
    ) -> pb.CommandResult:
        position = None if offset is None else meta.LogPosition(epoch=epoch, offset=offset)
        each = meta.SlotPosition(
            slot=0, epoch=self.slot().epoch, position=position, waited_ms=waited_ms
        )
        return self.run(
            elections.report,
            meta.PositionsRequest(node=name, incarnation=self.incarnation(name), slots=[each]),
        )

    def come_back(self, waited_ms: int = 0, **offsets: int | None) -> str:
        """The brokers restart, and report their offsets. Returns the leader."""
        for name in offsets:
            self.restart(name)
        return self.wait(waited_ms, **offsets)

    def wait(self, waited_ms: int, **offsets: int | None) -> str:
        for name, offset in offsets.items():
            if not self.slot().primary:
                self.report(name, offset, waited_ms)
        return self.slot().primary

    def sets(self) -> tuple[str, str]:
        return "".join(sorted(self.slot().isr)), "".join(sorted(self.slot().eligible))


def with_two_copies() -> Slot:
    """The slot has committed up to offset 20 without c, and then all brokers have crashed."""
    slot = Slot()
    slot.fence("c")
    assert slot.alter("a", "a", "b").outcome == meta.OK
    slot.report("a", 20)
    slot.crash("ab")
    return slot


def test_broker_that_registers_is_only_eligible() -> None:
    slot = Slot()
    slot.restart("b")
    assert (slot.slot().primary, slot.sets()) == ("a", ("ac", "b"))
    slot.restart("a")
    assert (slot.slot().primary, slot.sets()) == ("c", ("c", "ab"))
    slot.restart("c")
    assert (slot.slot().primary, slot.sets()) == ("", ("c", "ab"))


def test_leader_cannot_make_a_broker_eligible_again() -> None:
    slot = Slot()
    slot.alter("a", "a", "b")
    assert slot.alter("a", "a", "b", eligible="c").outcome == meta.REFUSED


def test_newest_log_leads_as_soon_as_all_have_reported() -> None:
    slot = Slot()
    slot.crash()
    assert slot.come_back(a=11, c=4) == ""
    assert slot.come_back(b=12) == "b"
    assert slot.sets() == ("b", "a"), "c is below the mark"


def test_newer_epoch_wins_against_a_higher_offset() -> None:
    slot = Slot()
    slot.crash()
    slot.come_back(a=30, b=30)
    slot.restart("c")
    slot.report("c", 11, epoch=2)
    assert slot.slot().primary == "c"


@pytest.mark.parametrize("off", "abc")
def test_two_intact_brokers_serve_whichever_stays_off(off: str) -> None:
    slot = Slot()
    slot.crash()
    offsets = {name: 10 for name in "abc" if name != off}
    assert slot.come_back(COMPARE_WAIT_MS - 1, **offsets) == ""
    assert slot.wait(COMPARE_WAIT_MS, **offsets)
    assert slot.sets() == ("".join(offsets), off)


def test_one_of_three_holders_never_leads_alone() -> None:
    slot = Slot()
    slot.run(rules.configure, meta.Configure(min_in_sync=1))
    slot.crash()
    assert slot.come_back(DAY_MS, c=10) == ""


def test_one_of_two_holders_leads_after_the_long_wait() -> None:
    slot = with_two_copies()
    assert slot.come_back(COMPARE_ALONE_WAIT_MS - 1, a=20, c=10) == ""
    assert slot.wait(COMPARE_ALONE_WAIT_MS, a=20, c=10) == "a"


@pytest.mark.parametrize("offset", [19, None], ids=["below the mark", "incomplete"])
def test_holder_that_lacks_entries_waits_for_the_other_one(offset: int | None) -> None:
    slot = with_two_copies()
    assert slot.come_back(DAY_MS, a=offset, c=10) == ""
    assert slot.come_back(b=20) == "b"


@pytest.mark.parametrize(
    "loss", [{"has_lost_data": True}, {"disk_id": b"new"}], ids=["damaged", "replaced"]
)
def test_broker_that_knows_of_a_loss_is_no_holder(loss: dict[str, object]) -> None:
    slot = with_two_copies()
    slot.restart("b", **loss)
    slot.report("b", 20, DAY_MS)
    assert (slot.come_back(DAY_MS, c=10), slot.sets()) == ("", ("a", ""))
    assert slot.come_back(a=21) == "a"


def test_report_of_an_earlier_process_does_not_count() -> None:
    slot = Slot()
    slot.crash()
    slot.come_back(a=12)
    slot.restart("a")
    assert slot.come_back(b=10, c=10) == ""


def test_repeated_report_does_not_change_the_slot() -> None:
    slot = Slot()
    slot.crash()
    slot.come_back(100, a=10)
    version = slot.version()
    slot.report("a", 10, 600)
    assert slot.version() == version


def test_operator_decides_if_all_holders_are_corrupt() -> None:
    slot = with_two_copies()
    for name in "ab":
        slot.restart(name, has_lost_data=True)
    assert slot.come_back(DAY_MS, a=15, b=16, c=10) == ""
    assert slot.slot().lost_disk
    slot.run(rules.unclean_elect, meta.UncleanElect(**slot.version(), to="b"))
    slot.restart("b")
    assert slot.wait(COMPARE_WAIT_MS, b=16, c=10) == "b", "the mark of the lost entries is gone too"


def test_restore_of_all_disks_is_served_and_reported() -> None:
    slot = Slot()
    slot.crash()
    assert slot.come_back(DAY_MS, a=5, b=6) == ""
    slot.restart("c")
    assert list(slot.report("c", 5).behind_slots) == [0]
    assert slot.slot().primary == "b"


@pytest.mark.parametrize(("newest", "shortened"), [(9, {0}), (10, set())])
def test_election_knows_whether_entries_are_lost(newest: int, shortened: set[int]) -> None:
    """Then the offsets of the consumer groups are deleted."""
    slot, seen = Slot(), []

    def report(change: Change, op: meta.PositionsRequest) -> pb.CommandResult:
        seen.append(change.shortened)
        return elections.report(change, op)

    slot.crash()
    slot.come_back(a=5, b=newest)
    slot.restart("c")
    each = meta.SlotPosition(
        slot=0, epoch=slot.slot().epoch, position=meta.LogPosition(epoch=1, offset=5)
    )
    slot.run(
        report, meta.PositionsRequest(node="c", incarnation=slot.incarnation("c"), slots=[each])
    )
    assert (slot.slot().primary, seen) == ("b", [shortened])


def test_epoch_continues_after_those_of_the_logs() -> None:
    slot = Slot()
    slot.crash()
    for name in "abc":
        slot.restart(name)
        slot.report(name, 50, epoch=40)
    assert slot.slot().epoch == 41


@pytest.mark.parametrize("has_lost_data", [False, True])
def test_only_replica_leads_at_once(has_lost_data: bool) -> None:
    slot = Slot("a")
    slot.fence("a")
    slot.restart("a", has_lost_data=has_lost_data)
    assert slot.slot().primary == "a"


def test_positions_need_all_brokers_to_know_them() -> None:
    world = CommandedView()
    with pytest.raises(Refused, match="not all brokers"):
        world.run(
            elections.report, meta.PositionsRequest(node="a", incarnation=world.incarnation("a"))
        )


def test_election_waits_for_a_withheld_position() -> None:
    slot = Slot()
    slot.crash()
    assert slot.come_back(a=None, b=9, c=9) == ""
    assert slot.wait(COMPARE_WAIT_MS, a=10) == "a"
    slot = Slot()
    slot.crash()
    assert slot.come_back(a=None, b=10, c=9) == "b"
