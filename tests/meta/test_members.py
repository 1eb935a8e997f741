"""The stored members of one node: which lists it refuses, and which majorities it needs."""

from contextlib import closing

import pytest

from meta_service.comparison import Position
from meta_service.disk import Disk
from meta_service.histories import Sample, first_difference, samples_of
from meta_service.journal import LmdbJournal
from meta_service.members import Members, check_members
from meta_service.members_file import MEMBERS_FILE, read_members, write_members
from mq9.common.config import limits
from mq9.errors import Mq9Error

ABC, ABD, ABCDE = frozenset("abc"), frozenset("abd"), frozenset("abcde")


def node_a(directory, configured, *stored):
    if stored:
        write_members(directory, stored)
    return Members("a", configured - {"a"}, directory)


@pytest.mark.parametrize(
    ("stored", "configured"),
    [("abc", "a"), ("abc", "axy"), ("abc", "xyz"), ("abc", "awxyz"), ("abcde", "abx")],
)
def test_a_list_without_most_members_is_refused(ram, stored, configured):
    write_members(ram, (frozenset(stored),))
    both_lists = f"nodes {','.join(stored)}, but this node was started with {','.join(configured)},"
    with pytest.raises(Mq9Error, match=both_lists):
        check_members(ram, frozenset(configured))


@pytest.mark.parametrize(
    ("stored", "configured"),
    [("abc", "cba"), ("abc", "abd"), ("abc", "abcde"), ("abcde", "abc"), ("a", "abc"), ("a", "x")],
)
def test_a_list_that_leaves_no_majority_out_is_accepted(ram, stored, configured):
    write_members(ram, (frozenset(stored),))
    check_members(ram, frozenset(configured))


def test_restarts_with_small_steps_do_not_add_up(ram):
    node_a(ram, ABC, ABCDE)
    with pytest.raises(Mq9Error, match="second majority"):
        check_members(ram, frozenset("abx"))


def test_a_change_needs_most_members_and_then_a_joint_commit(ram):
    members = node_a(ram, ABCDE, ABC)
    for peer in "de":
        members.on_hello(peer, ABCDE)
    members.on_hello("b", ABC)
    assert not members.elects("bcde")
    assert not members.lead(has_committed=True)

    members.on_hello("b", ABCDE)
    assert members.elects("bd")
    assert members.lead(has_committed=True)
    assert read_members(ram) == (ABC, ABCDE)
    assert not members.elects("de")
    assert members.majority_index({"a": 9, "d": 9, "e": 9, "b": 4, "c": 2}) == 4
    assert not members.lead(has_committed=False)

    assert members.lead(has_committed=True)
    assert read_members(ram) == (ABCDE,)
    assert members.elects("de")


def test_a_new_node_leads_only_nodes_with_its_list(ram):
    members = node_a(ram, ABD)
    members.on_hello("b", ABC)
    assert not members.elects("b")
    members.on_hello("b", ABD)
    assert members.elects("b")


def test_a_follower_stores_the_newest_lists_of_the_leader(ram):
    members = node_a(ram, ABD)
    members.follow((ABC,), Position(2, 11))
    members.follow((ABD, ABC), Position(2, 10))
    members.follow((), Position(3, 12))
    assert read_members(ram) == (ABC,)


def test_a_corrupt_file_is_replaced_by_the_list_of_the_leader(ram):
    (ram / MEMBERS_FILE).write_bytes(b"damaged")
    check_members(ram, ABC)
    node_a(ram, ABC).follow((ABC,), Position(1, 2))
    assert read_members(ram) == (ABC,)


def test_an_unwritable_file_stops_a_node_only_during_a_change(ram):
    (ram / f"{MEMBERS_FILE}.new").mkdir()
    members = node_a(ram, ABC)
    members.follow((ABC,), Position(1, 2))
    with pytest.raises(IsADirectoryError):
        members.follow((ABC, ABD), Position(1, 3))


# --- Histories ------------------------------------------------------------------------------------


@pytest.fixture
def log_of(ram):
    """Builds a committed log from a text such as "1- 2x": the term and command of each entry."""
    disks = []

    def build(text, compacted=0):
        disks.append(Disk(ram / str(len(disks)), sync=False))
        journal = LmdbJournal(disks[-1])
        for index, word in enumerate(text.split(), 2):
            journal.add(word[-1].encode(), index, int(word[:-1]))
        journal.deleteEntriesTo(compacted)
        return journal, Position(journal.last_term, journal.last_index)

    yield build
    for disk in disks:
        disk.close()


def differs(own, peer):
    return first_difference(*own, peer[1], samples_of(*peer)) is not None


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("1- 2- 2-", "1- 3- 3- 3- 3-"),
        ("1- 2- 2- 2- 2-", "1- 3- 3-"),
        ("1- 2- 2x 2- 2-", "1- 2- 2y 2- 2- 2- 2-"),
    ],
)
def test_both_nodes_recognize_a_second_history(log_of, one, other):
    assert differs(log_of(one), log_of(other))
    assert differs(log_of(other), log_of(one))


def test_terms_alone_can_show_a_second_history(log_of):
    healthy = log_of("1- 2- 2- 2- 2- 2-", compacted=5)
    assert first_difference(*healthy, Position(3, 4), ()) is not None
    assert first_difference(*log_of("1- 3- 3-"), healthy[1], ()) is not None


def test_no_part_of_one_history_differs_from_another_part(log_of):
    words = ["1-", "1x", "2-", "2y", "5-"]
    parts = [
        log_of(" ".join(words[:length]), compacted)
        for length in range(len(words) + 1)
        for compacted in {0, length}
    ]
    assert not any(differs(one, other) for one in parts for other in parts)
    assert first_difference(*parts[-1], Position(), ()) is None, "an older release announces zeros"


def test_samples_are_limited_and_committed(ram):
    with closing(Disk(ram, sync=False)) as disk:
        journal = LmdbJournal(disk)
        for index in range(2, 300):
            journal.add(b"%d" % index, index, index // 3)
        samples = samples_of(journal, Position(66, 200))
    assert len(samples) <= limits.META_HELLO_SAMPLES_MAX
    assert max(samples) < Sample(201, 0, 0)
