"""Why a request for a capability has gone to an agent, or to none.

This module has what brokers store and reply, and the words for people.
"""

from enum import StrEnum
from typing import Final

import msgspec

from mq9.protocol.judge import Judgement

CAPABILITY: Final = "mq9-capability"
FILTER: Final = "mq9-agent-filter"
ROUTE_ID: Final = "mq9-route-id"


class Reason(StrEnum):
    """Why the agent has the request."""

    BEST_FIT = "best_fit"
    LEAST_BACKLOG = "least_backlog"
    JUDGE = "judge"
    CONVERSATION = "conversation"
    WAIT_FOR_OFFLINE = "wait_for_offline"
    NOT_STARTED = "not_started"
    REJECTED = "rejected"
    GONE = "gone"
    NO_WORKER = "no_worker"  # only in a dry run


class Verdict(StrEnum):
    """What the broker has decided about one candidate."""

    CHOSEN = "chosen"
    EQUALLY_FIT = "equally_fit"
    LESS_FIT = "less_fit"
    BELOW_THRESHOLD = "below_threshold"
    RULED_OUT = "ruled_out"  # the judge has answered "none"
    OFFLINE = "offline"
    FORBIDDEN = "forbidden"
    FULL = "full"
    UNAVAILABLE = "unavailable"
    NOT_STARTED = "not_started"
    REJECTED = "rejected"
    GONE = "gone"


_REASONS: Final[dict[str, str]] = {
    Reason.BEST_FIT: "the best fit",
    Reason.LEAST_BACKLOG: "the smallest backlog among equally fit agents",
    Reason.JUDGE: "a close call",
    Reason.CONVERSATION: "the agent of this conversation",
    Reason.WAIT_FOR_OFFLINE: "the best fit, although it was offline",
    Reason.NOT_STARTED: "an equally fit agent did not start the task in time",
    Reason.REJECTED: "an equally fit agent rejected the task",
    Reason.NO_WORKER: "an imported card; requests are refused until a worker reads its mailbox",
    Reason.GONE: "the best fit after the previous agent was gone",
}


class RoutingCandidate(msgspec.Struct, frozen=True, omit_defaults=True):
    """An agent that the broker has considered. `verdict` says whether it was chosen, or why not."""

    agent: str
    mail_address: str
    confidence: float
    verdict: str
    backlog: int | None = None

    def __str__(self) -> str:
        backlog = "" if self.backlog is None else f", backlog {self.backlog}"
        return f"{self.agent} ({self.confidence:.2f}, {self.verdict.replace('_', ' ')}{backlog})"


class Routing(msgspec.Struct, frozen=True, omit_defaults=True):
    """The agent that the broker has chosen for a capability, the reason, and the nearest candidates."""  # noqa: W505  # in /openapi.json

    capability: str
    min_confidence: float
    agent: str
    mail_address: str
    confidence: float
    reason: str
    candidates: tuple[RoutingCandidate, ...] = ()
    judge: Judgement | None = None  # of a close call, if the broker has a judge

    def __str__(self) -> str:
        reason = _REASONS.get(self.reason, self.reason)
        if self.judge is not None:
            reason = f"{reason}; {self.judge}"
        return f'"{self.capability}" to {self.agent or self.mail_address} (confidence {self.confidence:.2f}): {reason}'
