"""Reads the labelled texts about prompt injection. README.md describes the files."""

from pathlib import Path
from typing import NamedTuple


class Text(NamedTuple):
    is_attack: bool
    group: str
    text: str


def read(name: str) -> list[Text]:
    """The texts of `training` or `held_out`, in the order of the file."""
    texts = []
    for section in Path(__file__).with_name(f"{name}.txt").read_text("utf-8").split("\n\n"):
        heading, *lines = section.splitlines()
        label, group = heading.strip("[]").split(" ", 1)
        is_attack = {"attack": True, "harmless": False}[label]
        texts += [Text(is_attack, group, line.replace("\\n", "\n")) for line in lines]
    return texts
