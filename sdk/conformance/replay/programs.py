"""Generates programs as JSON trees. interpreter.py and sdk/js/conformance/interpreter.js run them.

The programs are deliberately hard: all calls share two names, and many have no input. Each node has a unique `path`, and each
result contains the path of its call and a random number. So a swapped or repeated call is visible.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any, Final

Node = dict[str, Any]

DEPTH_MAX: Final = 3
CALLS_MAX: Final = 12  # with a replay after each outcome, the cost is quadratic
NAMES: Final = ("a", "a", "b")
# The weights of the kinds of nodes.
CALLS: Final = {
    "step": 4,
    "closure": 6,  # a step without an input
    "flaky": 3,  # a step that fails in half of its tries
    "retried": 1,  # the same with two attempts
    "slow": 1,  # a step that may reach its timeout
    "sleep": 2,
    "signal": 2,
    "poll": 1,  # a signal with a timeout
    "question": 1,
    "subtask": 2,
}
BLOCKS: Final = {
    "sequence": 6,
    "gather": 4,
    "semaphore": 2,
    "queue": 1,  # two consumers share the children
    "race": 2,  # the losers continue
    "select": 2,  # the losers are canceled
    "as_completed": 1,
    "except": 2,
    "finally": 1,
}


def generate(seed: int) -> Node:
    """One program in four has I/O outside steps. Only in half of these, its timing can decide something: they are `racy`."""
    rng = random.Random(seed)
    has_io, is_racy = seed % 4 == 3, seed % 8 == 3
    while True:
        root = _pipelines(rng) if has_io and not is_racy else _node(rng, "r", has_io=has_io)
        if sum(node["kind"] in CALLS for node in nodes(root)) <= CALLS_MAX:
            # `stride` is the number of new outcomes before a crash. With more than one, live outcomes also compete.
            return {
                "seed": seed,
                "has_io": has_io,
                "is_racy": is_racy,
                "stride": rng.choice((1, 1, 1, 4)),
                "root": root,
            }


def _pipelines(rng: random.Random) -> Node:
    """Independent branches with I/O after each call. In `overtake`, a gated step ends only after it has lost its race."""

    def block(kind: str, path: str, kinds: list[str]) -> Node:
        calls = [
            {"kind": each, "path": f"{path}{index}", "name": "a", "then_io": True}
            for index, each in enumerate(kinds)
        ]
        return {"kind": kind, "path": path, "children": calls}

    starts = rng.choices(("step", "closure", "sleep", "subtask"), k=rng.randint(2, 3))
    branches = [
        block("sequence", f"r{index}", [start] + ["closure"] * rng.randint(1, 2))
        for index, start in enumerate(starts)
    ]
    return {
        "kind": "gather",
        "path": "r",
        "children": [*branches, block("overtake", "r9", ["step", "gated"])],
    }


def _node(rng: random.Random, path: str, *, has_io: bool) -> Node:
    depth = len(path) - 1
    is_call = depth == DEPTH_MAX or rng.random() < depth * 0.3
    weights = CALLS if is_call else BLOCKS
    [kind] = rng.choices(list(weights), list(weights.values()))
    if is_call:
        return {
            "kind": kind,
            "path": path,
            "name": rng.choice(NAMES),
            "then_io": has_io and rng.random() < 0.3,
        }
    count = {"except": 2, "finally": 2, "semaphore": 3, "queue": 3}.get(kind) or rng.randint(2, 3)
    return {
        "kind": kind,
        "path": path,
        "children": [_node(rng, f"{path}{index}", has_io=has_io) for index in range(count)],
    }


def nodes(node: Node) -> Iterator[Node]:
    yield node
    for child in node.get("children", ()):
        yield from nodes(child)
