"""A node with an empty disk: when it becomes a member."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from pysyncobj.monotonic import monotonic

from meta_service.admission import Admission
from meta_service.disk import Disk
from meta_service.frames import Message
from meta_service.journal import LmdbJournal
from meta_service.raft import RaftNode
from tests.meta.fleet import TUNING, History

WAIT_S = 2.0
OTHERS = frozenset({"p1", "p2"})


@dataclass
class Blank:
    """An empty disk and the admission of its node."""

    disk: Disk
    journal: LmdbJournal
    admission: Admission

    def restarted(self) -> Admission:
        """The admission after a restart of the node."""
        return Admission(self.disk, self.journal, OTHERS, WAIT_S)


@pytest.fixture
def blank(tmp_path: Path) -> Iterator[Blank]:
    disk = Disk(tmp_path / "node", sync=False)
    journal = LmdbJournal(disk)
    yield Blank(disk, journal, Admission(disk, journal, OTHERS, WAIT_S))
    disk.close()


def is_member(admission: Admission) -> bool:
    return not admission.is_pending


def test_a_new_entry_must_commit_and_the_wait_must_end(blank: Blank) -> None:
    admission = blank.admission
    admission.on_append("p1", 3, 10, now_s=100.0)
    admission.update("p1", 3, 11, now_s=100.0 + WAIT_S - 0.001)
    assert not is_member(admission), "an election in which it voted before may not have ended"
    admission.update("p1", 3, 10, now_s=100.0 + 10 * WAIT_S)
    assert not is_member(admission), "the leader has committed no new entry"
    assert not is_member(blank.restarted())
    admission.update("p1", 3, 11, now_s=100.0 + WAIT_S)
    assert is_member(admission)
    assert is_member(blank.restarted())


def test_later_messages_do_not_restart_the_wait(blank: Blank) -> None:
    blank.admission.on_append("p1", 3, 10, now_s=100.0)
    blank.admission.on_append("p1", 3, 50, now_s=101.0)
    blank.admission.update("p1", 3, 11, now_s=100.0 + WAIT_S)
    assert is_member(blank.admission)


@pytest.mark.parametrize("later", [("p2", 4), ("p1", 4)])
def test_another_leader_or_term_restarts_the_wait(blank: Blank, later: tuple[str, int]) -> None:
    blank.admission.on_append("p1", 3, 10, now_s=100.0)
    blank.admission.update(*later, 30, now_s=110.0)
    assert not is_member(blank.admission), "this leader has sent it nothing"
    blank.admission.on_append(*later, 20, now_s=110.0)
    blank.admission.update(*later, 20, now_s=120.0)
    blank.admission.update(*later, 21, now_s=110.0 + WAIT_S - 0.001)
    assert not is_member(blank.admission)
    blank.admission.update(*later, 21, now_s=110.0 + WAIT_S)
    assert is_member(blank.admission)


def test_nodes_with_empty_disks_form_a_new_cluster(blank: Blank) -> None:
    blank.admission.on_hello("p1", True)
    blank.admission.on_hello("p2", False)
    assert not is_member(blank.admission)
    blank.admission.on_hello("p2", True)
    assert is_member(blank.admission)


class Link:
    """Connections to peers that the test plays."""

    def send(self, peer: str, message: Message) -> None:
        """Ignore the message."""

    def has_capacity(self, peer: str) -> bool:
        return True


def test_the_wait_lasts_two_election_timeouts(tmp_path: Path) -> None:
    disk = Disk(tmp_path / "me", sync=False)
    node = RaftNode("me", sorted(OTHERS), disk, History(disk), Link(), TUNING)
    before_s = monotonic()
    for index in (2, 3):  # the leader has committed each one already
        message = {
            "type": "append_entries",
            "term": 1,
            "commit_index": index,
            "last_index": index,
            "prevLogIdx": index - 1,
            "prevLogTerm": index - 2,
            "entries": [(b"\0x", index, 1)],
        }
        node.on_message("p1", message)
        node.tick()
    assert node.journal.last_index == 3
    assert not is_member(node.admission)
    node.admission.update("p1", 1, 3, before_s + 2 * TUNING.election_max_s - 1)
    assert not is_member(node.admission)
    node.admission.update("p1", 1, 3, monotonic() + 2 * TUNING.election_max_s)
    assert is_member(node.admission)
    node.close()
    disk.close()
