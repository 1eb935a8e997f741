"""Keyword search: the matches of a query, and robustness against any text."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.registry.analysis import (
    TERMS_MAX,
    compound_words,
    split_camel_case,
    widen,
    widen_name,
)
from broker_node.registry.card_terms import terms_of
from broker_node.registry.flatten import CardText, SkillText
from broker_node.registry.text_index import TextIndex, strength

CARDS = {
    1: CardText("airqualityforecast", "Get the forecast of air pollution for any zip code"),
    2: CardText(
        "GitHubIssues",
        "Triage bugs",
        tags=("dev-tools",),
        skills=(SkillText("close_issue", "Closes an issue. Argument: reason"),),
    ),
    3: CardText("übersetzer", "Übersetzt Verträge ins Französische", other="rechtsanwalt"),
    4: CardText("bazi", "八字算命和天气预报服务"),
    5: CardText("translator", "Translates contracts between languages"),
    6: CardText("anuvad", "हिन्दी और اللُّغَةُ الْعَرَبِيَّة"),
}


def change(index: TextIndex, cards: dict[int, CardText], removed: list[int]) -> None:
    for doc, card in cards.items():
        index.add(doc, terms_of(card))
    for doc in removed:
        index.remove(doc)
    index.commit()


@pytest.fixture(scope="module")
def index() -> TextIndex:
    built = TextIndex(lambda _: None)
    change(built, CARDS, [])
    return built


def found(index: TextIndex, query: str, *, prefixes: bool = True) -> list[int]:
    return [doc for doc, _ in index.search(query, 10, prefixes=prefixes)[0]]


@pytest.mark.parametrize(
    ("query", "docs"),
    [
        ("polluted forecasting", [1]),  # stemmed
        ("air quality", [1]),  # dictionary words in a name without separators
        ("github", [2]),  # a complete camel-case name
        ("git hub", [2]),  # and its parts
        ("tools", [2]),  # tags
        ("closing", [2]),  # skills
        ("reason", [2]),  # text after the first sentence of a skill
        ("rechtsanwalt", [3]),  # a string in another field
        ("ubersetzt", [3]),  # accents folded
        ("天气", [4]),  # scripts without spaces
        ("算", [4]),
        ("हिन्दी", [6]),
        ("हिन", []),  # words are not split at the virama
        ("العربية", [6]),  # vowel signs can be omitted
        ("transl", [5]),  # the beginning of a name
        ("the and of with", []),  # only stop words
    ],
)
def test_query_matches_expected_documents(index: TextIndex, query: str, docs: list[int]) -> None:
    assert found(index, query) == docs


def test_prefix_of_name_ranks_below_exact_word(index: TextIndex) -> None:
    assert found(index, "transl triage") == [2, 5]
    assert found(index, "translator gith") == [5, 2]
    scores = dict(index.search("transl", 10, prefixes=True)[0])
    assert scores[5] < dict(index.search("translator", 10, prefixes=True)[0])[5]
    assert found(index, "transl", prefixes=False) == []


@pytest.mark.parametrize(
    ("query", "docs"),
    [
        ("triage's", {2}),
        ("c++: triage", {2}),
        ('one "unbalanced triage', {2}),
        ('"bugs triage"', {2}),  # no phrase
        ("triage AND pollution", {1, 2}),
        ("triage OR NOT (pollution", {1, 2}),
        ("+triage -pollution", {1, 2}),
        ("name:pollution", {1}),  # the word is not in the name
        ("[pollution TO triage]", {1, 2}),
        ("triage^0 pollutoin~2 contr*", {2}),
        ("*", set()),
        ("\\triage", {2}),
        ("\x00triage", {2}),
        ("AND", set()),
        ("", set()),
        ("   ", set()),
        pytest.param("+" * 5000, set(), id="many signs"),
    ],
)
def test_query_syntax_is_plain_text(index: TextIndex, query: str, docs: set[int]) -> None:
    assert set(found(index, query)) == docs


@pytest.mark.fuzz
@given(st.text(), st.integers(0, 5))
def test_search_accepts_any_text(index: TextIndex, query: str, limit: int) -> None:
    hits, total = index.search(query, limit, prefixes=True)
    assert len(hits) <= max(1, limit)
    assert total >= len(hits)


def test_terms_of_huge_query_are_limited(index: TextIndex) -> None:
    words = " ".join(f"word{n}" for n in range(150_000))
    assert found(index, words) == []
    assert TERMS_MAX < 1000


def test_index_replaces_and_removes_documents() -> None:
    index = TextIndex(lambda _: None)
    change(index, {1: CardText("a", "apples"), 2: CardText("b", "bananas")}, [])
    change(index, {3: CardText("a", "cherries")}, [1])
    assert found(index, "apples") == []
    assert sorted(found(index, "cherries bananas")) == [2, 3]
    change(index, {}, [2, 3, 99])
    assert index.documents == 0


def test_strength_grows_from_zero_to_one() -> None:
    assert strength(0, 100) == 0
    assert strength(-1, 100) == 0
    values = [strength(bm25, 100) for bm25 in (1, 5, 20, 1000)]
    assert values == sorted(values)
    assert 0 < values[0] < values[-1] < 1
    assert strength(10, 100_000) < strength(10, 10)


def test_names_are_split_into_words() -> None:
    assert split_camel_case("getAirQuality_v2-beta") == "get Air Quality v2 beta"
    assert widen("a HTTPServer") == "a HTTPServer HTTP Server"
    assert widen("plain words") == "plain words"
    assert compound_words("airqualityforecast") == ("air", "quality", "forecast")
    assert compound_words("weather") == ()
    assert compound_words("xqzzyk") == ()
    assert compound_words("a" * 5000) == ()
    assert "stellar explorer" in widen_name("stellarexplorer")
