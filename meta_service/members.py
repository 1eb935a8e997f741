"""Which meta nodes form a majority, and how this set changes.

A node has two lists of names. The *configured* list is what the operator wants: that of the roster
once a command has made one (roster.py), and otherwise that of `--members`, which can be wrong. The
*stored* list comes from the leader. Every election and every commit needs a majority of the stored
list, so no configured list can form a second majority.

The stored list changes as in Raft's joint consensus:

1. The leader stores both lists. From then on, it needs a majority of each. With a roster, it does
   so when the new nodes have caught up. Without one, it does so when a majority of the members is
   configured with the same new list.
2. When it has committed an entry in this way, it stores only its configured list.

The leader sends its lists with all entries, and a follower stores them before the entries. So a
node that has the entry of step 2 knows both lists. A node that knows only the old list lacks this
entry, and cannot win an election, because a majority of the old list has it.

This module has the rules. raft.py applies them, and members_file.py stores the lists.
"""

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from meta_service.comparison import Position
from meta_service.members_file import (
    MEMBERS_FILE,
    MemberLists,
    Names,
    read_members,
    read_members_file,
    write_members,
)
from meta_service.roster import Roster
from meta_service.settings import Member
from mq9.common.config import limits
from mq9.errors import error

log = logging.getLogger(__name__)

_NO_LOG: Final = Position()


def is_majority(nodes: Iterable[str], members: Names) -> bool:
    """Whether `nodes` contains more than half of `members`."""
    return 2 * len(members.intersection(nodes)) > len(members)


def describe(*lists: Names) -> str:
    """Return the lists as text for an operator: `a,b,c`, or `a,b,c and a,b,d` during a change."""
    return " and ".join(",".join(sorted(names)) for names in lists)


def stored_members(directory: Path, configured: Names) -> MemberLists:
    """Return the stored lists that bind a node with this configured list.

    A sole node has no peers that could go on without it, so it may take any other list or name,
    unless it has a roster: then `--members` does not name the members.
    """
    stored, roster = read_members_file(directory)
    was_alone = len(stored) == 1 and len(stored[0]) == 1
    if was_alone and roster is None and stored != (configured,):
        return ()
    return stored


def check_members(directory: Path, configured: Names) -> None:
    """Refuse a list that lacks a majority of the stored members. Writes nothing.

    The members that it leaves out could go on by themselves. Raises INVALID_REQUEST or OSError.
    """
    if read_members_file(directory).roster is not None:
        return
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
            f"delete {directory / MEMBERS_FILE} (docs/reference/meta-nodes.md)"
        ),
    )


class Members:
    """The lists of one node. A method that stores lists raises OSError if the disk fails."""

    def __init__(self, node: str, peers: Iterable[str], directory: Path) -> None:
        self.node = node
        self._directory = directory
        self._flag: Names = frozenset({node, *peers})
        self.roster = read_members_file(directory).roster
        # What nodes with a newer roster have announced, until this node has a leader.
        self.introduced = Roster()
        # Counts the changes of the lists, the roster and the introductions.
        self.revision = 0
        # Empty until the first leader, in a new or restored directory or one of an older release.
        self.stored = stored_members(directory, self._flag)
        self._led_alone = read_members(directory) == (frozenset({node}),)
        # The configured list of each peer that has announced one.
        self._announced: dict[str, Names] = {}
        # The end of the leader's log in the newest message that this node has followed.
        self._followed = Position()
        # Rounds of pre-votes since the last leader in which a majority supported this node.
        self._rounds_declined = 0
        if self.roster is not None and len(self._flag) > 1 and self._flag != self.configured:
            log.warning(
                "--members has %s, but the members are %s: only `mq9 cluster meta` changes them",
                describe(self._flag),
                describe(self.configured),
            )
        elif self.roster is None and self.stored and self.configured not in self.stored:
            log.warning(
                "--members has %s, but the members are %s until most of them have the new list",
                describe(self.configured),
                describe(*self.stored),
            )

    @property
    def configured(self) -> Names:
        """The members that the operator wants."""
        return self._flag if self.roster is None else self.roster.wanted

    @property
    def lists(self) -> MemberLists:
        """The lists that are in force."""
        return self.stored or (self.configured,)

    @property
    def voters(self) -> Names:
        """The nodes in the lists that are in force."""
        return frozenset(name for names in self.lists for name in names)

    @property
    def was_alone(self) -> bool:
        """Whether this node was the only one, and has had no leader since it got more --members."""
        return self._led_alone and not self.stored

    @property
    def is_leaving(self) -> bool:
        """Whether joint consensus has begun for a list without this node."""
        return self.configured in self.lists and self.node not in self.configured

    # --- Peers ------------------------------------------------------------------------------------

    @property
    def peers(self) -> Names:
        """The nodes with which this one exchanges messages. Some may have no vote."""
        known = self._flag if self.roster is None else frozenset(self.roster.addresses)
        return known.union(self.introduced.addresses) - {self.node}

    @property
    def compared_peers(self) -> Names:
        """The peers whose logs this node wants to know after its start (comparison.py)."""
        known = self._flag if self.roster is None else self.voters
        return (self.introduced.wanted or known) - {self.node}

    @property
    def counted_peers(self) -> Names:
        """The peers among which PySyncObj counts its one majority, which includes this node.

        `elects` and `majority_index` decide, and that count must not ask for more. So it is over
        a list that has this node. But with no peer at all, PySyncObj would lead and commit without
        asking, so a list of one is joined with the other list.
        """
        if self.roster is None:
            return self._flag - {self.node}
        own_lists = [names for names in self.lists if self.node in names and len(names) > 1]
        return (own_lists[-1] if own_lists else self.voters) - {self.node}

    def introduction(self, address: Member) -> Roster | None:
        """Return what this node announces in its Hello, which has no space for the whole roster.

        It names the voters, and not the wanted nodes: the receiver waits for their logs, and new
        nodes may not run yet.
        """
        if self.roster is None:
            return None
        return Roster(self.roster.version, self.voters, {self.node: address})

    def on_introduction(self, introduction: Roster) -> None:
        """Accept a node as a peer if its roster is newer: this node may have missed a change."""
        if self.roster is not None and introduction.version <= self.roster.version:
            return
        newest = max(self.introduced, introduction, key=lambda each: each.version)
        addresses = self.introduced.addresses | introduction.addresses
        self.introduced = Roster(newest.version, newest.wanted, addresses)
        self.revision += 1

    def _forget_introductions(self) -> None:
        if self.introduced.addresses:
            self.introduced = Roster()
            self.revision += 1

    def on_hello(self, peer: str, configured: Names) -> None:
        """A peer has announced its configured list."""
        is_news = configured not in (self.configured, self._announced.get(peer))
        if is_news and not self.stored and not self.introduced.addresses:
            log.warning(
                "--members has %s on %s, but %s here; a new cluster needs the same list everywhere",
                describe(configured),
                peer,
                describe(self.configured),
            )
        self._announced[peer] = configured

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
        voters = {self.node, *peers}
        if self.roster is not None:
            has_majorities = all(is_majority(voters, names) for names in self.lists)
            return has_majorities and self.node in self.voters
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
        if self._is_quorum({self.node, *peers}):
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
        return all(is_majority({self.node, *alike}, names) for names in self.lists)

    # --- Changes ----------------------------------------------------------------------------------

    def order(self, roster: Roster) -> None:
        """As the leader, store the roster of a command. The leader must then log an entry."""
        self._store(self.lists, roster)

    def grow(self, roster: Roster) -> None:
        """Lead alone again, and add the other nodes of `--members`, which are all empty."""
        self._store((frozenset({self.node}),), roster)

    def lead(
        self, *, has_committed: bool, caught_up: Names = frozenset(), log_end: Position = _NO_LOG
    ) -> bool:
        """As the leader, take the next step towards the configured list, if one is due.

        `has_committed`: this leader has committed an entry that it logged with the present lists
        and roster. `caught_up`: the nodes that have acknowledged this entry.
        Returns whether the lists have changed. The leader must then log an entry.
        """
        self._rounds_declined = 0
        self._forget_introductions()
        before = self.lists
        if not self.stored:
            self._store(before, None)
        elif self.configured not in before:
            if self._may_begin_change(caught_up):
                self._store((*before, self.configured), self.roster)
        elif has_committed and len(before) > 1 and not self.is_leaving:
            self._store((self.configured,), self._roster_without_leavers(log_end))
        return self.lists != before

    def _may_begin_change(self, caught_up: Names) -> bool:
        if self.roster is None:
            return self._is_change_agreed()
        new_nodes = self.configured - self.voters
        return new_nodes <= caught_up and is_majority(caught_up, self.configured)

    def _roster_without_leavers(self, version: Position) -> Roster | None:
        if self.roster is None:
            return None
        addresses = {name: self.roster.addresses[name] for name in self.roster.wanted}
        return self.roster.revised(version, self.roster.wanted, addresses)

    def follow(
        self, lists: MemberLists, leader_log: Position, roster: Roster | None = None
    ) -> None:
        """Store the lists and the roster of the leader. Without lists, the present ones stay.

        `leader_log` is the term of the message and the end of the leader's log. Each change adds
        an entry, so it shows which of two messages has the newer lists.
        """
        if leader_log < self._followed:
            return
        self._followed = leader_log
        self._rounds_declined = 0
        self._forget_introductions()
        self._store(lists or self.lists, roster)

    def _store(self, lists: MemberLists, roster: Roster | None) -> None:
        if (lists, roster) == (self.stored, self.roster):
            return
        try:
            write_members(self._directory, lists, roster)
        except OSError as failure:
            if (lists, roster) != (self.lists, self.roster):
                raise
            # The node would use the same list without the file, so a full disk need not stop it.
            log.warning("the members cannot be stored before the next start: %s", failure)
        if lists != self.stored:
            log.info("the members are %s", describe(*lists))
        # Other threads read both. In this order, they never see a roster with the list of the flag.
        self.stored = lists
        self.roster = roster
        self.revision += 1
