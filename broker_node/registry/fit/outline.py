"""What the engine keeps of a card to score it: the words and the vector rows of each skill."""

from dataclasses import replace
from typing import Final

import msgspec

from broker_node.registry.analysis import widen_name
from broker_node.registry.fit.details import conditions, directions
from broker_node.registry.fit.words import opening, phrase, stems
from broker_node.registry.flatten import CardText, first_sentence
from broker_node.registry.ranking import affirmed, meaning_texts, skill_text
from mq9.common.config.limits import JUDGE_DESCRIPTION_CHARS_MAX, JUDGE_SKILL_CHARS_MAX

SKILL_NAME_CHARS_MAX: Final = 128
DESCRIPTION_CHARS_MAX: Final = 2000


class Ability(msgspec.Struct, array_like=True, frozen=True):
    """A skill with its examples, or the description of the agent."""

    skill: str
    text: str  # its beginning, for the judge
    rows: list[int]  # of the vectors of the agent
    terms: set[str]  # stems and directions
    phrases: list[int]  # hashes of its name and its examples, see `phrase`
    wording: int  # equal for cards that describe it in the same words, whatever their names are
    conditions: int  # a hash of its numbers, comparisons and directions
    names: set[str] = set()  # the words in the name of the agent
    opening: tuple[int, ...] = ()  # its first words, without the name of the agent; see `opening`


_decoder: Final = msgspec.msgpack.Decoder(list[Ability])


class Outline:
    """The abilities of one card, packed to save memory.

    At first it has only the card's text. The first query that comes near the card analyses it, so
    that loading stays fast.
    """

    __slots__ = ("_is_analysed", "_packed")

    def __init__(self, card: CardText) -> None:
        self._packed = msgspec.msgpack.encode(replace(card, other="") if card.description else card)
        self._is_analysed = False

    def abilities(self) -> list[Ability]:
        """Return the description, and then the skills. Only the ranking thread calls this."""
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
    purpose = card.description or name
    description = Ability(
        skill="",
        text=(card.description or about)[:JUDGE_DESCRIPTION_CHARS_MAX],
        rows=[0],
        terms=_terms(f"{name}\n{about}"),
        phrases=[],
        wording=phrase(purpose),
        conditions=conditions(about),
        opening=opening(affirmed(purpose[:DESCRIPTION_CHARS_MAX])),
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
        lines = filter(None, (skill.name, skill.description, *skill.examples))
        if not rows:
            continue  # The card has more texts than are embedded.
        ability = Ability(
            skill=title[:SKILL_NAME_CHARS_MAX],
            text="\n".join(lines)[:JUDGE_SKILL_CHARS_MAX],
            rows=rows,
            terms=_terms(f"{name}\n{text}"),
            phrases=list(filter(None, map(phrase, (title, *skill.examples)))),
            wording=phrase(f"{purpose}\n{text}"),
            conditions=description.conditions + conditions(f"{skill.name}\n{sentence}"),
            # The description follows, because a skill such as "search" does not show the job.
            opening=opening(f"{skill.name}\n{sentence}\n{description.text}"),
        )
        abilities.append(ability)
    return abilities


def _terms(text: str) -> set[str]:
    return stems(text) | directions(text)
