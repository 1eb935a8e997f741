"""Which meta nodes form a majority, and how this set changes.

A node has two lists of names. The *configured* list comes from `--members`, and can be wrong. The
*stored* list comes from the leader. Every election and every commit needs a majority of the stored
list, so no value of `--members` can form a second majority.

The stored list changes as in Raft's joint consensus:

1. When a majority of the members is configured with the same new list as the leader, the leader
   stores both lists. From then on, it needs a majority of each.
2. When it has committed an entry in this way, it stores only its configured list.

The leader sends its lists with all entries, and a follower stores them before the entries. So a
node that has the entry of step 2 knows both lists. A node that knows only the old list lacks this
entry, and cannot win an election, because a majority of the old list has it.

This module has the rules. raft.py applies them, and members_file.py stores the lists.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path

from meta_service.comparison import Position
from meta_service.members_file import (
    MEMBERS_FILE,
    MemberLists,
    Names,
    read_members,
    write_members,
)
from mq9 import limits
from mq9.errors import error

log = logging.getLogger(__name__)


def is_majority(nodes: Iterable[str], members: Names) -> bool:
    """Whether `nodes` contains more than half of `members`."""
    return 2 * len(members.intersection(nodes)) > len(members)


def describe(*lists: Names) -> str:
    """Return the lists as text for an operator: `a,b,c`, or `a,b,c and a,b,d` during a change."""
    return " and ".join(",".join(sorted(names)) for names in lists)


def stored_members(directory: Path, configured: Names) -> MemberLists:
    """Return the stored lists that bind a node with this configured list.

    A sole node has no peers that could go on without it, so it may take any other list or name.
    """
    stored = read_members(directory)
    was_alone = len(stored) == 1 and len(stored[0]) == 1
    if was_alone and stored != (configured,):
        return ()
    return stored


def check_members(directory: Path, configured: Names) -> None:
    """Refuse a list that lacks a majority of the stored members. Writes nothing.

    The members that it leaves out could go on by themselves. Raises INVALID_REQUEST or OSError.
    """
    stored = stored_members(directory, configured)
    if all(is_majority(configured, names) for names in stored):
        return
    raise error(
        "INVALID_REQUEST",
        reason=(
            f"{directory} belongs to the meta nodes {describe(*stored)}, but this node was "
            f"started with {describe(configured)}, which could form a second majority. "
            "Set --members to the stored nodes; one change must keep a majority of them. "
            "If the nodes that you left out will never run again, stop all meta nodes and "
            f"delete {directory / MEMBERS_FILE} (docs/reference/operations.md#meta-nodes)"
        ),
    )


class Members:
    """The lists of one node. A method that stores lists raises OSError if the disk fails."""

    def __init__(self, node: str, peers: Iterable[str], directory: Path) -> None:
        self._node = node
        self._directory = directory
        self.configured: Names = frozenset({node, *peers})
        # Empty until the first leader, in a new or restored directory or one of an older release.
        self.stored = stored_members(directory, self.configured)
        # The configured list of each peer that has announced one. Older releases do not.
        self._announced: dict[str, Names] = {}
        # The end of the leader's log in the newest message that this node has followed.
        self._followed = Position()
        # Rounds of pre-votes since the last leader in which a majority supported this node.
        self._rounds_declined = 0
        if self.stored and self.configured not in self.stored:
            log.warning(
                "--members has %s, but the members are %s until most of them have the new list",
                describe(self.configured),
                describe(*self.stored),
            )

    @property
    def lists(self) -> MemberLists:
        """The lists that are in force."""
        return self.stored or (self.configured,)

    def on_hello(self, peer: str, configured: Names) -> None:
        """A peer has announced its configured list. That of an older release is empty."""
        is_news = configured not in (self.configured, self._announced.get(peer))
        if configured and is_news and not self.stored:
            log.warning(
                "--members has %s on %s, but %s here; a new cluster needs the same list everywhere",
                describe(configured),
                peer,
                describe(self.configured),
            )
        if configured:
            self._announced[peer] = configured
        else:
            self._announced.pop(peer, None)

    def disagrees(self, peer: str) -> bool:
        """Whether a peer has announced another list than the configured one of this node."""
        return self._announced.get(peer, self.configured) != self.configured

    # --- Majorities -------------------------------------------------------------------------------

    def elects(self, peers: Iterable[str]) -> bool:
        """Whether this node may lead with the votes of these peers.

        A node whose configured list is not stored may have a wrong one, and would not reach all
        members as their leader. So it leads only nodes that are configured alike, or as the last
        resort: its log may be the only one that is new enough.
        """
        voters = {self._node, *peers}
        if not self._is_quorum(voters):
            return False
        if not self.stored:
            alike = {voter for voter in voters if not self.disagrees(voter)}
            return is_majority(alike, self.configured)
        if self.configured in self.stored or self._is_change_agreed():
            return True
        return self._rounds_declined >= limits.META_ROUNDS_DECLINED_MAX

    def on_round_ended(self, peers: Iterable[str]) -> None:
        """The pre-votes of these peers have not led to an election."""
        if self._is_quorum({self._node, *peers}):
            self._rounds_declined += 1

    def _is_quorum(self, voters: set[str]) -> bool:
        return all(is_majority(voters, names) for names in (*self.lists, self.configured))

    def majority_index(self, last_indexes: Mapping[str, int]) -> int:
        """Return the last entry that a majority of each list has, given that of each node."""

        def index_of(names: Names) -> int:
            highest_first = sorted((last_indexes.get(name, 0) for name in names), reverse=True)
            return highest_first[len(names) // 2]

        return min(index_of(names) for names in self.lists)

    def _is_change_agreed(self) -> bool:
        """Whether a majority of the members is configured with the same list as this node."""
        alike = {peer for peer, names in self._announced.items() if names == self.configured}
        return all(is_majority({self._node, *alike}, names) for names in self.lists)

    # --- Changes ----------------------------------------------------------------------------------

    def lead(self, *, has_committed: bool) -> bool:
        """As the leader, take the next step towards the configured list, if one is due.

        `has_committed`: this leader has committed an entry that it logged with the present lists.
        Returns whether the lists have changed. The leader must then log an entry.
        """
        self._rounds_declined = 0
        before = self.lists
        if not self.stored:
            self._store(before)
        elif self.configured not in before:
            if self._is_change_agreed():
                self._store((*before, self.configured))
        elif has_committed:
            self._store((self.configured,))
        return self.lists != before

    def follow(self, lists: MemberLists, leader_log: Position) -> None:
        """Store the lists of the leader. An older release sends none, and changes nothing.

        `leader_log` is the term of the message and the end of the leader's log. Each change adds
        an entry, so it shows which of two messages has the newer lists.
        """
        if leader_log < self._followed:
            return
        self._followed = leader_log
        self._rounds_declined = 0
        self._store(lists or self.lists)

    def _store(self, lists: MemberLists) -> None:
        if lists == self.stored:
            return
        try:
            write_members(self._directory, lists)
        except OSError as failure:
            if lists != self.lists:
                raise
            # The node would use the same list without the file, so a full disk need not stop it.
            log.warning("the members cannot be stored before the next start: %s", failure)
        self.stored = lists
        log.info("the members are %s", describe(*lists))
