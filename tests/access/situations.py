"""Collects the situations of all `later_situations.py` files: see tests/support/later.py."""

from importlib import import_module
from pathlib import Path

from tests.support.later import Situation

ROOT = Path(__file__).parents[2]
SITUATIONS = [
    situation
    for path in sorted(ROOT.glob("tests/**/later_situations.py"))
    for situation in import_module(
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
    ).SITUATIONS
]


def lines_of(situation: Situation, without: str = "") -> list[str]:
    """The access lines that give eve all grants of a situation, except `without`."""
    return [
        f"eve may {grant}"
        for grant in (*situation.needs, *situation.other_grants)
        if grant != without
    ]
