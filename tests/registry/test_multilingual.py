"""Texts in other languages than English: recognition, pieces, vectors, and the ranking with the real models."""

import importlib.util
import os
from typing import Any

import numpy as np
import pytest

from bench.discovery import evaluate_language, read
from broker_node.registry.language import is_english
from broker_node.registry.multilingual import PACKAGE, LocalModel
from broker_node.registry.tokenizer import WordPiece
from broker_node.registry.unigram import Unigram, code_points, hashes
from mq9.common.config.settings import Settings

TRANSLATIONS = read("translations.jsonl")
LANGUAGES = [key for key in TRANSLATIONS[0] if key not in {"id", "query"}]


@pytest.fixture(scope="module")
def model() -> LocalModel:
    """`make slow` installs the package. CI must have it; on other machines its download may have failed."""
    if importlib.util.find_spec(PACKAGE) is None and not os.environ.get("CI"):
        pytest.skip("mq9-models is not installed (make models)")
    return LocalModel()


def test_language_of_labelled_texts_is_recognised() -> None:
    vocabulary = WordPiece.load()
    assert all(is_english(query["query"], vocabulary) for query in read("queries.jsonl"))
    texts = [
        entry[language][field]
        for entry in TRANSLATIONS
        for language in LANGUAGES
        for field in ("query", "description")
    ]
    assert sum(is_english(text, vocabulary) for text in texts) <= len(texts) // 100


@pytest.mark.parametrize(
    ("text", "english"),
    [
        ("", True),
        ("42 %", True),
        ("qreator: Generate QR code in seconds.", True),
        ("🎵", False),
        ("天気", False),
    ],
)
def test_language_of_short_text_is_recognised(text: str, english: bool) -> None:
    assert is_english(text, WordPiece.load()) is english


def test_unigram_selects_the_most_probable_pieces() -> None:
    scores = {
        "▁": -9.0,
        "▁un": -3.0,
        "▁u": -4.0,
        "n": -4.0,
        "til": -3.0,
        "▁until": -7.5,
        "t": -6.0,
        "il": -6.0,
    }
    by_hash = {int(hashes(code_points(piece), len(piece))[0]): piece for piece in scores}
    order = sorted(by_hash)
    tokenizer = Unigram(
        np.array(order, np.uint64), np.array([scores[by_hash[each]] for each in order], np.float32)
    )

    def pieces(text: str, tokens_max: int = 128) -> list[str]:
        names = [by_hash[each] for each in order] + ["<s>", "</s>", "?"]
        return [names[row] for row in tokenizer.encode(text, tokens_max)]

    assert pieces("until") == ["<s>", "▁un", "til", "</s>"]
    assert pieces(" un\u200btil\x00 ") == ["<s>", "▁un", "▁", "til", "</s>"]
    assert pieces("unXYn") == ["<s>", "▁un", "?", "n", "</s>"]
    assert pieces("") == ["<s>", "</s>"]
    assert pieces("until " * 1000, 6) == ["<s>", "▁un", "til", "▁un", "til", "</s>"]


@pytest.mark.slow
def test_translations_are_similar_to_the_english_text(model: LocalModel) -> None:
    english = model.embed(
        ["Find a good sushi restaurant near me.", "Convert this text into an audio file."]
    )
    others = model.embed(
        [
            "Finde ein gutes Sushi-Restaurant in meiner Nähe.",
            "近くのおいしい寿司屋を探して。",
            "ابحث عن مطعم سوشي جيد بالقرب مني.",
        ]
    )
    assert (others @ english[0] > 0.5).all()
    assert (others @ english[1] < 0.3).all()


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "🎵" * 65536,
        "ß" * 65536,
        "\u202e\u0627\u0644" * 20000,
        "\ud7ff\u0301" * 9999,
        "न" + "्" * 65000,
    ],
)
def test_unusual_text_has_a_finite_vector(model: LocalModel, text: str) -> None:
    assert np.isfinite(model.embed([text, "hello"])).all()


def _mark(language: str) -> list[pytest.MarkDecorator]:
    """CI tests one language with spaces between its words, and one without."""
    return [pytest.mark.slow if language in {"de", "zh"} else pytest.mark.long]


@pytest.mark.parametrize("language", [pytest.param(each, marks=_mark(each)) for each in LANGUAGES])
def test_agents_are_found_in_other_languages(model: LocalModel, language: str) -> None:
    """The minimum values are slightly below the measured ones, like those of test_quality.py."""
    least: dict[str, Any] = {"queries": 0.58, "cards": 0.66, "both": 0.74}
    found = {name: row["nDCG@10"] for name, row in evaluate_language(language, Settings()).items()}
    assert {name: value for name, value in found.items() if value < least[name]} == {}, found
