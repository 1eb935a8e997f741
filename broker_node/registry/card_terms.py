"""The terms of a card: its words as the keyword index has them."""

import threading
from typing import Final
from zlib import crc32

import tantivy

from broker_node.registry.analysis import (
    PLAIN_FILTERS,
    WORD_FILTERS,
    make_analyzer,
    widen,
    widen_name,
)
from broker_node.registry.flatten import CardText, first_sentence
from broker_node.registry.vector_records import Terms

# Increase it when a card gets other terms or other embedded texts, so that brokers ignore the
# stored terms. tests/registry/test_large_registry.py notices such a change.
ANALYSIS_VERSION: Final = 1
_LIBRARY: Final = tantivy.__version__  # type: ignore[attr-defined]  # its stubs lack it
ANALYSIS: Final = crc32(f"{ANALYSIS_VERSION} {_LIBRARY}".encode())

_words: Final = make_analyzer(WORD_FILTERS)
_plain: Final = make_analyzer(PLAIN_FILTERS)
_lock: Final = threading.Lock()


def terms_of(card: CardText) -> Terms:
    """Analyse a card, and return its terms. Any thread may call this."""
    names = " ".join(filter(None, (card.title, card.name)))
    name = widen_name(names)
    summary, details = _searched_texts(card)
    with _lock:
        return Terms(
            text=" ".join(_words.analyze(f"{name}\n{summary}")),
            name=" ".join(_words.analyze(name)),
            details=" ".join(_words.analyze(details)),
            prefix=" ".join(_plain.analyze(names)),
        )


def _searched_texts(card: CardText) -> tuple[str, str]:
    """Return the texts for the fields `text` (the summary of the agent) and `details`."""
    summary = [card.description, " ".join(card.tags)]
    details = []
    for skill in card.skills:
        first = first_sentence(skill.description)
        summary.append(f"{skill.name} {first}")
        details += [skill.description[len(first) :], *skill.examples]
    return widen("\n".join(summary)), widen("\n".join((*details, card.other)))
