"""What a broker asks the judge of routing, and what it records about the answer."""

from enum import StrEnum
from typing import Final

import msgspec

NONE: Final = "none"  # the judge's result if no agent of the short list can serve the request


class AgentCard(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entry of the short list. Whoever registered the agent has written these texts."""

    name: str
    description: str
    skills: tuple[str, ...] = ()  # those nearest to the request, each with its examples


class CloseCall(msgspec.Struct, frozen=True):
    """The input of the judge's task. The result is the name of one of the agents, or NONE."""

    request: str
    agents: tuple[AgentCard, ...]  # best score first


class Outcome(StrEnum):
    """How a question to the judge or a guard has ended. CHOSEN and NONE are verdicts."""

    CHOSEN = "chosen"
    NONE = "none"
    SLOW = "slow"
    OFFLINE = "offline"
    BUSY = "busy"  # Only release 0.8 lets the score decide then, and records this.
    FAILED = "failed"
    INVALID = "invalid"


_WORDS: Final[dict[str, str]] = {
    Outcome.CHOSEN: "chose this agent",
    Outcome.NONE: "found that none of the agents fits",
    Outcome.SLOW: "was too slow, so the score decided",
    Outcome.OFFLINE: "was offline, so the score decided",
    Outcome.BUSY: "had too many open questions, so the score decided",
    Outcome.FAILED: "failed, so the score decided",
    Outcome.INVALID: "named no agent of the short list, so the score decided",
}


class Judgement(msgspec.Struct, frozen=True):
    """What the judge has contributed to a routing decision."""

    name: str  # of the judge
    outcome: str
    cached: bool = False  # it gave this verdict for an earlier request

    @property
    def is_decisive(self) -> bool:
        """Whether the verdict has replaced the score."""
        return self.outcome in (Outcome.CHOSEN, Outcome.NONE)

    def __str__(self) -> str:
        source = " (cached)" if self.cached else ""
        return f"the judge {self.name!r} {_WORDS.get(self.outcome, self.outcome)}{source}"
