"""Recognizes that the service has gone on without a leader.

A node that returns with an old or empty disk may count itself as a majority. Raft's terms cannot
depose it, because it accepts no message of the present members. Their Hellos are the proof instead.
"""

from meta_service.members import Members, is_majority
from meta_service.members_file import Names
from meta_service.roster import Roster


class Successors:
    """The nodes that have announced a newer roster to this leader, in its present term."""

    def __init__(self, members: Members) -> None:
        self._members = members
        self._senders: dict[Names, set[str]] = {}  # by the voters that they have announced

    def is_proven_by(self, introduction: Roster) -> bool:
        """Count an introduction. Return whether its voters can elect a leader without ours."""
        roster, voters = self._members.roster, self._members.voters
        if roster is not None and introduction.version <= roster.version:
            return False
        # A deposed leader may have begun a change that this one lacks. Joint consensus then still
        # needs our voters. A sole node has no such predecessor.
        if len(voters) > 1 and voters <= introduction.wanted:
            return False
        senders = self._senders.setdefault(introduction.wanted, set())
        senders.update(introduction.addresses.keys() - voters)
        return is_majority(senders, introduction.wanted)
