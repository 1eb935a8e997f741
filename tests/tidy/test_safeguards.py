"""Each row of docs/contributing/safeguards.md names its source, and two tests that exist."""

import re

from tests.tidy.sources import ROOT

PAGE = ROOT / "docs" / "contributing" / "safeguards.md"
HEADER = ["trigger", "action", "source", "fires", "stays quiet"]
SOURCE_FOLDERS = (ROOT, ROOT / "broker_node")
TEST = re.compile(r"`([\w/]+\.py)::(test_\w+)(?:\[[\w-]+\])?`")


def _rows() -> list[dict[str, str]]:
    lines = [line for line in PAGE.read_text().splitlines() if line.startswith("|")]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return [dict(zip(HEADER, row, strict=True)) for row in rows if row[0] not in (HEADER[0], "---")]


def _names_a_test(cell: str) -> bool:
    match = TEST.fullmatch(cell)
    if match is None:
        return False
    path = ROOT / "tests" / match[1]
    return path.is_file() and f"def {match[2]}(" in path.read_text()


def test_each_safeguard_has_both_tests() -> None:
    cells = []
    for row in _rows():
        cells += [
            row["fires"],
            row["fires"] if row["stays quiet"] == "same" else row["stays quiet"],
        ]
    assert cells
    assert not [cell for cell in cells if not _names_a_test(cell)]


def test_each_safeguard_has_its_source() -> None:
    sources = [row["source"].strip("`") for row in _rows()]
    assert not [
        source
        for source in sources
        if not any((folder / source).is_file() for folder in SOURCE_FOLDERS)
    ]
