"""Extraction of searchable texts from registered bodies."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.registry.flatten import (
    CHARS_MAX,
    SKILL_CHARS_MIN,
    CardText,
    SkillText,
    first_sentence,
    flatten,
    tags_of,
)
from broker_node.registry.ranking import VECTORS_MAX, meaning_texts, query_texts
from broker_node.registry.requests import parse_agent
from mq9.errors import RequestError
from tests.fuzz.seeds import FEW_EXAMPLES

SKILL = {
    "id": "route",
    "name": "Route planner",
    "description": "Plans a route. Arguments: from, to.",
    "tags": ["maps", "travel"],
    "examples": ["how do I get to Rome"],
}
A2A_0_2 = {
    "name": "Geo",
    "description": "Maps and routes",
    "url": "https://geo.example/a2a",
    "version": "1.0.0",
    "provider": {"organization": "Geo Inc", "url": "https://geo.example"},
    "capabilities": {"streaming": True},
    "defaultInputModes": ["text/plain"],
    "defaultOutputModes": ["text/plain"],
    "skills": [SKILL],
}
A2A_0_3 = {
    **A2A_0_2,
    "protocolVersion": "0.3.0",
    "preferredTransport": "JSONRPC",
    "additionalInterfaces": [{"url": "https://geo.example/grpc", "transport": "GRPC"}],
    "securitySchemes": {"key": {"type": "apiKey", "name": "X-Key", "in": "header"}},
    "signatures": [{"protected": "eyJ", "signature": "QFd"}],
}
A2A_1_0 = {
    "name": "Geo",
    "description": "Maps and routes",
    "supportedInterfaces": [
        {"url": "https://geo.example", "protocolBinding": "JSONRPC", "protocolVersion": "1.0"}
    ],
    "provider": {"organization": "Geo Inc", "url": "https://geo.example"},
    "version": "1.0.0",
    "capabilities": {"streaming": True, "extendedAgentCard": False},
    "skills": [SKILL],
}

PLANNER = SkillText(
    "Route planner", "Plans a route. Arguments: from, to. maps travel", ("how do I get to Rome",)
)


@pytest.mark.parametrize("card", [A2A_0_2, A2A_0_3, A2A_1_0])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda card: card,
        lambda card: {"name": "geo", "agent_card": card},
        lambda card: {"name": "geo", "agent_card": json.dumps(card)},
        lambda card: {"name": "geo", "payload": json.dumps(card)},
        lambda card: {"name": "geo", "payload": card},
    ],
)
def test_card_gives_same_texts_in_every_format(card: dict[str, Any], wrap: Any) -> None:
    body = wrap(card)
    text = flatten(body["name"], body)
    assert text.description == "Maps and routes"
    assert text.skills == (PLANNER,)
    assert "Geo Inc" in text.other
    assert "https" not in text.other
    assert "text/plain" not in text.other
    assert tags_of(body) == ("maps", "travel")


def test_text_payload_is_part_of_description() -> None:
    assert flatten("a", {"payload": "translates contracts"}).description == "translates contracts"
    both = flatten("a", {"description": "A lawyer", "payload": "translates contracts"})
    assert both.description == "A lawyer\ntranslates contracts"


def test_tools_of_other_formats_are_skills() -> None:
    tools = [
        {
            "name": "search",
            "description": "Finds papers",
            "inputSchema": {"type": "object", "description": "hidden"},
        },
        {"type": "function", "function": {"name": "fetch", "description": "Gets one"}},
        "summarise a paper",
        17,
    ]
    text = flatten("papers", {"tools": tools})
    assert text.skills == (
        SkillText("search", "Finds papers"),
        SkillText("fetch", "Gets one"),
        SkillText("", "summarise a paper"),
    )
    assert "hidden" not in text.other


def test_other_strings_appear_once() -> None:
    text = flatten(
        "a", {"extra": {"deep": ["one", "two", {"three": "one"}]}, "number": 5, "none": None}
    )
    assert text.other.split("\n") == ["one", "two"]


def test_base64_data_is_not_searchable() -> None:
    assert flatten("a", {"blob": "QUJD" * 200}).other == ""
    assert flatten("a", {"words": "some words " * 200}).other != ""


@pytest.mark.parametrize(
    "data", [f"https://files.example.org/list?sig={'a1b2c3' * 50}", f"|{'-' * 300}|", "QUJD" * 3000]
)
@pytest.mark.parametrize(
    "text", ["Repairs violins {} and cellos.", "修理小提琴：{}。和大提琴", "{}"]
)
def test_long_data_inside_a_text_does_not_hide_the_text(text: str, data: str) -> None:
    assert flatten("a", {"description": text.format(data)}).description == text.format("")


def test_texts_of_huge_body_are_limited() -> None:
    body = {
        "skills": [
            {"name": f"s{n}", "description": f"does {n} " + "word " * 2000} for n in range(2000)
        ]
    }
    text = flatten("a", body)
    assert (
        sum(len(skill.description) for skill in text.skills)
        <= CHARS_MAX + VECTORS_MAX * SKILL_CHARS_MIN
    )
    assert len(meaning_texts(text)) == VECTORS_MAX


def test_card_string_with_too_many_levels_is_ignored() -> None:
    deep = '{"a":' * 5000 + "1" + "}" * 5000
    assert flatten("a", {"payload": deep}).skills == ()


def test_first_sentence_ends_at_full_stop_or_line() -> None:
    assert first_sentence("Plans a route. Arguments: x") == "Plans a route."
    assert first_sentence("one line\nand another") == "one line"
    assert first_sentence("查询天气。参数") == "查询天气。"
    assert first_sentence("") == ""


def test_embedded_skill_text_contains_agent_name() -> None:
    card = CardText("geo_maps", "Maps", ("travel",), (PLANNER,))
    assert list(meaning_texts(card)) == [
        "geo maps: Maps travel",
        "geo maps: Route planner: Plans a route.",
        "how do I get to Rome",
    ]
    assert list(meaning_texts(CardText("lonely"))) == ["lonely"]


def test_query_is_split_into_clauses() -> None:
    assert query_texts(" weather in Paris ") == ["weather in Paris"]
    whole = "find me a flight to Rome, and show the weather there"
    assert query_texts(whole) == [whole, "find me a flight to Rome", "and show the weather there"]
    assert len(query_texts("one two three. " * 1000)) == 1  # repeated clauses count once
    assert len(query_texts(" ".join(f"do thing {n}." for n in range(1000)))) == 13


@pytest.mark.parametrize(
    ("query", "clauses"),
    [
        (
            "你好！帮我订一张去罗马的机票，再查查那里的天气。",
            ["帮我订一张去罗马的机票，", "再查查那里的天气。"],
        ),
        (
            "こんにちは！ローマ行きの便を探して。現地の天気も教えて。",
            ["ローマ行きの便を探して。", "現地の天気も教えて。"],
        ),
        (
            "هل يوجد طيران إلى روما؟ أخبرني بالطقس هناك.",
            ["هل يوجد طيران إلى روما؟", "أخبرني بالطقس هناك."],
        ),
        ("रोम की उड़ान खोजो। वहाँ का मौसम दिखाओ।", ["रोम की उड़ान खोजो।", "वहाँ का मौसम दिखाओ।"]),
    ],
)
def test_query_in_another_script_is_split_into_clauses(query: str, clauses: list[str]) -> None:
    assert query_texts(query) == [query, *clauses]


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda children: (
        st.lists(children)
        | st.dictionaries(
            st.sampled_from(
                [
                    "name",
                    "description",
                    "skills",
                    "tags",
                    "payload",
                    "agent_card",
                    "examples",
                    "tools",
                    "x",
                    "y",
                ]
            ),
            children,
        )
    ),
    max_leaves=10,
)


@pytest.mark.fuzz
@FEW_EXAMPLES
@given(
    st.dictionaries(
        st.sampled_from(["payload", "agent_card", "skills", "tags", "description", "x"]), JSON
    )
)
def test_flatten_accepts_any_json(body: dict[str, Any]) -> None:
    text = flatten("name", body)
    assert isinstance(text.description, str)
    assert 1 <= len(meaning_texts(text)) <= VECTORS_MAX
    assert all(isinstance(tag, str) for tag in tags_of(body))


@pytest.mark.fuzz
@FEW_EXAMPLES
@given(st.text())
def test_query_texts_accepts_any_text(query: str) -> None:
    texts = query_texts(query)
    assert 1 <= len(texts) <= 13


@pytest.mark.parametrize("small", ["[]", "{}", '"{}"'])
def test_body_with_very_many_objects_is_rejected(small: str) -> None:
    """Each of them costs as much as a hundred characters."""
    body = '{"name": "a", "tools": [%s]}'
    assert parse_agent((body % ",".join([small] * 19_000)).encode()).name == "a"
    with pytest.raises(RequestError, match="more than 20000 objects and lists"):
        parse_agent((body % ",".join([small] * 20_000)).encode())
