"""Counts which brokers serve the requests of one NATS connection, and which requests are open.

cluster/routing/connection_moves.py decides from this whether, and when, the connection moves.
"""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Protocol

from broker_node.base.subjects import COMMAND_PREFIX, DONE_PREFIX
from mq9.nats.frames import Frame, Publish
from mq9.protocol.moves import LEAVE

if TYPE_CHECKING:
    from broker_node.clients.session import Session

ROUND: Final = 200  # requests between two looks at the counts
# The most open requests. A connection with more does not move, so that its tally stays small.
OPEN_MAX: Final = 4096


class TallyHost(Protocol):
    """Tells a tally the leaders of mailboxes, and acts on its counts."""

    def now_s(self) -> float: ...

    def leader_for(self, subject: bytes) -> str:
        """Return the broker that serves a command; empty if it concerns no mailbox."""

    def on_round(self, session: Session, tally: RequestTally) -> None:
        """Evaluate a tally that has counted ROUND more requests, or is full."""

    def on_leaving(self, session: Session, tally: RequestTally) -> None:
        """Note that the client follows a suggestion, and sends no more requests."""


@dataclass(slots=True, eq=False)
class RequestTally:
    """The requests of one connection since `began_s`."""

    _host: TallyHost
    began_s: float
    is_from_start: bool  # the tally covers the whole life of the connection
    tried_s: float = -math.inf  # when the broker has last tried to move the connection
    total: int = 0
    counts: dict[str, int] = field(default_factory=dict)  # by broker
    # The arrival times of the requests without a reply, by reply subject.
    open: dict[bytes, float] = field(default_factory=dict)

    def on_frame(self, session: Session, frame: Frame | list[Publish]) -> bool:
        """Count a frame, and return whether the session must process it.

        A burst counts as one request, because it costs about as much.
        """
        if isinstance(frame, list):
            burst = frame
        elif isinstance(frame, Publish):
            burst = [frame]
        else:
            return True
        if not burst or not burst[0].subject.startswith(COMMAND_PREFIX):
            return True
        subject = burst[0].subject
        if subject == LEAVE:
            self._host.on_leaving(session, self)
            return False
        now_s = self._host.now_s()
        for each in burst:
            if each.reply:
                self.open[each.reply] = now_s
        self._count(session, subject)
        return True

    def _count(self, session: Session, subject: bytes) -> None:
        tenant = session.tenant
        leader = self._host.leader_for(subject if tenant is None else tenant.subject(subject))
        # A MSG.DONE counts twice, because the delivery before it had no request of its own.
        weight = 2 if subject.startswith(DONE_PREFIX) else 1
        self.counts[leader] = self.counts.get(leader, 0) + weight
        self.total += weight
        has_completed_round = self.total % ROUND < weight
        if has_completed_round or self.is_full:
            self._host.on_round(session, self)

    @property
    def is_full(self) -> bool:
        return len(self.open) > OPEN_MAX

    def on_replies(self, requests: list[Publish]) -> None:
        for each in requests:
            self.open.pop(each.reply, None)
