"""Commands change the meta nodes: what they refuse, and a fault at each step of a change."""

import itertools
import logging
import shutil
from contextlib import closing

import pytest

from meta_service.comparison import Position
from meta_service.contracts import RaftBroken
from meta_service.member_commands import MemberCommand, plan_roster
from meta_service.members import Members, check_members
from meta_service.members_file import MEMBERS_FILE, write_members
from meta_service.raft import RaftNode
from meta_service.settings import Member, parse_nodes
from meta_service.waiting import waiting_text
from mq9.errors import Mq9Error
from tests.meta.commanded_fleet import ADDRESSES, FAULTS, CommandedFleet, command_of
from tests.meta.fleet import SafetyError

ABC = parse_nodes(["a=ha", "b=hb", "c=hc"])


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL)


# --- What a command orders ------------------------------------------------------------------------


def leader_of(directory, names="abc"):
    write_members(directory, (frozenset(names),))
    return Members("a", set(names) - {"a"}, directory)


def plan(members, add="", remove="", running="abc", addresses=ABC, cancel=False):
    command = MemberCommand(parse_nodes(add.split()), frozenset(remove.split()), cancel)
    known = members.roster.resolve(addresses) if members.roster else addresses
    return plan_roster(command, members, known, frozenset(running), Position(1, 9))


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"remove": "b", "running": "ab"}, "a,c would have no majority.*: c. Start them"),
        ({"remove": "a b c"}, "the last meta node"),
        ({"remove": "x"}, "no meta node x; the members are a,b,c"),
        ({"add": "c=other"}, "c is a member already, at hc:9423:9323"),
        ({"add": "c=other", "remove": "c"}, "c is running"),
        ({"add": "d=HC"}, "c and d have the same address"),
        ({"add": "d=0.0.0.0"}, "need the address of d"),
        ({"add": "d=127.0.0.1"}, "cannot reach d on localhost"),
        ({"add": "d=hd e=he f=hf g=hg h=hh"}, "at most 7 nodes"),
        ({"add": "d" * 64 + "=hd"}, "at most 63 characters"),
    ],
)
def test_a_harmful_command_is_refused_with_its_reason(ram, arguments, reason):
    with pytest.raises(Mq9Error, match=reason):
        plan(leader_of(ram), **arguments)


def test_a_dead_node_can_be_removed_replaced_or_moved(ram):
    members = leader_of(ram)
    assert plan(members, remove="c", running="ab").wanted == {"a", "b"}
    assert plan(members, add="d=hd", remove="c", running="ab").wanted == {"a", "b", "d"}
    moved = plan(members, add="c=new", remove="c", running="ab")
    assert moved.resolve(ABC)["c"].host == "new", "the flag is out of date"
    assert moved.resolve(parse_nodes(["c=edited"]))["c"].host == "edited"


def test_a_sole_node_on_all_interfaces_needs_its_address(ram):
    members, listening = leader_of(ram, "a"), {"a": Member("::", 9423, 9323)}
    with pytest.raises(Mq9Error, match="add a=HOST"):
        plan(members, add="b=hb", running="a", addresses=listening)
    roster = plan(members, add="a=ha b=hb", running="a", addresses=listening)
    assert roster.addresses["a"].host == "ha"


def test_a_command_can_be_repeated_at_each_step_or_cancelled(ram):
    members, replace = leader_of(ram), {"add": "d=hd", "remove": "c"}
    members.order(plan(members, **replace))
    assert plan(members, **replace) is None
    assert plan(members, cancel=True).addresses == ABC
    assert not members.lead(has_committed=True, caught_up=frozenset("abc"))

    assert members.lead(has_committed=True, caught_up=frozenset("ad"))
    assert plan(members, **replace) is None
    with pytest.raises(Mq9Error, match="about to end"):
        plan(members, add="e=he")

    assert members.lead(has_committed=True)
    assert plan(members, **replace) is None
    assert members.peers == {"b", "d"}


def test_a_corrected_address_gives_a_new_node_no_vote(ram):
    members = leader_of(ram)
    members.order(plan(members, add="d=typo"))
    members.order(plan(members, add="d=hd"))
    assert members.roster.addresses["d"].host == "hd"
    assert not members.lead(has_committed=True, caught_up=frozenset("abc"))
    assert members.lead(has_committed=True, caught_up=frozenset("abcd"))


def test_an_old_flag_does_not_undo_a_command(ram):
    members = leader_of(ram, "a")
    members.order(plan(members, add="b=hb c=hc", running="a", addresses={"a": ABC["a"]}))
    for _ in range(2):
        members.lead(has_committed=True, caught_up=frozenset("abc"))
    check_members(ram, frozenset("a"))
    restarted = Members("a", [], ram)
    assert restarted.lists == (frozenset("abc"),)
    assert not restarted.elects([])


# --- A fault at each step -------------------------------------------------------------------------

# the first size, the nodes to add, the nodes to remove, and a node that is dead
CHANGES = {
    "one to three": (1, "n1 n2", "", ""),
    "three to one": (3, "", "n1 n2", ""),
    "a dead node replaced": (3, "n3", "n2", "n2"),
    "one replaced": (1, "n1", "n0", ""),
    "one to two": (1, "n1", "", ""),
    "three to five": (3, "n3 n4", "", ""),
    "five to three": (5, "", "n0 n1", ""),
    "all replaced": (3, "n3 n4 n5", "n0 n1 n2", ""),
}


def run_each_step(directory, change, fault, seed=0, kind=RaftNode):
    """Run the change once for each of its steps, and return their number."""
    size, add, remove, dead = CHANGES[change]
    command = command_of(add, remove)
    for step in itertools.count(1):
        with closing(CommandedFleet(directory / "fleet", seed + step, size, kind)) as fleet:
            wanted = frozenset(fleet.founders).union(command.add) - command.remove
            fleet.fault_step, fleet.fault = step, fault
            try:
                fleet.commit()
                if dead:
                    fleet.crash(dead)
                fleet.change(command, wanted)
                fleet.check_result(wanted)
            except Exception as failure:  # only adds what reproduces it, and raises it again
                failure.add_note(f"{change}: {fault} at step {step}, seed {seed}")
                raise
        shutil.rmtree(directory / "fleet")
        if fleet.steps < step:
            return fleet.steps
    raise AssertionError("the count has no end")


@pytest.mark.slow
@pytest.mark.parametrize("change", list(CHANGES)[:4])
def test_a_change_survives_a_crash_at_each_step(ram, change):
    assert run_each_step(ram, change, "crash") >= 3


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("change", CHANGES)
def test_every_change_survives_every_fault_at_each_step(ram, change, fault):
    assert run_each_step(ram, change, fault, seed=100) >= 3


@pytest.mark.slow
def test_a_node_that_missed_changes_finds_the_new_members(ram):
    """In the end, n0 is needed for a majority, and has never heard of the other members."""
    with closing(CommandedFleet(ram, 0, 3)) as fleet:
        fleet.commit()
        fleet.serve(10)
        fleet.crash("n0")
        fleet.change(command_of("n3 n4", "n1 n2"), frozenset({"n0", "n3", "n4"}))
        fleet.commit()
        for name in ("n1", "n2", "n3", "n4"):
            fleet.crash(name)
        fleet.start("n3")
        fleet.start("n0")
        fleet.commit()
        assert fleet.has_members(frozenset({"n0", "n3", "n4"}))


@pytest.mark.slow
def test_a_removed_name_can_join_again_with_an_empty_disk(ram):
    """The log from which it catches up has the entries of its own removal."""
    with closing(CommandedFleet(ram, 0, 3)) as fleet:
        founders = frozenset(fleet.founders)
        fleet.change(command_of("n3"), founders | {"n3"})
        fleet.change(command_of(remove="n3"), founders)
        fleet.crash("n3")
        shutil.rmtree(ram / "n3")
        fleet.change(command_of("n3"), founders | {"n3"})
        fleet.check_result(founders | {"n3"})


@pytest.mark.slow
def test_a_joined_node_without_its_members_does_not_lead(ram):
    with closing(CommandedFleet(ram, 0, 1)) as fleet:
        fleet.change(command_of("n1 n2"), frozenset({"n0", "n1", "n2"}))
        for name in ("n0", "n1", "n2"):
            fleet.crash(name)
        (ram / "n1" / MEMBERS_FILE).unlink()
        fleet.start("n1")
        fleet.serve(20)
        assert not fleet.leaders_now
        fleet.start_all()
        fleet.check_result(frozenset({"n0", "n1", "n2"}))


@pytest.mark.slow
def test_joined_node_without_a_roster_does_not_lead_alone(ram):
    """The founders have lost their member files, and the joined node has no --members."""
    founders = ("n0", "n1", "n2")
    with closing(CommandedFleet(ram, 0, 3)) as fleet:
        fleet.change(command_of("n3"), frozenset({*founders, "n3"}))
        for name in founders:
            fleet.crash(name)
        joined = fleet.up["n3"].raft
        heartbeat = {
            "type": "append_entries",
            "term": joined.term + 1,
            "commit_index": joined.raftCommitIndex,
            "last_index": joined.journal.last_index,
            "members": (frozenset(founders),),
            "prevLogIdx": joined.journal.last_index,
            "prevLogTerm": joined.journal.last_term,
            "entries": [],
        }
        joined.on_message("n0", heartbeat)
        fleet.serve(20)
        assert not fleet.leaders_now


@pytest.mark.slow
def test_waiting_nodes_name_the_command_that_helps(ram):
    with closing(CommandedFleet(ram, 0, 1)) as fleet:

        def text_of(name):
            return waiting_text(fleet.up[name].raft, ADDRESSES)

        fleet.start("n1")
        fleet.commit()
        assert text_of("n0") == ""
        assert "run `mq9 cluster meta add n1=HOST`" in text_of("n1")
        assert fleet.up["n1"].raft.journal.is_blank, "it has founded no cluster"

        fleet.order(command_of("n2"), "n0")
        assert "waits for n2 at host2:1:2" in text_of("n0")
        fleet.change(command_of("n1 n2", "n0"), frozenset({"n1", "n2"}))
        fleet.time_out("n0")
        assert text_of("n0").startswith("was removed")

        for name in ("n0", "n1", "n2"):
            fleet.crash(name)
        fleet.start("n1")
        assert "onto fewer nodes, stop all, delete mq9-meta.members" in text_of("n1")


# --- Nodes without one of the rules: the same schedules must find each of them --------------------


class SkipsJointConsensus(Members):
    def order(self, roster):
        self._store((roster.wanted,), roster)


class CountsEmptyNodes(Members):
    def _may_begin_change(self, caught_up):
        return True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "change", "symptom"),
    [
        (SkipsJointConsensus, "three to one", "applied|another entry|lead term"),
        (CountsEmptyNodes, "one to three", "no service"),
    ],
)
def test_the_schedules_find_a_missing_rule(ram, rules, change, symptom):
    class Broken(RaftNode):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            self.members.__class__ = rules

    def search():
        for seed in range(0, 200, 10):
            run_each_step(ram, change, "isolation", seed, Broken)

    with pytest.raises((SafetyError, RaftBroken), match=symptom):
        search()
