"""The design pages and sections that the source cites exist. test_manual.py checks the links between pages."""

import re

import pytest

from tests.tidy.sources import ROOT, texts

FOLDER = "docs/design"
DESIGN = ROOT / FOLDER
CITATION = re.compile(rf"{FOLDER}/([\w.#-]*\w)")


def _broken_citations(text: str) -> list[str]:
    return [citation for citation in CITATION.findall(text) if not _exists(citation)]


def _exists(citation: str) -> bool:
    name, _, anchor = citation.partition("#")
    if not (DESIGN / name).is_file():
        return False
    titles = re.findall(r"(?m)^#+ (.+)", (DESIGN / name).read_text())
    return not anchor or anchor in {
        re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles
    }


def test_cited_pages_and_sections_exist() -> None:
    assert not [
        f"{path}: {citation}" for path, text in texts() for citation in _broken_citations(text)
    ]


@pytest.mark.parametrize(
    "citation", ["nothing.md", "storage", "storage#journal", "storage.md#nothing"]
)
def test_broken_citations_are_recognised(citation: str) -> None:
    assert _broken_citations(f"See {FOLDER}/storage.md#journal, and ../{FOLDER}/{citation}.") == [
        citation
    ]
