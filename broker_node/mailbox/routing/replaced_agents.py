"""Remembers which agent has replaced that of a mailbox, to explain why its tasks wait.

Only the leader of the agent's name knows this, and an explanation cannot wait for another broker.
So it takes the latest reply, and asks again if that is old. The lag reporter explains waiting tasks
all the time, which keeps the reply fresh. Nothing is stored.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.survey import Scout
from mq9.common.base.clock import Clock
from mq9.errors import Mq9Error

_FRESH_S: Final = 5.0  # Another broker is asked at most this often for one mailbox.


class ReplacedAgents:
    """The successors for the mailboxes of one partition."""

    def __init__(self, scout: Scout, clock: Clock) -> None:
        self._scout = scout
        self._clock = clock

    def successor_for(self, mailbox: Mailbox) -> str:
        """Return the agent that has replaced that of the mailbox, or "" if none is known."""
        agent = mailbox.hints.excluded_agent or mailbox.definition.agent
        if agent and self._clock.monotonic_s() >= mailbox.hints.successor_due_s:
            self._ask(mailbox, agent)
        return mailbox.hints.successor

    def on_excluded(self, mailbox: Mailbox, agent: str) -> None:
        """Ask at once, because an agent with this mailbox may just have got a successor."""
        mailbox.hints.excluded_agent = agent
        self._ask(mailbox, agent)

    def _ask(self, mailbox: Mailbox, agent: str) -> None:
        hints, has_reply = mailbox.hints, False

        def on_reply(successor: str | Mq9Error) -> None:
            nonlocal has_reply
            has_reply = True
            if isinstance(successor, str):
                hints.successor = successor

        self._scout.find_successor(agent, on_reply)
        if not has_reply:  # A reply of this broker is cheap enough for each explanation.
            hints.successor_due_s = self._clock.monotonic_s() + _FRESH_S
