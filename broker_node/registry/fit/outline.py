"""What the engine keeps of a card to judge its fitness: the words of each skill, and which vectors belong to it."""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.registry.analysis import widen_name
from broker_node.registry.fit.words import pairs, phrase, terms
from broker_node.registry.flatten import CardText, first_sentence
from broker_node.registry.ranking import meaning_texts, skill_text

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


_decoder: Final = msgspec.msgpack.Decoder(list[Ability])


def pack_outline(card: CardText) -> bytes:
    """The abilities of a card, its description first; about 200 bytes for each."""
    sources = meaning_texts(card)
    row_of = {text: row for row, text in enumerate(sources)}
    name = widen_name(card.title or card.name)
    whole = f"{name}\n{next(iter(sources.values())).sentence[:DESCRIPTION_CHARS_MAX]}"
    purpose = card.description or name
    abilities = [Ability(skill="", rows=[0], terms=terms(whole), pairs=pairs(whole), phrases=[], wording=phrase(purpose))]
    for skill in card.skills:
        rows = [row_of[text] for text in (skill_text(card, skill), *skill.examples) if text in row_of]
        title = skill.name or skill.description
        text = "\n".join((skill.name, first_sentence(skill.description), *skill.examples))
        if rows:
            ability = Ability(
                skill=title[:SKILL_NAME_CHARS_MAX],
                rows=rows,
                terms=terms(f"{name}\n{text}"),
                pairs=pairs(text),
                phrases=list(filter(None, map(phrase, (title, *skill.examples)))),
                wording=phrase(f"{purpose}\n{text}"),
            )
            abilities.append(ability)
    return msgspec.msgpack.encode(abilities)


def unpack_outline(packed: bytes) -> list[Ability]:
    """The inverse."""
    return _decoder.decode(packed)
