"""What the engine keeps of a card to judge its fitness: the words of each skill, and which vectors belong to it."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import msgspec

from broker_node.registry.analysis import widen_name
from broker_node.registry.fit.words import conditions, listed, pairs, phrase, stems, terms
from broker_node.registry.flatten import CardText, first_sentence
from broker_node.registry.ranking import affirmed, meaning_texts, skill_text

SKILL_NAME_CHARS_MAX: Final = 128
DESCRIPTION_CHARS_MAX: Final = 2000


class Ability(msgspec.Struct, array_like=True, frozen=True):
    """A skill with its examples, or the description of the agent."""

    skill: str
    rows: list[int]  # of the vectors of the agent
    terms: set[str]
    pairs: set[int]
    phrases: list[int]  # of its name and its examples
    wording: int  # equal for cards that describe it in the same words, whatever their names are
    conditions: int
    denied: set[str]  # words that the text has only in what the agent does not do
    items: list[set[str]] = []  # of a description that is a list
    names: set[str] = set()  # the words in the name of the agent


_decoder: Final = msgspec.msgpack.Decoder(list[Ability])


class Outline:
    """About 200 bytes for each ability. The first query that comes near a card analyses it, so that loading stays fast."""

    __slots__ = ("_is_analysed", "_packed")

    def __init__(self, card: CardText) -> None:
        self._packed = msgspec.msgpack.encode(replace(card, other="") if card.description else card)
        self._is_analysed = False

    def abilities(self) -> list[Ability]:
        """The description is the first. Only the ranking thread calls this."""
        if not self._is_analysed:
            self._packed = msgspec.msgpack.encode(
                _abilities(msgspec.msgpack.decode(self._packed, type=CardText))
            )
            self._is_analysed = True
        return _decoder.decode(self._packed)


def _abilities(card: CardText) -> list[Ability]:
    sources = meaning_texts(card)
    row_of = {text: row for row, text in enumerate(sources)}
    name = widen_name(card.title or card.name)
    about = next(iter(sources.values())).sentence[:DESCRIPTION_CHARS_MAX]
    whole = f"{name}\n{about}"
    purpose = card.description or name
    description = Ability(
        skill="",
        rows=[0],
        terms=terms(whole),
        pairs=pairs(whole),
        phrases=[],
        wording=phrase(purpose),
        conditions=conditions(about),
        denied=_denied(card.description),
        items=listed(about),
        names=stems(name),
    )
    abilities = [description]
    for skill in card.skills:
        rows = [
            row_of[text] for text in (skill_text(card, skill), *skill.examples) if text in row_of
        ]
        title = skill.name or skill.description
        sentence = affirmed(first_sentence(skill.description))
        text = "\n".join((skill.name, sentence, *skill.examples))
        if rows:
            ability = Ability(
                skill=title[:SKILL_NAME_CHARS_MAX],
                rows=rows,
                terms=terms(f"{name}\n{text}"),
                pairs=pairs(text),
                phrases=list(filter(None, map(phrase, (title, *skill.examples)))),
                wording=phrase(f"{purpose}\n{text}"),
                conditions=description.conditions + conditions(f"{skill.name}\n{sentence}"),
                denied=_denied(skill.description),
            )
            abilities.append(ability)
    return abilities


def _denied(text: str) -> set[str]:
    rest = affirmed(text)
    return set() if rest == text else stems(text) - stems(rest)
