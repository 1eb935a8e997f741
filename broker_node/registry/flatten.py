"""Extraction of the searchable texts from a registered body.

A body may be an A2A AgentCard of protocol 0.2, 0.3 or 1.0. It may contain a card in `agent_card` or
`payload` (as an object or as a JSON string). It may list MCP tools, or be any other JSON object.
The result always is a `CardText`. The depth, the number of strings and the number of characters are
limited, so a hostile body takes no more time than a large card.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from mq9.common.files.json_depth import shallow

STRINGS_MAX: Final = 5_000  # strings examined in one body
CHARS_MAX: Final = 128 * 1024  # total length of the searchable texts
LEAF_CHARS_MAX: Final = 8 * 1024  # used from one string
# skills and examples of one agent together; each has a vector of 1.5 kB
SKILL_TEXTS_MAX: Final = 1024
# If a card has more, each skill still keeps so many examples for keywords, as in release 0.6.
SKILL_EXAMPLES_MIN: Final = 8
SKILL_CHARS_MIN: Final = 256  # of each skill and example, also beyond CHARS_MAX
TAGS_MAX: Final = 128
TAG_CHARS_MAX: Final = 128
TAGS_CHARS_MAX: Final = TAGS_MAX * TAG_CHARS_MAX  # of a string with commas
# a longer part without a space is data (base64, a signed URL, a line of a table), not text
UNBROKEN_CHARS_MAX: Final = 256

_CARD_KEYS: Final = ("agent_card", "agentCard", "card")
_SKILL_KEYS: Final = ("skills", "tools", "functions", "abilities", "capabilities")
_TAG_KEYS: Final = ("tags", "keywords", "labels", "categories")
_NAME_KEYS: Final = ("name", "title", "id")
_DESCRIPTION_KEYS: Final = ("description", "summary", "desc")
# The values of these keys do not describe what an agent does. They would make all agents of one
# host or format look similar.
_IGNORED_TEXT: Final = """
    url uri icon_url iconurl mailbox mailbox_uri signatures security securityschemes
    securityrequirements inputmodes outputmodes defaultinputmodes defaultoutputmodes protocolversion
    protocolbinding preferredtransport additionalinterfaces supportedinterfaces inputschema
    outputschema $schema status state version ttl instance
"""
_IGNORED_KEYS: Final = frozenset(_IGNORED_TEXT.split())

_DATA: Final = re.compile(rf"[!-~]{{{UNBROKEN_CHARS_MAX + 1},}}")
_SENTENCE_END: Final = re.compile(r"(?<=[.!?])\s+|\n|(?<=[。！？])")


@dataclass(frozen=True, slots=True)
class SkillText:
    """One skill or tool of an agent."""

    name: str
    description: str
    examples: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CardText:
    """The searchable texts of an agent.

    `other` contains all remaining strings, joined with newlines. `title` is the name on the card,
    if it differs from the registered name, which may be that of one instance.
    """

    name: str
    description: str = ""
    tags: tuple[str, ...] = ()
    skills: tuple[SkillText, ...] = ()
    other: str = ""
    title: str = ""


@dataclass(slots=True)
class _Budget:
    """The remaining limits during the extraction from one body."""

    chars: int = CHARS_MAX
    strings: int = STRINGS_MAX
    seen: set[str] = field(default_factory=set)

    def text(self, value: object, chars_min: int = 0) -> str:
        """Return the searchable part of `value`: without data.

        The result is "" for repeated texts, and beyond the limits.
        """
        chars_left = max(self.chars, chars_min)
        if not isinstance(value, str) or self.strings <= 0 or chars_left <= 0:
            return ""
        self.strings -= 1
        words = _DATA.sub("", value) if len(value) > UNBROKEN_CHARS_MAX else value
        text = words[: min(LEAF_CHARS_MAX, chars_left)].strip()
        if not text or text in self.seen:
            return ""
        self.seen.add(text)
        self.chars -= len(text)
        return text


def flatten(name: str, body: dict[str, Any], tenant_prefix: str = "") -> CardText:
    """Return the searchable texts of the agent `name` with the registered `body`.

    Never raises: unknown fields are plain text.
    """
    budget = _Budget()
    cards = cards_of(body)
    title = _first_name(card.get("name") for card in cards)
    # The tenant tells nothing of what the agent does.
    title = (title or name).removeprefix(tenant_prefix)
    if title == name:
        title = ""
    budget.seen |= {name, title}
    sources = [*cards, body]
    description = next(
        (text for source in sources if (text := _first(source, _DESCRIPTION_KEYS, budget))), ""
    )
    payload = body.get("payload")
    if isinstance(payload, str) and parse_object(payload) is None:
        text = budget.text(payload)
        if text:
            description = f"{description}\n{text}".strip()
    tags = _tags(sources)
    skills = _skills(sources, budget)
    other = "\n".join(text for source in sources for text in _leaves(source, budget))
    return CardText(name, description, tags, skills, other, title)


def has_excess_skill_texts(body: dict[str, Any]) -> bool:
    """Return whether a body has more skills and examples than searches use."""
    return _has_excess(
        [item for source in (*cards_of(body), body) for item in _skill_items(source)]
    )


def _has_excess(items: list[Any]) -> bool:
    return len(items) + sum(len(_examples(item)) for item in items) > SKILL_TEXTS_MAX


def tags_of(body: dict[str, Any]) -> tuple[str, ...]:
    """Return all different tags of an agent, its card and its skills."""
    sources = [*cards_of(body), body]
    tags = dict.fromkeys(_tags(sources))
    for source in sources:
        for item in _skill_items(source):
            if isinstance(item, dict):
                tags.update(dict.fromkeys(_tags([item])))
    return tuple(tags)[:TAGS_MAX]


def card_of(body: dict[str, Any]) -> dict[str, Any] | None:
    """Return the AgentCard in a field of the body, if there is one."""
    return next(iter(cards_of(body)), None)


def first_sentence(text: str) -> str:
    """Return the first sentence or line.

    Tools describe their function there, and their arguments after it.
    """
    return _SENTENCE_END.split(text.strip(), maxsplit=1)[0].strip()


def parse_object(text: str) -> dict[str, Any] | None:
    """Return the JSON object in `text`. None if `text` is something else or has too many levels."""
    if text.lstrip()[:1] != "{":
        return None
    try:
        value = msgspec.json.decode(shallow(text))
    except msgspec.MsgspecError, UnicodeError:
        return None
    return value if isinstance(value, dict) else None


def cards_of(body: dict[str, Any]) -> list[dict[str, Any]]:
    """Return all objects in the fields for a card, also those that are JSON text."""
    cards = []
    for key in (*_CARD_KEYS, "payload"):
        value = body.get(key)
        if isinstance(value, str):
            value = parse_object(value)
        if isinstance(value, dict):
            cards.append(value)
    return cards


def _first(source: dict[str, Any], keys: tuple[str, ...], budget: _Budget) -> str:
    """Return the first searchable text under one of the keys, or an empty string."""
    for key in keys:
        if text := budget.text(source.get(key), SKILL_CHARS_MIN):
            return text
    return ""


def _first_name(values: Iterable[object]) -> str:
    """Return the first string among the values, cut to its limit, or an empty string."""
    for value in values:
        if isinstance(value, str):
            return value.strip()[:LEAF_CHARS_MAX]
    return ""


def _tags(sources: list[dict[str, Any]]) -> tuple[str, ...]:
    tags: dict[str, None] = {}
    for source in sources:
        for key in _TAG_KEYS:
            value = source.get(key)
            if isinstance(value, str):
                value = value[:TAGS_CHARS_MAX].split(",")
            if not isinstance(value, list):
                continue
            cleaned = (
                item.strip()[:TAG_CHARS_MAX]
                for item in value[: 2 * TAGS_MAX]
                if isinstance(item, str)
            )
            tags.update(dict.fromkeys(tag for tag in cleaned if tag))
    return tuple(tags)[:TAGS_MAX]


def _skill_items(source: dict[str, Any]) -> list[Any]:
    """Return the entries of all skill lists.

    In A2A, `capabilities` is an object with switches, so it contains no skills. Examples beside the
    description are a skill without a name.
    """
    lists = (items for key in _SKILL_KEYS if isinstance(items := source.get(key), list))
    skills = [item for items in lists for item in items[: SKILL_TEXTS_MAX + 1]]
    if examples := _examples(source):
        skills.append({"examples": examples})
    return skills


def _tool(item: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a tool, which the OpenAI format has one level deeper."""
    inner = item.get("function")
    return inner if isinstance(inner, dict) else item


def _examples(item: object) -> list[Any]:
    examples = _tool(item).get("examples") if isinstance(item, dict) else None
    if isinstance(examples, str):
        return [examples]
    return examples[:SKILL_TEXTS_MAX] if isinstance(examples, list) else []


def _skills(sources: list[dict[str, Any]], budget: _Budget) -> tuple[SkillText, ...]:
    """Return the skills. If there are too many examples, each skill gets an equal share."""
    items = [item for source in sources for item in _skill_items(source)]
    examples_max = SKILL_TEXTS_MAX
    if _has_excess(items):
        examples_max = max(SKILL_EXAMPLES_MIN, SKILL_TEXTS_MAX // len(items) - 1)
    skills = [skill for item in items if (skill := _skill(item, budget, examples_max)) is not None]
    return tuple(skills[:SKILL_TEXTS_MAX])


def _skill(item: object, budget: _Budget, examples_max: int) -> SkillText | None:
    if isinstance(item, str):
        text = budget.text(item, SKILL_CHARS_MIN)
        return SkillText("", text) if text else None
    if not isinstance(item, dict):
        return None
    examples, item = _examples(item)[:examples_max], _tool(item)
    # Many tools share short names like `search`, so names do not pass the check for repeated texts.
    name = _first_name(map(item.get, _NAME_KEYS))
    description = _first(item, _DESCRIPTION_KEYS, budget)
    texts = tuple(text for example in examples if (text := budget.text(example, SKILL_CHARS_MIN)))
    if not name and not description and not texts:
        return None
    return SkillText(name, " ".join(part for part in (description, *_tags([item])) if part), texts)


def _leaves(source: dict[str, Any], budget: _Budget) -> Iterator[str]:
    """Yield the strings that no other field of the CardText has, except under ignored keys."""
    stack: list[object] = [source]
    while stack and budget.strings > 0 and budget.chars > 0:
        node = stack.pop()
        if isinstance(node, dict):
            stack.extend(
                value
                for key, value in reversed(node.items())
                if str(key).lower() not in _IGNORED_KEYS
            )
        elif isinstance(node, list):
            stack.extend(reversed(node))
        elif (text := budget.text(node)) and parse_object(text) is None:
            yield text
