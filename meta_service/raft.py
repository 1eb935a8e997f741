"""The Raft protocol: PySyncObj 0.3.17, with its log, network code and unsafe parts replaced.

This module has no sockets, threads or asyncio. engine.py passes messages in and calls `tick`, and
so do the simulations in the tests.

PySyncObj keeps the term, the votes, the leader, the commit index, and the order in which entries
are applied. This module replaces what the original does wrong.
docs/design/meta-service.md#pysyncobj lists each defect with its test.

- The log is an LmdbJournal. A node acknowledges no entry before it is on disk (`tick`).
- A follower deletes entries only if their terms conflict, and never committed ones (`_store`).
- Replies contain their term, votes count once per peer, and a node with an old term learns the new
  one (`_on_appended`).
- A node starts an election only if a majority would vote for it (`_pre_vote_won`, the PreVote
  extension of Raft). So a node that was disconnected does not replace the leader when it is back.
- Sending has flow control, and uses snapshot.py instead of pickled dumps (`_send_to`).
- A node with an empty disk does not vote, and its acknowledgements do not count, until it has
  everything (admission.py).
- A node that has restarted may have forgotten entries and votes, so it compares its log with those
  of the peers first (comparison.py). A leader forgets what such a node had acknowledged
  (`_forget_acknowledgements`).
- PySyncObj counts majorities among the configured nodes. Votes and commits also need a majority of
  the stored members (members.py), and the peers change with the roster (`_update_peers`).

Names that begin with `_SyncObj__` are private members of PySyncObj, as Python mangles them.
contracts.PYSYNCOBJ_INTERNALS lists all of them, and a test fails if one changes.
"""

import logging
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import FAIL_REASON
from pysyncobj.monotonic import monotonic
from pysyncobj.node import Node
from pysyncobj.syncobj import _COMMAND_TYPE, _RAFT_STATE
from pysyncobj.transport import Transport

from meta_service.admission import Admission
from meta_service.comparison import LogComparison, Position, Progress
from meta_service.contracts import Done, Machine, PeerSender, RaftBroken, Tuning
from meta_service.disk import Disk
from meta_service.frames import Message
from meta_service.journal import NO_OP, Entry, LmdbJournal
from meta_service.members import Members, is_majority
from meta_service.members_file import Names
from meta_service.roster import Roster
from meta_service.rounds import Rounds
from meta_service.snapshot import Snapshots
from mq9.common.config import limits
from mq9.errors import error

log = logging.getLogger(__name__)

REGULAR: Final = bytes([_COMMAND_TYPE.REGULAR])
# Far more terms than a node can have forgotten, because each needs an election by a majority.
SKIPPED_TERMS: Final = 1000
_ROLE_NAMES: Final = ("follower", "candidate", "leader")  # by _RAFT_STATE
# As the time of the next heartbeat or election, this makes it due in the next tick.
_AT_ONCE: Final = 0
_ENTRY_OVERHEAD_BYTES: Final = 16  # an estimate of what a frame needs besides each command


class _Wire(Transport):  # type: ignore[misc]  # PySyncObj is published without types
    """The transport that PySyncObj sends with. Received messages do not pass through it."""

    def __init__(self, outgoing: Callable[[Node, Message], None]) -> None:
        super().__init__(None, None, None)
        self._outgoing = outgoing

    def send(self, node: Node, message: Message) -> bool:
        self._outgoing(node, message)
        return True


class RaftNode(SyncObj):  # type: ignore[misc]  # PySyncObj is published without types
    """The Raft state of one node. One thread calls all methods that change it.

    The node must stop after a storage failure or RaftBroken.
    """

    _SyncObj__raftMatchIndex: dict[Node, int]
    _SyncObj__otherNodes: set[Node]

    def __init__(
        self,
        node: str,
        peers: list[str],
        disk: Disk,
        machine: Machine,
        link: PeerSender,
        tuning: Tuning,
    ) -> None:
        self._machine, self._link = machine, link
        self._tuning = tuning
        self.journal = LmdbJournal(disk, machine.save)
        self._snapshots = Snapshots(disk, self.flush_state)
        self._peers = {name: Node(name) for name in peers}
        # The proposals that are not in the log yet: command, callback, and whether it is quiet.
        self._proposals: deque[tuple[bytes, Done, bool]] = deque()
        self._quiet_index = 0  # the last entry whose commit the peers need not learn at once
        # Replies wait here until the entries that they acknowledge are on disk.
        self._replies: list[tuple[Node, Message]] = []
        self._votes: set[str] = set()
        self._vote_term = 0  # the term for which this node requested votes
        self._pre_votes: set[str] = set()
        self._pre_vote_term = 0  # the term for which this node requested pre-votes
        self._pre_vote_due_s = 0.0
        self._must_elect = False  # start the next election without pre-votes
        self._leader_seen_s = float("-inf")
        self.members = Members(node, peers, disk.directory)
        # The first entry that this leader has logged with the present lists and roster.
        self._members_index = 0
        self._members_revision = 0  # for which the peers were last updated
        # By peer: whether the API of this node accepts its cluster token, as of its last Hello.
        self.accepts_token: dict[str, bool] = {}
        self.rounds = Rounds(node, self.members)
        self._leader_round = 0  # the round in the leader's latest message
        self.admission = Admission(disk, self.journal, frozenset(peers), 2 * tuning.election_max_s)
        self.comparison = LogComparison(self.members.compared_peers, tuning.peer_wait_s)
        super().__init__(
            Node(node),
            list(self._peers.values()),
            self._conf(),
            transport=_Wire(self._send_from_pysyncobj),
        )
        self._restore()
        if self.members.roster is not None:
            self._set_peers()
        # The constructor of PySyncObj would call this before the object is complete.
        self.conf.onStateChanged = self._on_role_changed

    def _conf(self) -> SyncObjConf:
        return SyncObjConf(
            autoTick=False,
            # otherwise PySyncObj opens a pipe and sends one entry per frame
            appendEntriesUseBatch=True,
            appendEntriesPeriod=self._tuning.heartbeat_s,
            raftMinTimeout=self._tuning.election_min_s,
            raftMaxTimeout=self._tuning.election_max_s,
            leaderFallbackTimeout=self._tuning.step_down_s,
            # for PySyncObj's own transport; it must only be larger than the other timeouts
            connectionTimeout=3600,
            commandsWaitLeader=False,
            # PySyncObj does not prevent two changes at once, so members.py makes them
            dynamicMembershipChange=False,
            journalFile=None,
            fullDumpFile=None,
            useFork=False,
        )

    def _restore(self) -> None:
        """Replace the empty log and state that PySyncObj has created with those on disk."""
        self._SyncObj__raftLog = self.journal
        self._SyncObj__raftCurrentTerm = max(self.journal.getCurrentTerm(), self.journal.last_term)
        self._SyncObj__votedForNodeId = self.journal.getVotedForNodeId()
        applied = max(self._machine.applied, 1)
        self._SyncObj__raftLastApplied = applied
        stored_commit = min(self.journal.getRaftCommitIndex(), self.journal.last_index)
        self._SyncObj__raftCommitIndex = max(stored_commit, applied)
        if self.journal.term_at(applied) is None:
            raise error(
                "DATA_DAMAGED",
                reason=f"the state includes entry {applied}, but the journal does not have it",
            )

    # --- Status -----------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return bool(self._SyncObj__raftState == _RAFT_STATE.LEADER)

    @property
    def is_leader_alive(self) -> bool:
        """Whether this node leads, or has heard from the leader recently.

        `leader` cannot tell: an isolated node wins no pre-vote, so it stays in the old term.
        """
        return self.is_leader or monotonic() - self._leader_seen_s < 2 * self._tuning.election_max_s

    @property
    def leader(self) -> str:
        """The last known leader of the term; empty if there is none."""
        node: Node | None = self._SyncObj__raftLeader
        return "" if node is None else str(node.id)

    @property
    def live_leader(self) -> str:
        """The leader to name to clients; empty if it has been silent.

        A node that is removed or cut off never learns of a later term. If it kept naming its last
        leader, a client would alternate between these two nodes, and never try the others.
        """
        return self.leader if self.is_leader_alive else ""

    @property
    def role(self) -> str:
        if not self._counts:
            return "joining"
        state: int = self._SyncObj__raftState
        return _ROLE_NAMES[state]

    @property
    def _counts(self) -> bool:
        """Whether other nodes may rely on the votes and acknowledgements of this one."""
        return not self.admission.is_pending and not self.comparison.is_waiting

    @property
    def progress(self) -> Progress:
        """What this node announces about its log."""
        committed = self._SyncObj__raftCommitIndex
        return Progress(
            self.term, self._last, Position(self.journal.term_at(committed) or 0, committed)
        )

    @property
    def _last(self) -> Position:
        """The last entry of the log."""
        return Position(self.journal.last_term, self.journal.last_index)

    @property
    def term(self) -> int:
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def connected(self) -> list[str]:
        # The thread of the API reads this too, and a peer can connect during the iteration.
        nodes = self._SyncObj__connectedNodes.copy()
        return sorted(node.id for node in nodes)

    @property
    def peers_with_another_token(self) -> Names:
        return frozenset(peer for peer in self.connected if not self.accepts_token.get(peer, True))

    def running_nodes(self, index: int = 1) -> Names:
        """Return this leader and the peers that reply, count, and have acknowledged `index`."""
        since_s = monotonic() - self._tuning.step_down_s
        return frozenset({self.members.node}).union(
            name
            for name, node in self._peers.items()
            if self._SyncObj__raftMatchIndex.get(node, 0) >= index
            and self._SyncObj__lastResponseTime.get(node, since_s) > since_s
        )

    @property
    def log_end(self) -> Position:
        """The present term and the last index. It grows with each change that a leader makes."""
        return Position(self.term, self.journal.last_index)

    def pending_count(self) -> int:
        """Return the number of proposals without a result."""
        return len(self._proposals) + len(self._SyncObj__commandsWaitingCommit)

    # --- Commands ---------------------------------------------------------------------------------

    def propose(self, command: bytes, done: Done, *, is_quiet: bool = False) -> None:
        """Have a command committed and applied. A later `tick` calls `done`.

        `is_quiet` means that no watcher waits for the command. The peers then learn of its commit
        with the next heartbeat, which saves a message to each of them.
        """
        self._proposals.append((REGULAR + command, done, is_quiet))

    def begin_round(self) -> None:
        """Begin to prove the leadership without an entry. The next `tick` sends the heartbeats."""
        self.rounds.number += 1
        self._SyncObj__newAppendEntriesTime = _AT_ONCE

    def on_hello(self, peer: str, is_blank: bool, progress: Progress) -> None:
        """A peer has connected. Its messages follow."""
        self._forget_acknowledgements(peer)
        self.comparison.on_hello(peer, progress, monotonic())
        if self.comparison.used_term > self.term:
            self._enter_term(self.comparison.used_term)
        # A peer with another list cannot found a cluster with this node: it may belong to one.
        self.admission.on_hello(peer, is_blank and not self.members.disagrees(peer))

    def on_connected(self, peer: str) -> None:
        if peer in self._peers:
            self._SyncObj__onNodeConnected(self._peers[peer])

    def on_disconnected(self, peer: str) -> None:
        if peer in self._peers:  # the connection of a removed peer ends after its removal
            self._forget_acknowledgements(peer)
            self._SyncObj__onNodeDisconnected(self._peers[peer])

    def _forget_acknowledgements(self, peer: str) -> None:
        """Stop counting what a peer has acknowledged, until its next reply.

        The peer may return with a shorter log, and PySyncObj would count it for the lost entries.
        """
        self._SyncObj__raftMatchIndex[self._peers[peer]] = 0
        self.rounds.forget(peer)

    def hand_over(self) -> None:
        """Ask the peer with the longest log to start an election, because this leader stops."""
        self.transferLeadership(None)

    # --- Members ----------------------------------------------------------------------------------

    def order_members(self, roster: Roster) -> None:
        """As the leader, begin the change of a command (member_commands.py)."""
        self.members.order(roster)
        self._log_members_entry()
        self._update_peers()

    def grow(self, roster: Roster) -> None:
        """As the former sole node, lead again and add the empty nodes of this roster."""
        self.members.grow(roster)
        self._update_peers()

    def on_introduction(self, introduction: Roster) -> None:
        """Accept the roster that a peer has announced, unless a live leader provides one."""
        if not self.is_leader_alive:
            self.members.on_introduction(introduction)
            self._update_peers()

    def _lead_members(self) -> None:
        """As the leader, store the members, or take the next step of their change."""
        if not self.is_leader:
            return
        has_changed = self.members.lead(
            has_committed=self._has_committed_members,
            caught_up=self.running_nodes(self._members_index),
            log_end=self.log_end,
        )
        if has_changed:
            self._log_members_entry()
        self._update_peers()
        successor = self._successor()
        if successor and successor in self.running_nodes(self.journal.last_index):
            self._link.send(successor, {"type": "timeout_now", "term": self.term})

    @property
    def _has_committed_members(self) -> bool:
        return bool(self._SyncObj__raftCommitIndex >= self._members_index)

    def _log_members_entry(self) -> None:
        self._members_index = self.journal.last_index + 1
        self.journal.add(NO_OP, self._members_index, self.term)

    def _successor(self) -> str:
        """Return the node that is to complete the removal of this leader; empty if none is due.

        Meanwhile the leader holds its proposals back. With a longer log than its successor, it
        could not vote for that node.
        """
        if not (self.is_leader and self.members.is_leaving and self._has_committed_members):
            return ""
        ready = self.members.configured & self.running_nodes(self._SyncObj__raftCommitIndex)
        return min(ready, default="")

    def _update_peers(self) -> None:
        if self._members_revision != self.members.revision:
            self._members_revision = self.members.revision
            self._set_peers()

    def _set_peers(self) -> None:
        """Give PySyncObj, and the rules for a node that starts, the peers that `members` has."""
        members, now_s = self.members, monotonic()
        for name in self._peers.keys() - members.peers:
            self.on_disconnected(name)
            self._snapshots.cancel(name)
        kept = {name: node for name, node in self._peers.items() if name in members.peers}
        added = {name: Node(name) for name in sorted(members.peers - kept.keys())}
        self._peers = kept | added  # a new dict, because other threads read it
        for node in added.values():
            self._reset_replication(node)
        self._SyncObj__otherNodes = {Node(name) for name in members.counted_peers}
        for node in self._SyncObj__otherNodes:
            self._SyncObj__raftMatchIndex.setdefault(node, 0)
            self._SyncObj__lastResponseTime.setdefault(node, now_s)
        self._votes &= members.peers
        self.comparison.on_peers_changed(members.compared_peers, now_s)
        if members.roster is not None or members.introduced.addresses:
            self.admission.may_found = False

    def _reset_replication(self, node: Node) -> None:
        self._SyncObj__raftNextIndex[node] = self.journal.last_index + 1
        self._SyncObj__raftMatchIndex[node] = 0

    @property
    def _is_alone(self) -> bool:
        """Whether this node is a majority by itself."""
        return not self._SyncObj__otherNodes

    # --- One iteration ----------------------------------------------------------------------------

    def tick(self) -> bool:
        """Do the work that is due. Call this after messages, after a proposal, and after `rest_s`.

        The order is what makes acknowledgements safe:

        1. Make received entries durable, and then acknowledge them.
        2. Add the proposals to the log.
        3. Commit and apply the entries that a majority has, and send new entries.
        4. Make the log durable, while the peers receive the entries.

        PySyncObj always counts the leader's own copy. A peer's acknowledgement arrives only in a
        later tick, so step 4 has stored that copy by then.

        Returns True if the caller should tick again at once, to tell the peers of the progress.
        """
        self._flush_and_reply()
        self._lead_members()
        self._checkCommandsToApply()
        if self._is_alone:
            self.journal.flush()  # This node is the majority, so it commits in this tick.
        commit_before, last_before = self._SyncObj__raftCommitIndex, self.journal.last_index
        if self.journal.is_dirty:
            self._SyncObj__newAppendEntriesTime = _AT_ONCE
        with self._acknowledgements_of_members():
            self._onTick(0)
        self._flush_and_reply()
        self.admission.update(self.leader, self.term, self._SyncObj__raftCommitIndex, monotonic())
        self._update_comparison()

        commit = self._SyncObj__raftCommitIndex
        is_one_quiet_commit = commit == commit_before + 1 and commit == self._quiet_index
        must_announce_commit = commit != commit_before and not is_one_quiet_commit
        if not must_announce_commit and self.journal.last_index == last_before:
            return False
        self._SyncObj__newAppendEntriesTime = _AT_ONCE
        return self.is_leader

    @contextmanager
    def _acknowledgements_of_members(self) -> Iterator[None]:
        """Hide from PySyncObj the acknowledgements of entries that most stored members lack.

        PySyncObj would commit them with a majority of the configured nodes alone.
        """
        if not self.is_leader or self.members.lists == (self.members.configured,):
            yield
            return
        acknowledged = self._SyncObj__raftMatchIndex
        last_indexes = {node.id: index for node, index in acknowledged.items()}
        last_indexes[self.selfNode.id] = self.journal.last_index
        limit = self.members.majority_index(last_indexes)
        self._SyncObj__raftMatchIndex = {
            node: min(index, limit) for node, index in acknowledged.items()
        }
        try:
            yield
        finally:
            self._SyncObj__raftMatchIndex = acknowledged

    def rest_s(self) -> float | None:
        """Return how long `tick` has nothing to do unless a message or a proposal arrives.

        None means that this node is joining or looks for a leader, and needs frequent ticks.
        """
        if self.is_leader:
            return float(self._SyncObj__newAppendEntriesTime - monotonic())
        left_s = float(self._SyncObj__raftElectionDeadline - monotonic())
        return left_s if left_s > 0 and self._counts else None

    def _update_comparison(self) -> None:
        if self.is_leader or self.admission.has_caught_up:
            self.comparison.end()
        elif not self.admission.is_pending and self.comparison.end_if_due(monotonic()):
            # An absent peer may have entries of the next terms.
            self._enter_term(self.term + SKIPPED_TERMS)

    def _enter_term(self, term: int) -> None:
        """Become a follower without a leader in a later term."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(_RAFT_STATE.FOLLOWER)

    def _flush_and_reply(self) -> None:
        """Make all new entries durable with one fsync, then send the replies that depend on it."""
        self.journal.flush()
        replies, self._replies = self._replies, []
        for node, message in replies:
            self._link.send(node.id, message)

    def flush_state(self) -> None:
        """Make the state of all applied entries durable too, for readers of the disk."""
        self.journal.flush(force=True)

    def _checkCommandsToApply(self) -> None:  # noqa: N802  # replaces PySyncObj's
        """Add the proposals to the log. Despite PySyncObj's name, this applies nothing."""
        if self._successor():
            return
        for _ in range(len(self._proposals)):
            command, done, is_quiet = self._proposals.popleft()
            if not self.is_leader:
                done(None, FAIL_REASON.NOT_LEADER)
                continue
            index = self.journal.last_index + 1
            self.journal.add(command, index, self.term)
            if is_quiet:
                self._quiet_index = index
            self._SyncObj__commandsWaitingCommit[index].append((self.term, done))

    def _SyncObj__doApplyCommand(self, command: bytes) -> Any:  # noqa: N802  # replaces PySyncObj's
        kind, index = command[0], self._SyncObj__raftLastApplied + 1
        if kind == _COMMAND_TYPE.REGULAR:
            return self._machine.apply(index, command[1:])
        if kind == _COMMAND_TYPE.NO_OP:
            return self._machine.apply(index, None)
        raise RaftBroken(f"entry {index} is of kind {kind}, which no node proposes")

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802  # replaces PySyncObj's
        """Delete the oldest applied entries if the journal is too long.

        The same transaction stores the state, so a crash cannot lose the effect of these entries.
        """
        is_large = self.journal.bytes >= limits.META_LOG_BYTES_MAX
        if len(self.journal) < self._tuning.log_entries_max and not is_large:
            return
        # This is the index of the state machine, or 1 if it has applied nothing yet.
        applied = self._SyncObj__raftLastApplied
        kept = 1 if is_large else self._tuning.log_entries_kept
        first_kept = max(applied - kept, self.journal.first_index)
        if self.journal.term_at(applied) is None:
            raise RaftBroken(
                f"the journal does not have entry {applied}, the last one that was applied"
            )
        deleted = first_kept - self.journal.first_index
        if deleted > 0:
            log.info("deleting %d journal entries before %d", deleted, first_kept)
            self.journal.deleteEntriesTo(deleted)
            self.journal.flush()

    def _on_role_changed(self, old: int, new: int) -> None:
        log.info("%s is now %s in term %d", self.selfNode.id, _ROLE_NAMES[new], self.term)
        if new == _RAFT_STATE.LEADER:
            # PySyncObj now logs an empty entry, and resets only the peers that it counts.
            self._members_index = self.journal.last_index + 1
            for node in self._peers.values():
                self._reset_replication(node)
        if old == _RAFT_STATE.LEADER:
            self.fail_pending()

    def fail_pending(self) -> None:
        """Fail the uncommitted proposals, because this node no longer leads or is stopping.

        The next leader may or may not commit them. The clients retry with the same request id.
        """
        pending = self._SyncObj__commandsWaitingCommit
        callbacks = [done for index in sorted(pending) for _, done in pending[index]]
        pending.clear()
        for done in callbacks:
            done(None, FAIL_REASON.UNKNOWN_OUTCOME)

    # --- Sending ----------------------------------------------------------------------------------

    def _send_from_pysyncobj(self, node: Node, message: Message) -> None:
        """Send a vote or a vote request, the only messages that PySyncObj sends itself.

        PySyncObj asks only the peers that it counts, but during a change of the members the votes
        of others are needed too. So the first request of a term goes to all peers, and the
        remaining ones are dropped.
        """
        if message["type"] != "request_vote":
            self._link.send(node.id, message)
        elif message["term"] != self._vote_term:
            self._votes, self._vote_term = set(), message["term"]
            for peer in self._peers:
                self._link.send(peer, message)

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802  # replaces PySyncObj's
        now_s = monotonic()
        self._SyncObj__newAppendEntriesTime = now_s + self._heartbeat_s()
        for node in self._peers.values():
            if node in self._SyncObj__connectedNodes:
                self._send_to(node, now_s + self._tuning.heartbeat_s)
            else:
                self._snapshots.cancel(node.id)

    def _heartbeat_s(self) -> float:
        """Return the time until the next heartbeat.

        While no peer lacks more than the last entry, the interval doubles to save CPU time. At
        least three heartbeats must still fit into the election and step-down timeouts.
        """
        tuning, matched = self._tuning, self._SyncObj__raftMatchIndex
        needed_index = self.journal.last_index - 1
        if any(matched.get(node, 0) < needed_index for node in self._peers.values()):
            return tuning.heartbeat_s
        idle_s = min(2 * tuning.heartbeat_s, tuning.election_min_s / 3, tuning.step_down_s / 3)
        return max(tuning.heartbeat_s, idle_s)

    def _send_to(self, node: Node, until_s: float) -> None:
        """Send at least a heartbeat, and then the entries that the peer lacks while it reads them.

        Sending ends at `until_s`, so that a long backlog does not delay the other heartbeats.
        """
        next_index = self._SyncObj__raftNextIndex
        while self._link.has_capacity(node.id):
            next_index[node] = min(next_index[node], self.journal.last_index + 1)
            # A message names the entry before its first one, so the journal must still have that.
            if next_index[node] - 1 < self.journal.first_index:
                self._send_snapshot_chunk(node)
            else:
                self._send_entries(node)
            if monotonic() > until_s or next_index[node] > self.journal.last_index:
                return

    def _send_entries(self, node: Node) -> None:
        """Send one message with the next entries, without waiting for the previous reply."""
        previous = self._SyncObj__raftNextIndex[node] - 1
        position = previous - self.journal.first_index
        entries, size = [], 0
        for entry in self.journal[position + 1 : position + 1 + limits.META_LOG_ENTRIES_MAX]:
            entries.append(entry)
            size += len(entry[0]) + _ENTRY_OVERHEAD_BYTES
            if size >= limits.META_APPEND_BYTES_MAX:
                break
        self._SyncObj__raftNextIndex[node] = previous + 1 + len(entries)
        self._send_append(
            node, prevLogIdx=previous, prevLogTerm=self.journal[position][2], entries=entries
        )

    def _send_snapshot_chunk(self, node: Node) -> None:
        chunk = self._snapshots.next_chunk(node.id)
        self._send_append(node, serialized=chunk)
        if chunk.last:
            self._SyncObj__raftNextIndex[node] = chunk.index + 1

    def _send_append(self, node: Node, **content: Any) -> None:
        header = {
            "term": self.term,
            "commit_index": self._SyncObj__raftCommitIndex,
            "last_index": self.journal.last_index,
            "members": self.members.lists,
            "roster": self.members.roster,
            "round": self.rounds.number,
        }
        self._link.send(node.id, {"type": "append_entries", **header, **content})

    def _reply(
        self, node: Node, next_index: int, *, success: bool = False, reset: bool = False
    ) -> None:
        """Queue a reply that names the next entry that this node needs. The next `tick` sends it.

        `success` acknowledges all earlier entries, unless this node does not count yet. `reset`
        makes the leader continue at `next_index`, also if it has sent later entries.
        """
        message = {
            "type": "next_node_idx",
            "term": self.term,
            "next_node_idx": next_index,
            "reset": reset,
            "round": self._leader_round if success and self._takes_part_in_rounds() else 0,
        }
        self._replies.append((node, {**message, "success": success and self._counts}))

    def _takes_part_in_rounds(self) -> bool:
        """Whether this node answers heartbeat rounds.

        If it does not, an idle leader logs barriers, without which this node could not catch up.
        """
        return self._counts and not self.admission.needs_entry(self._SyncObj__raftCommitIndex)

    # --- Receiving --------------------------------------------------------------------------------

    def on_message(self, peer: str, message: Message) -> None:
        """A peer has sent a message. The next `tick` sends the replies."""
        node = self._peers.get(peer)
        if node is None:
            return  # the peer was removed while this message was being read
        kind = message["type"]
        if kind == "append_entries":
            self._on_append(node, message)
        elif kind == "next_node_idx":
            self._on_appended(node, message)
        elif kind == "pre_vote":
            self._on_pre_vote(node, message)
        elif kind == "pre_vote_granted":
            if message["term"] == self._pre_vote_term:
                self._pre_votes.add(peer)
        elif kind == "timeout_now":
            if peer == self.leader and message["term"] == self.term and self._counts:
                self._must_elect = True
                self._SyncObj__raftElectionDeadline = _AT_ONCE
        elif kind == "response_vote":
            self._on_vote(peer, message)
        elif kind == "request_vote":
            self._on_vote_request(node, message)

    def _on_append(self, node: Node, message: Message) -> None:
        """Handle a heartbeat, entries or a snapshot chunk from a leader."""
        if message["term"] < self.term:
            self._reply(node, 1)  # the term in the reply tells an old leader that it was replaced
            return
        self._follow(node, message)
        # A leader has all entries that were committed in earlier terms. Within its own term, a
        # short log only means that the message is old.
        is_leader_log_short = message["last_index"] < self._SyncObj__raftCommitIndex
        if is_leader_log_short and message["term"] > self.progress.committed.term:
            self._check_not_committed(message["last_index"] + 1)
        leader_log = Position(message["term"], message["last_index"])
        self.members.follow(message.get("members", ()), leader_log, message.get("roster"))
        self._update_peers()
        if "serialized" in message:
            self._on_snapshot_chunk(node, message)
        else:
            self._on_entries(node, message)

    def _on_entries(self, node: Node, message: Message) -> None:
        """Store entries that continue this log, or tell the leader where to begin instead."""
        previous, entries = message["prevLogIdx"], message["entries"]
        first_uncommitted = self._SyncObj__raftCommitIndex + 1
        if previous > self.journal.last_index:
            self._reply(node, self.journal.last_index + 1, reset=True)
        elif previous < self.journal.first_index:
            # That entry is compacted and cannot be compared. But every leader has all committed
            # entries, so it can continue after those.
            self._reply(node, first_uncommitted, reset=True)
        elif self.journal.term_at(previous) != message["prevLogTerm"]:
            self._check_not_committed(previous)
            # Going back by a whole term saves a round trip for each conflicting entry.
            self._reply(node, self.journal.first_of_term(previous, first_uncommitted), reset=True)
        else:
            self._store(previous, entries)
            matched = previous + len(entries)
            self._commit_up_to(min(message["commit_index"], matched))
            self._reply(node, matched + 1, success=True)

    def _store(self, previous: int, entries: list[Entry]) -> None:
        """Add those of the entries after index `previous` that the log does not have yet.

        A short or repeated message says nothing about later entries, which this node may have
        acknowledged. So only a conflict of terms at the same index deletes the rest of the log.
        """
        known = 0
        for _, _, term in entries:
            if self.journal.term_at(previous + 1 + known) != term:
                break
            known += 1
        if known == len(entries):
            return
        first_new = previous + 1 + known
        if first_new <= self.journal.last_index:
            self._check_not_committed(first_new)
            self.journal.deleteEntriesFrom(first_new - self.journal.first_index)
        for entry in entries[known:]:
            self.journal.add(*entry)

    def _check_not_committed(self, index: int) -> None:
        """Raise RaftBroken if the leader contradicts this node at a committed index."""
        if index <= self._SyncObj__raftCommitIndex:
            raise RaftBroken(
                f"the leader has another entry {index} than this node, where it is committed: a "
                "node of the cluster lost "
                "entries that it had acknowledged, or runs with a copy of the disk of another node"
            )

    def _on_snapshot_chunk(self, node: Node, message: Message) -> None:
        """Collect a chunk. Install the complete snapshot unless this node has its entries."""
        snapshot = self._snapshots.receive(message["serialized"])
        if snapshot is None:
            self._reply(node, self.journal.last_index + 1)
            return
        index, term = snapshot.index, snapshot.entries[-1][2]
        if index > self._machine.applied and self.journal.term_at(index) != term:
            log.info(
                "installing the snapshot with all entries up to %d; the state had %d",
                index,
                self._machine.applied,
            )
            self.journal.flush(force=True)  # the snapshot must be a transaction of its own
            self._machine.install(snapshot)
            self.journal.replace(snapshot.entries)
            self._SyncObj__raftLastApplied = index
            self._SyncObj__raftCommitIndex = index
            self.journal.setRaftCommitIndex(index)
            self.journal.flush(force=True)
        self._reply(node, max(self._SyncObj__raftCommitIndex, index) + 1, success=True, reset=True)

    def _follow(self, node: Node, message: Message) -> None:
        """Accept the sender as the leader of its term."""
        if message["term"] > self.term:
            self._SyncObj__setCurrentTerm(message["term"], None)
        if self.leader != node.id:
            self._SyncObj__onLeaderChanged()
        self._SyncObj__raftLeader = node
        self._SyncObj__setState(_RAFT_STATE.FOLLOWER)
        self._SyncObj__leaderCommitIndex = message["commit_index"]
        self._leader_seen_s = monotonic()
        self._leader_round = message.get("round", 0)
        self._pre_vote_term = 0  # peers granted their pre-votes because there was no leader
        if not self._must_elect:
            self._SyncObj__raftElectionDeadline = (
                self._leader_seen_s + self._SyncObj__generateRaftTimeout()
            )
        self.admission.on_append(
            node.id, message["term"], message["last_index"], self._leader_seen_s
        )

    def _commit_up_to(self, index: int) -> None:
        if index > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = index
            self.journal.setRaftCommitIndex(index)

    def _on_appended(self, node: Node, message: Message) -> None:
        """Handle a follower's reply. It counts only in its term; a later term ends this one."""
        if message["term"] > self.term:
            self._enter_term(message["term"])
        elif message["term"] == self.term and self.is_leader:
            if message["success"] and message["next_node_idx"] > self.journal.last_index + 1:
                raise RaftBroken(
                    f"{node.id} acknowledges entry {message['next_node_idx'] - 1}, which this "
                    "node never sent"
                )
            self.rounds.on_reply(node.id, message.get("round", 0))
            self._SyncObj__onMessageReceived(node, message)

    # --- Elections --------------------------------------------------------------------------------

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802  # replaces PySyncObj's
        """Decide whether PySyncObj starts an election. It asks after its election timeout."""
        return self._pre_vote_won(monotonic())

    @property
    def may_lead(self) -> bool:
        """Whether this node may lead: not without a vote, nor if it would wrongly lead alone.

        A node that has joined may know its peers only from the roster. It loses them with its
        file, or by following a leader that has lost its own.
        """
        members = self.members
        if is_majority(self.peers_with_another_token, members.voters):
            return False  # It would reject the brokers, and the others can elect one of them.
        if members.roster is not None:
            return members.node in members.voters
        if self.admission.may_found:
            return True
        if self._is_alone:
            return members.stored == (frozenset({members.node}),)
        return bool(members.stored)

    def _pre_vote_won(self, now_s: float) -> bool:
        """Whether a majority would vote for this node. Until then, ask the peers repeatedly."""
        if not self._supports(self._last) or not self.may_lead:
            self._must_elect = False
            return False
        if self._must_elect or self._is_alone:
            self._must_elect = False
            return True
        if self._pre_vote_term == self.term + 1 and self.members.elects(self._pre_votes):
            self._pre_vote_term = 0
            return True
        if now_s >= self._pre_vote_due_s:
            self._request_pre_votes(now_s)
        return False

    def _request_pre_votes(self, now_s: float) -> None:
        """Ask the peers whether they would vote for this node in the next term."""
        self.members.on_round_ended(self._pre_votes)
        self._pre_votes, self._pre_vote_term = set(), self.term + 1
        self._pre_vote_due_s = now_s + self._tuning.election_min_s * random.uniform(0.3, 0.6)
        log_end = {
            "last_log_index": self.journal.last_index,
            "last_log_term": self.journal.last_term,
        }
        for peer in self._peers:
            self._link.send(peer, {"type": "pre_vote", "term": self.term + 1, **log_end})

    def _on_pre_vote(self, node: Node, message: Message) -> None:
        """Grant a pre-vote if this node has no leader and would vote for the peer's log."""
        if message["term"] <= self.term:
            self._reply(node, 1)  # the term in the reply lets the peer retry with a later one
            return
        peer_log = Position(message["last_log_term"], message["last_log_index"])
        has_leader = (
            self.is_leader or monotonic() - self._leader_seen_s < self._tuning.election_min_s
        )
        if has_leader or peer_log < self._last or not self._supports(peer_log):
            return
        self._link.send(node.id, {"type": "pre_vote_granted", "term": message["term"]})

    def _on_vote_request(self, node: Node, message: Message) -> None:
        """Let PySyncObj decide, unless this node may have voted in that term and forgotten it."""
        peer_log = Position(message["last_log_term"], message["last_log_index"])
        if message["term"] > self.comparison.used_term and self._supports(peer_log):
            self._SyncObj__onMessageReceived(node, message)

    def _on_vote(self, peer: str, message: Message) -> None:
        """Collect votes, and pass them to PySyncObj only when they elect this node."""
        if message["term"] != self.term:
            return
        self._votes.add(peer)
        if self.members.elects(self._votes):
            for voter in self._votes:
                self._SyncObj__onMessageReceived(self._peers[voter], message)

    def _supports(self, last: Position) -> bool:
        """Whether admission and comparison let this node vote for a log that ends at `last`."""
        return not self.admission.is_pending and self.comparison.supports(last)

    def close(self) -> None:
        """End the read transactions. The owner of the disk closes it."""
        self._snapshots.close()
