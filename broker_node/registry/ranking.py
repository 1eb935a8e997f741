"""The ranking formula, and the texts that represent an agent and a query.

    best(t, a)    = max over the vectors v of a of cosine(t, v)
    meaning(q, a) = 0.7 * best(q, a) + 0.3 * max over clauses c of q of best(c, a)
    score(q, a)   = 0.7 * meaning(q, a) + 0.3 * strength(BM25(q, a))

If q has only one clause, meaning(q, a) is best(q, a). text_index.py defines `strength`.

A score depends only on the query and the agent, not on the other results. Therefore a cluster can
merge the results of several brokers by score. Small changes of the weights do not change the
quality. See docs/design/registry.md.
"""

import re
from itertools import islice
from typing import Final, NamedTuple

import numpy as np

from broker_node.registry.analysis import split_camel_case, word_count
from broker_node.registry.embedding import Vectors
from broker_node.registry.flatten import SKILL_TEXTS_MAX, CardText, SkillText, first_sentence

MEANING_SHARE: Final = 0.7  # the quality is the same from 0.65 to 0.8
# the quality is the same from 0.2 to 0.5; the clauses improve queries that describe two tasks
CLAUSE_SHARE: Final = 0.3
CLAUSES_MAX: Final = 12  # of one query; limits the time for embedding it
CLAUSE_WORDS_MIN: Final = 3
# of one agent: first the agent itself, then its skills, then their examples
VECTORS_MAX: Final = 1 + SKILL_TEXTS_MAX
# characters of a query that are embedded; the model reads 128 tokens of each clause
QUERY_CHARS_MAX: Final = 8192

_CLAUSE_END: Final = re.compile(
    r"(?<=[.!?;؟؛।])\s+|(?<=[。！？；，])|[,،]\s+|\n+|\s(?:and|then|also|but)\s+"
)
_DENIAL: Final = re.compile(
    r"(?:^|(?<=[.!?;,(\n])|\bbut\b) ?(?:(?:but|and|it|I|this agent) ){0,2}"
    r"(?:does not|doesn['\u2019]t|(?<=I )do not|do not use|cannot|can['\u2019]t|will not"
    r"|never(?= \w+[^\Ws]s\b)|not(?! only| just)|except)"
    r"\b(?:(?!\bbut\b)[^.!?;)\n])*[.!?]?",
    re.IGNORECASE,
)


def affirmed(text: str) -> str:
    """Remove clauses such as "Does not refund orders", which a model takes for the opposite."""
    return _DENIAL.sub("", text).strip()


class Source(NamedTuple):
    """Where an embedded text is from: a skill, or the agent itself if `skill` is empty."""

    skill: str
    sentence: str


def meaning_texts(card: CardText) -> dict[str, Source]:
    """Return the different texts of an agent that are embedded, at most VECTORS_MAX, in the order
    of the vectors.

    The text of a skill contains the name of the agent, because skill names like `search` or `load`
    mean little alone. It contains only the first sentence of the description, because the rest
    usually describes arguments. Examples are requests in the words of a user, so they are embedded
    without additions.
    """
    name = split_camel_case(card.title or card.name)
    about = (
        " ".join(part for part in (affirmed(card.description), ", ".join(card.tags)) if part)
        or card.other
    )
    texts = {f"{name}: {about}" if about else name: Source("", about or name)}
    for skill in card.skills:
        texts.setdefault(
            skill_text(card, skill),
            Source(skill.name, first_sentence(skill.description) or skill.name),
        )
    for skill in card.skills:
        for example in skill.examples:
            texts.setdefault(example, Source(skill.name, example))
    return dict(islice(texts.items(), VECTORS_MAX))


def skill_text(card: CardText, skill: SkillText) -> str:
    """Return the embedded text of a skill."""
    names = map(split_camel_case, (card.title or card.name, skill.name))
    return ": ".join(filter(None, (*names, affirmed(first_sentence(skill.description)))))


def query_texts(query: str) -> list[str]:
    """Return the query, followed by its clauses if it has several.

    A query that describes two tasks is not similar to the agents for either task, but its clauses
    are.

    Clauses are the parts between full stops, commas, `and` and `then`. They end at the punctuation
    of each script, since some have no spaces.
    """
    whole = query[:QUERY_CHARS_MAX].strip()
    clauses = [clause.strip() for clause in _CLAUSE_END.split(whole)]
    clauses = [
        clause for clause in dict.fromkeys(clauses) if word_count(clause) >= CLAUSE_WORDS_MIN
    ]
    return [whole, *clauses[:CLAUSES_MAX]] if len(clauses) > 1 else [whole]


def meaning(best: Vectors) -> Vectors:
    """Return the meaning score of each agent.

    `best` has a row for each agent, with its similarity to the query and then to each clause.
    """
    whole: Vectors = best[:, 0]
    if best.shape[1] == 1:
        return whole
    return np.asarray(
        (1 - CLAUSE_SHARE) * whole + CLAUSE_SHARE * best[:, 1:].max(axis=1), np.float32
    )
