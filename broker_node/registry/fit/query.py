"""The types of a query for agents that fit a description, and of its answer. Cheap to import."""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from broker_node.registry.jobs import QueryVectors
from broker_node.registry.visibility import PUBLIC, Visibility
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error
from mq9.protocol.agent_names import clean_name
from mq9.protocol.judge import Judgement

CONFIDENCE_DEFAULT: Final = Settings().routing_min_confidence
FITTING_MAX: Final = 64  # equally fit agents in one answer
NEAREST_MAX: Final = 5  # other agents in one answer, which explain it

SEMANTIC: Final = "semantic"
KEYWORD: Final = "keyword"

FITS: Final = "fits"  # the best agent, or one that is equally fit
LESS_FIT: Final = "less_fit"
BELOW_THRESHOLD: Final = "below_threshold"

_UNREADABLE: Final = (
    "the search model cannot read the language of the request, so only its words were compared: "
    "ask in English, or give the broker the package mq9-models (50 languages), --embedding http "
    "or --routing-judge"
)


class FitQuery(msgspec.Struct, frozen=True):
    """A description, and the filters for its agents. Brokers send it to each other.

    Agents that are hidden, revoked or excluded by a filter do not exist for a query.
    """

    text: str
    min_confidence: float | None = None  # 0: every agent that DISCOVER finds fits
    prefix: str = ""
    owner: str = ""
    verified: bool = False
    tags: frozenset[str] = frozenset()
    visibility: Visibility = PUBLIC
    without_gone: bool = False  # agents that are gone do not exist for it either
    recipients: Visibility = PUBLIC  # the agents to which the client may send
    seed: str = ""  # selects the agents of the answer if more than FITTING_MAX fit
    user: str = ""  # whose searches alternate with those of others
    judge: str = ""  # the name of the judge, which is never a candidate
    needs_short_list: bool = False  # the answer has one if it is a close call
    is_doubtful: bool = False  # it is a close call, whatever the scores are
    with_retired: bool = False  # excluded and expired agents count too
    name: str = ""  # only this agent counts
    with_unserved: bool = False  # imported cards count although nobody reads their mailboxes
    served_imports: frozenset[str] | None = None  # of the imported cards, only these count
    unserved_imports: frozenset[str] = frozenset()  # these imported cards do not count
    guards: frozenset[str] = frozenset()  # the names of the guards, which are no candidates either

    def admits_import(self, name: str) -> bool:
        """Return whether the imported card with this name counts."""
        if name in self.unserved_imports:
            return False
        return self.served_imports is None or name in self.served_imports

    def is_referee(self, name: str) -> bool:
        """Return whether the agent with this name works for the broker."""
        return name == self.judge or name in self.guards

    def with_settings(self, settings: Settings) -> FitQuery:
        """Return the query with the operator's choices, so that all brokers apply the same ones."""
        min_confidence = self.min_confidence
        if min_confidence is None:
            min_confidence = settings.routing_min_confidence
        judge = clean_name(settings.routing_judge)
        return replace(self, min_confidence=min_confidence, judge=judge)

    @property
    def threshold(self) -> float:
        return CONFIDENCE_DEFAULT if self.min_confidence is None else self.min_confidence


class Candidate(msgspec.Struct, frozen=True):
    """An agent in the answer. Brokers send it."""

    name: str
    mailbox: str
    confidence: float
    skill: str  # empty: the description of the agent has matched
    status: str
    is_available: bool
    is_permitted: bool
    verdict: str = BELOW_THRESHOLD
    is_gone: bool = False  # it has been unavailable for longer than a restart takes
    is_retired: bool = False  # this and the next two fields: see `Agent`
    known_since_ms: int = 0
    left_ms: int = 0
    successor: str = ""  # that the operator has named
    is_imported: bool = False
    is_temporary: bool = False


class Evidence(msgspec.Struct, frozen=True, omit_defaults=True):
    """How the nearest ability of a card matches a request. Brokers send it, and tasks store it."""

    score: float
    skill: str
    words: frozenset[str]  # the words that the request and the card both have
    wording: int  # see Ability
    conditions: int = 0
    space: str = ""
    vector: bytes = b""  # of the ability without its examples, in half precision
    texts: tuple[str, ...] = ()  # for the judge: the description, and then the nearest skills
    opening: tuple[int, ...] = ()  # see Ability
    is_temporary: bool = False  # of the agent; only in the record of a task


class Match(NamedTuple):
    """A candidate that has no verdict yet."""

    candidate: Candidate
    evidence: Evidence


class BrokerMatches(msgspec.Struct, frozen=True):
    """The matches of one broker, and the vector of the request if it has one. Brokers send it."""

    matches: list[Match] = []
    mode: str = SEMANTIC
    vectors: QueryVectors | None = None
    is_unreadable: bool = False  # see FitResult


class Option(NamedTuple):
    """An entry of the short list: agents that are equally fit, and the texts of the best one."""

    agents: tuple[Candidate, ...]
    texts: tuple[str, ...]  # see Evidence


class Fit(NamedTuple):
    """The agents that fit, best first, and then the nearest others."""

    candidates: tuple[Candidate, ...] = ()
    threshold: float = CONFIDENCE_DEFAULT
    mode: str = SEMANTIC
    # the agents that fit are not equal: the first one that can take a message gets it
    is_ordered: bool = False
    is_unreadable: bool = False  # see FitResult
    short_list: tuple[Option, ...] = ()  # of a close call, best first
    judgement: Judgement | None = None
    matches: tuple[Match, ...] = ()  # from which the candidates were selected
    unserved: str = ""  # an imported card that would fit if a worker read its mailbox

    def match_of(self, name: str) -> Match | None:
        return next((each for each in self.matches if each.candidate.name == name), None)

    def record_of(self, name: str) -> Evidence | None:
        """Return the part of an agent's evidence that a task stores."""
        match = self.match_of(name)
        if match is None:
            return None
        is_temporary = match.candidate.is_temporary
        return replace(match.evidence, skill="", vector=b"", texts=(), is_temporary=is_temporary)

    @property
    def fitting(self) -> list[Candidate]:
        return [each for each in self.candidates if each.verdict == FITS]

    @property
    def is_judged(self) -> bool:
        """Whether the judge has decided, and not the score."""
        return self.judgement is not None and self.judgement.is_decisive

    @property
    def why_none_fits(self) -> str:
        """The reason in the text of the error NO_AGENT."""
        if self.is_judged:
            return str(self.judgement)
        reasons = [f"min_confidence is {self.threshold:g}"]
        if self.judgement is not None:
            reasons.append(str(self.judgement))
        if self.is_unreadable:
            reasons.append(_UNREADABLE)
        return "; ".join(reasons)


OnFit = Callable[[Mq9Error | None, Fit], None]
