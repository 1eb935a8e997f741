"""Rounds of Raft heartbeats, with which a leader proves that it still leads without a write.

This is the ReadIndex method of Raft. The leader raises the number of its round, and sends it with
each message. A follower repeats the number in its reply, if it is in the term of the leader. When a
majority has repeated it, no other node can have been elected before the round began: a member of
that majority would have voted in a later term, and would have rejected the message.

A follower repeats no number while it joins, or needs a new entry to catch up (admission.py).
While such a peer is connected, the leader logs its barriers instead.
"""

from collections.abc import Iterable

from meta_service.members import Members


class Rounds:
    """The rounds of one node. The numbers grow across its terms, so an old reply proves nothing."""

    def __init__(self, node: str, members: Members) -> None:
        self.number = 1  # of the latest round; 0 in a reply means that the peer takes no part
        self._node = node
        self._members = members
        self._repeated: dict[str, int] = {}  # by peer: the number in its latest reply

    def on_reply(self, peer: str, number: int) -> None:
        """A peer has replied in the term of this leader."""
        self._repeated[peer] = number

    def forget(self, peer: str) -> None:
        """The connection to a peer has changed. It may have restarted, and must then catch up."""
        self._repeated.pop(peer, None)

    def is_supported_by(self, peers: Iterable[str]) -> bool:
        """Whether all these peers take part in rounds."""
        return all(self._repeated.get(peer, 0) for peer in peers)

    def is_confirmed(self) -> bool:
        """Whether a majority of the members has repeated the number of the latest round."""
        numbers = {**self._repeated, self._node: self.number}
        return self._members.majority_index(numbers) >= self.number
