"""Whether an agent has the job of one that is gone: docs/design/routing.md#successors.

A high score does not show this, because "Places orders" is near to "cancel an order" too. So the
two cards are compared with each other. There are two signs: the ability of the other agent
*extends* that of the gone one, or the model finds them alike.
"""

from broker_node.registry.fit.query import Evidence, Match
from broker_node.registry.fit.verdicts import SAME_WORDING_MARGIN, is_alike


def is_successor(gone: Match, other: Match) -> bool:
    """Return whether the cards show that an agent has the job of a gone one.

    Agents that have run side by side usually have different jobs, so they need both signs.
    """
    old, new = gone.evidence, other.evidence
    if not _has_same_details(old, new):
        return False
    signs = _extends(old, new), is_alike(old, new)
    is_newcomer = 0 < gone.candidate.left_ms < other.candidate.known_since_ms
    return any(signs) if is_newcomer else all(signs)


def is_replica(old: Evidence, new: Evidence) -> bool:
    """Return whether both have the same wording, and the request does not name the old one."""
    is_near = old.score - new.score <= SAME_WORDING_MARGIN
    return is_near and old.wording == new.wording and old.words <= new.words


def matches_record(recorded: Evidence, new: Evidence) -> bool:
    """Return whether an agent has the job that a task has recorded. The record has no vector."""
    would_have_won = recorded.space == new.space and new.score >= recorded.score
    return _has_same_details(recorded, new) and (would_have_won or _extends(recorded, new))


def _has_same_details(old: Evidence, new: Evidence) -> bool:
    return old.words <= new.words and old.conditions == new.conditions


def _extends(old: Evidence, new: Evidence) -> bool:
    """Return whether the new ability begins with the same word, and only adds words.

    Without the first condition, "Refunds cancelled orders" would extend "Cancels orders".
    """
    has_same_start = bool(old.opening) and old.opening[:1] == new.opening[:1]
    return has_same_start and set(old.opening) <= set(new.opening)
