"""The labelled fleets of bench/routing.py. bench/data/routing/README.md has their sources."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from zlib import crc32

from bench.discovery import read

DATA: Final = Path(__file__).parent / "data" / "routing"
REQUEST_CHARS_MAX: Final = 900  # a capability has up to 1024 bytes
LANGUAGES: Final = ("ar", "de", "es", "hi", "ja", "ko", "ru", "zh")
TUNING, HELD_OUT, ALL = PARTS = ("tuning", "held-out", "all")

Requests = list[tuple[str, str | None]]  # each with its agent


class Fleet(NamedTuple):
    """Agents, and requests for them. The results of fleets with the same title count together."""

    title: str
    cards: dict[str, dict[str, Any]]
    requests: Requests


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def fleets(part: str, requests_path: Path | None = None) -> Iterator[Fleet]:
    """All fleets, with one part of their requests. A file can replace those of the first two."""
    paths = {TUNING: DATA / "requests.jsonl", HELD_OUT: DATA / "held_out.jsonl"}
    selected = [path for name, path in paths.items() if part in (name, ALL)]
    yield from _with_skills([requests_path] if requests_path else selected)
    yield _plugins(part)
    for each in lines(DATA / "fleets.jsonl"):
        requests = [
            (text, agent) for text, agent in each["requests"] if _is_in(part, crc32(text.encode()))
        ]
        yield Fleet(each["title"], each["cards"], requests)
    yield from _translated(part)


def _is_in(part: str, number: int) -> bool:
    """Requests with an odd number are held out."""
    return part in (ALL, HELD_OUT if number % 2 else TUNING)


def _with_skills(paths: list[Path]) -> Iterator[Fleet]:
    skills = lines(DATA / "skills.jsonl")
    requests = [each for path in paths for each in lines(path)]
    for title, key in (
        ("10 agents with 15 skills (CLINC150)", "domain"),
        ("150 agents with one skill (CLINC150)", "skill"),
    ):
        cards: dict[str, dict[str, Any]] = {}
        for each in skills:
            card = cards.setdefault(
                each[key], {"description": each[key].replace("_", " "), "skills": []}
            )
            card["skills"].append(
                {"name": each["skill"].replace("_", " "), "examples": each["examples"]}
            )
        agent_of = {each["skill"]: each[key] for each in skills}
        yield Fleet(
            title, cards, [(each["request"], agent_of.get(each["skill"])) for each in requests]
        )


def _plugins(part: str) -> Fleet:
    plugins = [each for each in read("cards.jsonl") if each["collection"] == "metatool"][::5]
    names = {each["id"]: each["name"] for each in plugins}
    queries = [each for each in read("queries.jsonl") if each["collection"] == "metatool"]
    return Fleet(
        "40 agents with a description (MetaTool)",
        {each["name"]: {"description": each["description"]} for each in plugins},
        [
            (each["query"][:REQUEST_CHARS_MAX], names.get(each["relevant"][0]))
            for number, each in enumerate(queries)
            if _is_in(part, number)
        ],
    )


def _translated(part: str) -> Iterator[Fleet]:
    """Cards and requests have the same language. Half of the requests have no agent."""
    rows = read("translations.jsonl")
    names = {each["id"]: f"agent{number}" for number, each in enumerate(rows[: len(rows) // 2])}
    asked = [each for number, each in enumerate(rows) if _is_in(part, number)]
    for language in LANGUAGES:
        yield Fleet(
            "20 agents in eight other languages (MetaTool, translated)",
            {
                names[each["id"]]: {"description": each[language]["description"]}
                for each in rows
                if each["id"] in names
            },
            [(each[language]["query"], names.get(each["id"])) for each in asked],
        )
