"""Raft in random schedules with many failures, and one test for each defect of PySyncObj."""

import logging
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle, product
from pathlib import Path
from typing import Any

import pytest

from meta_service.api.v1 import raft_pb2 as pb
from meta_service.comparison import Progress
from meta_service.contracts import RaftBroken
from meta_service.disk import Disk
from meta_service.frames import Message
from meta_service.raft import RaftNode
from mq9.errors import Mq9Error
from tests.meta import fleet
from tests.meta.faulty_fleet import VotesWithAnEmptyDisk
from tests.meta.fleet import TUNING, History, SafetyError

STEPS = 1500
RUNS = 40
LONG_RUNS = int(os.environ.get("MQ9_META_SCHEDULES", "5000"))


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def run_many(
    directory: Path,
    runs: int,
    size: int,
    kind: type[RaftNode] = RaftNode,
    *,
    steps: int = STEPS,
    first: int = 0,
) -> None:
    totals = [0] * 5
    for seed in range(first, first + runs):
        done = fleet.run(directory / "fleet", seed, steps, size, kind)
        shutil.rmtree(directory / "fleet")
        counts = (
            done.proposed,
            len(done.acknowledged),
            len(done.leaders),
            done.crashes,
            done.wipes,
        )
        totals = [total + each for total, each in zip(totals, counts, strict=True)]
    names = ("proposed", "acknowledged", "terms with a leader", "crashes", "wiped disks")
    print(  # noqa: T201
        f"{size} nodes, {runs} schedules:",
        *(f"{name} {total}," for name, total in zip(names, totals, strict=True)),
    )
    assert totals[1] > runs * 5, "the schedules must commit something"


@pytest.mark.slow
def test_three_nodes_agree_in_all_schedules(ram: Path) -> None:
    run_many(ram, RUNS, 3)


@pytest.mark.slow
def test_five_nodes_agree_in_all_schedules(ram: Path) -> None:
    run_many(ram, RUNS // 4, 5, steps=2 * STEPS)


def test_one_node_keeps_all_entries(ram: Path) -> None:
    run_many(ram, RUNS // 8, 1)


@pytest.mark.long
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("size", [3, 5])
def test_nodes_agree_in_many_schedules(ram: Path, size: int) -> None:
    run_many(ram, LONG_RUNS, size)


# --- Nodes with defects: the same schedules must find each of them ----------------------------------------------------


class AlwaysTruncates(RaftNode):
    """The original PySyncObj: a short or repeated message deletes all later entries."""

    def _store(self, previous: int, entries: list[Any]) -> None:
        super()._store(previous, entries)
        following = previous + len(entries) + 1
        if following <= self.journal.last_index:
            self.journal.deleteEntriesFrom(following - self.journal.first_index)


class RepliesBeforeItsDisk(RaftNode):
    """It acknowledges entries that a crash can still delete."""

    def _reply(
        self, node: Any, next_index: int, *, success: bool = False, reset: bool = False
    ) -> None:
        super()._reply(node, next_index, success=success, reset=reset)
        replies, self._replies = self._replies, []
        for each, message in replies:
            self._link.send(each.id, message)


class CountsItselfBeforeItsDisk(RaftNode):
    """A leader that counts its own copy of an entry while the copy is only in memory."""

    def _flush_and_reply(self) -> None:
        replies, self._replies = self._replies, []
        if replies:
            self.journal.flush()
        for node, message in replies:
            self._link.send(node.id, message)


class KeepsConflicts(RaftNode):
    """A follower that keeps the conflicting entries of an old leader."""

    def _store(self, previous: int, entries: list[Any]) -> None:
        for entry in entries:
            if entry[1] > self.journal.last_index:
                self.journal.add(*entry)


class ForgetsVotes(RaftNode):
    """A node that sends votes before they are on disk."""

    def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None:
        self._SyncObj__raftCurrentTerm = term
        self._SyncObj__votedForNodeId = vote
        self.journal._term, self.journal._vote = term, vote or ""


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        # the schedules need twenty seconds to find it
        pytest.param(AlwaysTruncates, 0, marks=pytest.mark.long),
        (RepliesBeforeItsDisk, 15),
        (CountsItselfBeforeItsDisk, 1),
        (VotesWithAnEmptyDisk, 9),
        (KeepsConflicts, 1),
        (ForgetsVotes, 29),
    ],
)
def test_the_schedules_find_a_broken_rule(ram: Path, kind: type[RaftNode], seed: int) -> None:
    """The search begins at a seed that is known to find it, to save time."""
    with pytest.raises((SafetyError, RaftBroken)):
        run_many(ram, 400, 3, kind, first=seed)


# --- One node, one message at a time ----------------------------------------------------------------------------------


class NodeWithScriptedPeers:
    """A node whose peers the test plays."""

    def __init__(self, directory: Path, size: int) -> None:
        self.sent: list[tuple[str, Message]] = []
        self.disk = Disk(directory, sync=False)
        self.history = History(self.disk)
        others = [f"p{number}" for number in range(1, size)]
        self.node = RaftNode("me", others, self.disk, self.history, self, TUNING)
        for other in others:
            self.node.on_connected(other)
            self.node.on_hello(other, True, Progress())
        assert not self.node.admission.is_pending

    def send(self, peer: str, message: Message) -> None:
        self.sent.append((peer, message))

    def has_capacity(self, peer: str) -> bool:
        return True

    def sent_messages(self, kind: str) -> list[Message]:
        """The messages of this kind that the node has sent since the last call."""
        messages = [message for _, message in self.sent if message["type"] == kind]
        self.sent = [each for each in self.sent if each[1]["type"] != kind]
        return messages

    def append(
        self, term: int, previous: tuple[int, int], *entries: tuple[int, bytes], commit: int = 1
    ) -> Message:
        """Deliver entries (term, command) after `previous` (index, term), and return the reply."""
        first = previous[0] + 1
        self.node.on_message(
            "p1",
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit,
                "last_index": previous[0] + len(entries),
                "prevLogIdx": previous[0],
                "prevLogTerm": previous[1],
                "entries": [
                    (b"\0" + command, first + place, each)
                    for place, (each, command) in enumerate(entries)
                ],
            },
        )
        self.node.tick()
        return self.sent_messages("next_node_idx")[-1]

    def lead(self) -> None:
        """Become the leader with the votes of p1 and, in a cluster of five, p2."""
        self.node._SyncObj__raftElectionDeadline = 0
        self.node.tick()
        requests = self.sent_messages("pre_vote")
        for peer in ("p1", "p2"):
            self.node.on_message(peer, {"type": "pre_vote_granted", "term": requests[0]["term"]})
        self.node.tick()
        for peer in ("p1", "p2"):
            self.node.on_message(peer, {"type": "response_vote", "term": self.node.term})
        self.node.tick()
        assert self.node.is_leader


@pytest.fixture(params=[3])
def bench(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NodeWithScriptedPeers]:
    bench = NodeWithScriptedPeers(tmp_path / "me", request.param)
    yield bench
    bench.node.close()
    bench.disk.close()


def test_a_short_or_repeated_message_deletes_no_entry(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0), (1, b"a"), (1, b"b"), (1, b"c"))
    answer = bench.append(1, (1, 0), (1, b"a"))
    assert (answer["next_node_idx"], answer["success"]) == (3, True)
    assert bench.append(1, (2, 1))["next_node_idx"] == 3
    assert [command for command, _, _ in bench.node.journal[1:]] == [b"\0a", b"\0b", b"\0c"]


def test_a_conflict_of_terms_deletes_the_rest_of_the_log(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0), (1, b"a"), (1, b"b"), (1, b"c"))
    answer = bench.append(2, (1, 0), (1, b"a"), (2, b"B"))
    assert (answer["next_node_idx"], answer["success"]) == (4, True)
    assert [command for command, _, _ in bench.node.journal[1:]] == [b"\0a", b"\0B"]


def test_the_reply_names_the_entry_where_the_logs_match(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0), (1, b"a"), (1, b"b"), (1, b"c"))
    ahead = bench.append(2, (9, 2))
    assert (ahead["next_node_idx"], ahead["reset"], ahead["success"]) == (5, True, False)
    conflict = bench.append(2, (4, 2))
    assert (conflict["next_node_idx"], conflict["reset"], conflict["success"]) == (2, True, False)


def test_only_matching_entries_are_committed(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0), (1, b"old"), (1, b"old"), (1, b"old"))
    bench.append(2, (2, 1), commit=4)  # the new leader may have other entries 3 and 4
    assert bench.node.raftCommitIndex == 2


def test_committed_entries_are_never_deleted(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0), (1, b"a"), (1, b"b"), commit=3)
    with pytest.raises(RaftBroken, match="another entry 3"):
        bench.append(2, (2, 1), (2, b"B"), commit=3)


def test_an_old_leader_gets_the_new_term(bench: NodeWithScriptedPeers) -> None:
    bench.append(5, (1, 0))
    answer = bench.append(4, (1, 0), (4, b"late"))
    assert (answer["term"], answer["success"], bench.node.journal.last_index) == (5, False, 1)


def test_a_later_term_ends_the_leadership(bench: NodeWithScriptedPeers) -> None:
    bench.lead()
    later = bench.node.term + 3
    bench.node.on_message(
        "p1",
        {
            "type": "next_node_idx",
            "term": later,
            "next_node_idx": 1,
            "reset": False,
            "success": False,
        },
    )
    assert (bench.node.is_leader, bench.node.term) == (False, later)


def test_a_reply_of_another_term_does_not_count(bench: NodeWithScriptedPeers) -> None:
    bench.lead()
    results: list[Any] = []
    bench.node.propose(b"x", lambda result, reason: results.append(result))
    bench.node.tick()
    last = bench.node.journal.last_index
    answer = {"type": "next_node_idx", "next_node_idx": last + 1, "reset": False, "success": True}
    bench.node.on_message("p1", {**answer, "term": bench.node.term - 1})
    bench.node.tick()
    assert results == []
    bench.node.on_message("p1", {**answer, "term": bench.node.term})
    bench.node.tick()
    assert results == [b"x"]


@pytest.mark.parametrize("is_quiet", [False, True])
def test_only_a_quiet_commit_is_not_announced(bench: NodeWithScriptedPeers, is_quiet: bool) -> None:
    def acknowledge() -> bool:
        reply = {"type": "next_node_idx", "term": bench.node.term, "reset": False, "success": True}
        bench.node.on_message("p1", {**reply, "next_node_idx": bench.node.journal.last_index + 1})
        return bench.node.tick()

    bench.lead()
    assert acknowledge()  # the first entry of the term
    results: list[Any] = []
    bench.node.propose(b"x", lambda result, reason: results.append(result), is_quiet=is_quiet)
    bench.node.tick()
    assert acknowledge() is not is_quiet
    assert results == [b"x"]


def test_a_node_rests_until_its_next_step(bench: NodeWithScriptedPeers) -> None:
    deadline_s = time.monotonic() + TUNING.election_min_s
    bench.append(1, (1, 0), (1, b"a"))
    rest_s = bench.node.rest_s()
    if rest_s is None and time.monotonic() > deadline_s:
        pytest.skip("the machine was too slow: the time for an election has come")
    assert rest_s is not None
    assert rest_s <= TUNING.election_max_s
    bench.node._SyncObj__raftElectionDeadline = 0
    assert bench.node.rest_s() is None  # it looks for a leader
    bench.lead()
    rest_s = bench.node.rest_s()
    assert rest_s is not None
    assert rest_s <= TUNING.heartbeat_s


def test_peers_that_lack_nothing_get_fewer_heartbeats(bench: NodeWithScriptedPeers) -> None:
    bench.lead()
    reply = {"type": "next_node_idx", "term": bench.node.term, "reset": False, "success": True}
    for peer, interval_s in (("p1", TUNING.heartbeat_s), ("p2", TUNING.election_min_s / 3)):
        bench.node.on_message(peer, {**reply, "next_node_idx": bench.node.journal.last_index + 1})
        bench.node._SyncObj__newAppendEntriesTime = 0
        while bench.node.tick():
            pass
        assert bench.node.rest_s() == pytest.approx(interval_s, rel=0.1)


def test_an_impossible_acknowledgement_stops_the_node(bench: NodeWithScriptedPeers) -> None:
    bench.lead()
    message = {
        "type": "next_node_idx",
        "term": bench.node.term,
        "next_node_idx": 99,
        "reset": False,
        "success": True,
    }
    with pytest.raises(RaftBroken, match="never sent"):
        bench.node.on_message("p1", message)


@pytest.mark.parametrize("bench", [5], indirect=True)
def test_a_vote_counts_once_per_peer(bench: NodeWithScriptedPeers) -> None:
    bench.node._SyncObj__raftElectionDeadline = 0
    bench.node.tick()
    for peer in ("p1", "p2"):
        bench.node.on_message(peer, {"type": "pre_vote_granted", "term": bench.node.term + 1})
    bench.node.tick()
    for _ in range(3):
        bench.node.on_message("p1", {"type": "response_vote", "term": bench.node.term})
    assert bench.node.role == "candidate"
    bench.node.on_message("p2", {"type": "response_vote", "term": bench.node.term})
    assert bench.node.is_leader


def test_no_election_starts_without_pre_votes(bench: NodeWithScriptedPeers) -> None:
    bench.node._SyncObj__raftElectionDeadline = 0
    for _ in range(5):
        bench.node.tick()
    assert (bench.node.role, bench.node.term) == ("follower", 0)


def test_a_node_with_a_leader_grants_no_pre_vote(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0), (1, b"a"))
    request = {"type": "pre_vote", "term": 2, "last_log_index": 9, "last_log_term": 1}
    bench.node.on_message("p2", request)
    assert bench.sent_messages("pre_vote_granted") == []
    bench.node._leader_seen_s = float("-inf")
    bench.node.on_message("p2", request)
    assert [each["term"] for each in bench.sent_messages("pre_vote_granted")] == [2]
    bench.node.on_message("p2", {**request, "last_log_index": 1})
    assert bench.sent_messages("pre_vote_granted") == []


def test_a_pre_vote_request_with_an_old_term_gets_the_new_one(bench: NodeWithScriptedPeers) -> None:
    bench.append(7, (1, 0))
    bench.node.on_message(
        "p2", {"type": "pre_vote", "term": 3, "last_log_index": 9, "last_log_term": 9}
    )
    bench.node.tick()
    assert [each["term"] for each in bench.sent_messages("next_node_idx")] == [7]


def test_one_fsync_precedes_all_replies_of_a_iteration(bench: NodeWithScriptedPeers) -> None:
    before = bench.disk.commits
    for number in range(50):
        message = {
            "type": "append_entries",
            "term": 1,
            "commit_index": 1,
            "last_index": number + 2,
            "prevLogIdx": number + 1,
            "prevLogTerm": 1 if number else 0,
            "entries": [(b"\0x", number + 2, 1)],
        }
        bench.node.on_message("p1", message)
    assert bench.sent_messages("next_node_idx") == []
    term_and_vote = bench.disk.commits - before
    bench.node.tick()
    assert len(bench.sent_messages("next_node_idx")) == 50
    assert (term_and_vote, bench.disk.commits - before) == (1, 2)


def test_proposals_fail_at_once_if_the_leader_is_replaced(bench: NodeWithScriptedPeers) -> None:
    bench.lead()
    reasons: list[int] = []
    bench.node.propose(b"x", lambda _, reason: reasons.append(reason))
    bench.node.tick()
    bench.append(bench.node.term + 1, (1, 0))
    assert len(reasons) == 1
    assert reasons != [0]


def test_a_proposal_to_a_follower_fails(bench: NodeWithScriptedPeers) -> None:
    reasons: list[int] = []
    bench.node.propose(b"x", lambda _, reason: reasons.append(reason))
    bench.node.tick()
    assert len(reasons) == 1
    assert reasons != [0]


def test_entries_with_pickled_data_stop_the_node(bench: NodeWithScriptedPeers) -> None:
    bench.append(1, (1, 0))
    message = {
        "type": "append_entries",
        "term": 1,
        "commit_index": 2,
        "last_index": 2,
        "prevLogIdx": 1,
        "prevLogTerm": 0,
        "entries": [(b"\x03" + b"cos\nsystem\n(S'false'\ntR.", 2, 1)],
    }
    bench.node.on_message("p1", message)
    with pytest.raises(RaftBroken, match="kind 3"):
        bench.node.tick()


def test_a_state_newer_than_the_journal_is_corruption(tmp_path: Path) -> None:
    disk = Disk(tmp_path, sync=False)
    history = History(disk)
    history.applied = 40
    with pytest.raises(Mq9Error, match="entry 40"):
        RaftNode("me", [], disk, history, fleet.Wire.__new__(fleet.Wire), TUNING)
    disk.close()


# --- The status, which the thread of the API reads ------------------------------------------------


@contextmanager
def interleaving(other_thread: Callable[[], None]) -> Iterator[None]:
    """Run `other_thread` at each call and return in the block, where Python can switch threads."""
    previous = sys.getprofile()
    sys.setprofile(lambda *_: other_thread())
    try:
        yield
    finally:
        sys.setprofile(previous)


def test_peers_can_be_listed_while_they_reconnect(bench: NodeWithScriptedPeers) -> None:
    node = bench.node
    changes = cycle(product([node.on_disconnected, node.on_connected], ["p1", "p2"]))

    def change_a_connection() -> None:
        change, peer = next(changes)
        change(peer)

    with interleaving(change_a_connection):
        lists = [node.connected for _ in range(10)]
    assert all(peers in ([], ["p1"], ["p2"], ["p1", "p2"]) for peers in lists)


def test_indexes_can_be_read_while_a_snapshot_is_installed(bench: NodeWithScriptedPeers) -> None:
    journal, seen = bench.node.journal, set()
    entries = [pb.Entry(term=1, command=b"\0a"), pb.Entry(term=1, command=b"\0b")]
    message = {
        "type": "append_entries",
        "term": 1,
        "commit_index": 9,
        "last_index": 9,
        "serialized": pb.SnapshotChunk(index=9, entries=entries, last=True),
    }
    with interleaving(lambda: seen.add((journal.first_index, journal.last_index))):
        bench.node.on_message("p1", message)
    assert seen == {(1, 1), (8, 9)}
