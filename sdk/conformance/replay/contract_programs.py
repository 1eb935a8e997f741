"""Generates programs within the contract of replay. README.md has their format.

They are concurrent only through explicit forms, react only to final errors and expired timeouts,
and change only under a patch marker. Otherwise they are as hard as those of programs.py: calls and
forms share two names, and many steps have no input. The error of a `flaky` step ends its attempt.
"""

import random
from typing import Final

from sdk.conformance.replay.programs import CALLS_MAX, DEPTH_MAX, NAMES, Node, nodes

# Each table has a weight for each choice.
CALLS: Final = {
    "step": 9,
    "flaky": 4,
    "retried": 3,
    "sleep": 2,
    "signal": 1,
    "poll": 1,
    "question": 1,
    "subtask": 1,
}
BLOCKS: Final = {"sequence": 5, "map": 4, "completions": 3, "timeout": 3, "fallback": 2}
TIMEOUTS_MS: Final = (50, 500, 3_600_000)  # They expire usually, sometimes, and never.
PATCHED_SHARE: Final = 0.15  # A release adds a step before this share of the calls.


def generate_in_contract(seed: int) -> Node:
    """Return the same program for the same seed."""
    rng = random.Random(seed)
    body = _node(rng, "r0", 0)
    while sum(each["kind"] in CALLS for each in nodes(body)) > CALLS_MAX:
        body = _node(rng, "r0", 0)
    return {
        "seed": seed,
        "in_contract": True,
        "disorder": "none",
        "varying": "stable",
        "release": "none",
        "scoped": False,
        "retries": rng.random() < 0.3,
        "stride": rng.choice((1, 2, 3, 5)),
        "crashes": 3,
        "root": _block("fallback", "a", "r", [body, _call(rng, "step", "a", "r1")]),
    }


def _node(rng: random.Random, path: str, depth: int) -> Node:
    name = rng.choice(NAMES)
    if depth == DEPTH_MAX or rng.random() < depth * 0.3:
        call = _call(rng, _choose(rng, CALLS), name, path)
        return _after_patch(rng, call) if rng.random() < PATCHED_SHARE else call

    kind = _choose(rng, BLOCKS)
    count = 2 if kind in ("timeout", "fallback") else rng.randint(2, 3)
    children = [_node(rng, f"{path}{index}", depth + 1) for index in range(count)]
    block = _block(kind, name, path, children)
    if kind in ("map", "completions"):
        block["limit"] = rng.randint(1, 3)
    if kind == "completions":
        block["take"] = rng.randint(1, count + 1)
    if kind == "timeout":
        block["ms"] = rng.choice(TIMEOUTS_MS)
    return block


def _after_patch(rng: random.Random, call: Node) -> Node:
    """Put a step before a call, from a later run on. The steps of one release share its marker."""
    path, from_run = call["path"], rng.randint(2, 3)
    added = _call(rng, "step", f"added {from_run}", f"{path}+0")
    patch = _block("patch", f"release {from_run}", f"{path}+", [added]) | {"from_run": from_run}
    return _block("sequence", "a", f"{path}*", [patch, call])


def _block(kind: str, name: str, path: str, children: list[Node]) -> Node:
    return {"kind": kind, "name": name, "path": path, "children": children}


def _call(rng: random.Random, kind: str, name: str, path: str) -> Node:
    return {"kind": kind, "name": name, "path": path, "form": rng.choice(("input", "blind"))}


def _choose(rng: random.Random, weights: dict[str, int]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]
