"""When a node with an empty disk may take part in Raft.

A disk is empty in a new cluster, or because somebody replaced it, or after corruption. Such a node
has forgotten which entries it acknowledged and for whom it voted. If it took part at once, a
majority could form that lacks an acknowledged entry. So:

- If every peer announces an empty disk too, the cluster is new, and the node is a member. All nodes
  must run at the same time for this, once. A node with `--join` or a roster never founds a cluster.
  A node that has set corrupt files aside does not announce an empty disk.
- Otherwise the node only listens: it stores what the leader sends, but it does not vote, starts no
  election, and its acknowledgements do not count. It becomes a member when, in one term of one
  leader, the leader has committed an entry that it logged after its first message to this node.
  That entry was committed without this node, so a majority of the others supports this leader. A
  leader that this node helped to replace before it lost its disk cannot commit such an entry. And
  by then, this node has everything that is committed up to that entry.
- It waits for at least two election timeouts, so that every election in which it voted before has
  ended.

So one node of three, or two of five, can be replaced while the others run. If no majority remembers
its data, nothing is ever committed: docs/reference/meta-nodes.md describes what an operator can do.
"""

import logging

from meta_service.disk import NODE, Disk
from meta_service.journal import LmdbJournal

log = logging.getLogger(__name__)

MEMBER_KEY = b"member"


class Admission:
    """Decides when this node becomes a member.

    `is_pending` is true until then. `has_caught_up` becomes true when the rule for a replaced disk
    is met after this start. Members track it too, because it ends their comparison of logs.
    """

    def __init__(
        self, disk: Disk, journal: LmdbJournal, peers: frozenset[str], wait_s: float
    ) -> None:
        self._disk = disk
        self._journal = journal
        self._peers = peers
        self._wait_s = wait_s
        self._blank_peers: set[str] = set()
        # The leader and term with which this node is catching up, and when it first heard them.
        self._leader = ""
        self._term = 0
        self._since_s = 0.0
        self.may_found = True
        self.has_caught_up = False
        # The end of the leader's log when its first message of this term arrived.
        self._last_index = 0
        with disk.snapshot() as snapshot:
            self.is_pending = snapshot.get(NODE, MEMBER_KEY) is None

    @property
    def is_blank(self) -> bool:
        """Whether this node can be a member of a new cluster."""
        return self._journal.is_blank and not self._disk.was_corrupt

    def on_hello(self, peer: str, is_blank: bool) -> None:
        """A peer has connected and announced whether its disk is empty."""
        if not self.is_pending or not self.may_found:
            return
        if is_blank:
            self._blank_peers.add(peer)
        else:
            self._blank_peers.discard(peer)
        if self._blank_peers >= self._peers and self.is_blank:
            self._become_member("of a new cluster")

    def on_append(self, leader: str, term: int, last_index: int, now_s: float) -> None:
        """A leader has sent a message; its log ends at `last_index`."""
        if not self.has_caught_up and (leader, term) != (self._leader, self._term):
            self._leader, self._term, self._last_index = leader, term, last_index
            self._since_s = now_s

    def update(self, leader: str, term: int, commit_index: int, now_s: float) -> None:
        """Become a member if this node has everything that it may have acknowledged before."""
        if self.is_pending and self.may_found and not self._peers:
            self._become_member("as the only node")
        has_same_leader = bool(leader) and (leader, term) == (self._leader, self._term)
        if self.has_caught_up or not has_same_leader:
            return
        has_new_commit = commit_index > self._last_index
        have_elections_ended = now_s - self._since_s >= self._wait_s
        if has_new_commit and have_elections_ended:
            self.has_caught_up = True
            if self.is_pending:
                self._become_member(f"with all entries of {leader} up to {commit_index}")

    def needs_entry(self, commit_index: int) -> bool:
        """Whether the leader must commit a new entry before this node counts as caught up."""
        return not self.has_caught_up and commit_index <= self._last_index

    def _become_member(self, how: str) -> None:
        log.info("this node is now a member: %s", how)
        self._disk.put(NODE, MEMBER_KEY, b"1")
        self._journal.flush(force=True)
        self.is_pending = False
