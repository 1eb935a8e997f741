"""Generates programs as JSON trees, for an interpreter with given features. README.md has the format.

The programs are deliberately hard: all calls share two names, and many have no input. Each node has
a unique `path`, and each result contains the path of its call and a random number. So a swapped or
repeated call is visible.

Some programs are indistinguishable from others that need the opposite decision; the design page
lists these limits. `_Generator` names each combination that it leaves out for this reason.
"""

import random
from collections.abc import Collection, Iterator
from typing import Any, Final

Node = dict[str, Any]

DEPTH_MAX: Final = 3
CALLS_MAX: Final = 10
NAMES: Final = ("a", "a", "b")

# Each table has a weight for each choice, and the feature that the choice needs.
_Table = dict[str, tuple[int, str]]

DISORDERS: Final[_Table] = {
    "none": (4, ""),
    "io": (2, "io"),
    "sets": (1, "sets"),
    "threads": (1, "threads"),
}
VARYING: Final[_Table] = {
    "stable": (3, ""),
    "token": (1, "varying"),
    "uuid": (1, "varying"),
    "sometimes": (1, "varying"),
}
RELEASES: Final[_Table] = {
    "none": (18, ""),
    "keyword": (1, "keywords"),
    "renamed function": (1, "functions"),
    "renamed step": (1, "functions"),
    "added step": (1, "releases"),
    "added key": (1, "releases"),
    "added scopes": (1, "scopes"),
}
FORMS: Final[_Table] = {
    "input": (4, ""),
    "blind": (3, ""),
    "closure": (2, "captures"),
    "object": (1, "captures"),
    "opaque": (1, "objects"),
}
CALLS: Final[_Table] = {
    "step": (12, ""),
    "flaky": (3, ""),
    "retried": (1, ""),
    "slow": (1, "waits"),
    "sleep": (1, "waits"),
    "signal": (1, "waits"),
    "poll": (1, "waits"),
    "question": (2, ""),
    "subtask": (1, ""),
}
BLOCKS: Final[_Table] = {
    "sequence": (6, ""),
    "gather": (4, ""),
    "semaphore": (4, ""),
    "queue": (1, ""),
    "race": (1, "races"),
    "select": (1, "cancellation"),
    "as_completed": (1, "races"),
    "except": (2, ""),
    "finally": (1, ""),
    "set loop": (4, "set loops"),
}

STEPS: Final = ("step", "flaky", "retried", "slow")
RACES: Final = ("race", "select", "as_completed")
_HIDING_FORMS: Final = ("blind", "opaque")  # no argument shows the item
_REFACTORINGS: Final = ("none", "keyword", "renamed function")


def generate(seed: int, features: Collection[str]) -> Node:
    """Return the same program for the same seed and features."""
    generator = _Generator(seed, features)
    while True:
        root = generator.node("r")
        if sum(each["kind"] in CALLS for each in nodes(root)) <= CALLS_MAX:
            return {**generator.program, "root": root}


def nodes(node: Node) -> Iterator[Node]:
    yield node
    for child in node.get("children", ()):
        yield from nodes(child)


def is_deterministic(program: Node) -> bool:
    """Whether each run makes its calls in the same order."""
    return program["disorder"] == "none" and program["release"] in _REFACTORINGS


def may_pause(program: Node) -> bool:
    """A pause is safe, but a fault if the program is deterministic or scoped."""
    if program["in_contract"]:
        return False
    if program["release"] not in _REFACTORINGS:
        return True
    if program["has_item_inputs"] and program["varying"] != "stable":
        return True  # a token in a call of the function itself can look like another item
    if program["disorder"] == "none":
        return False
    kinds = {each["kind"] for each in nodes(program["root"])}
    has_varying_question = "question" in kinds and program["varying"] != "stable"
    # Which of two failed branches ends a block first is a race too.
    has_race = not kinds.isdisjoint((*RACES, "flaky", "retried", "slow", "set loop"))
    return not program["scoped"] or has_race or has_varying_question


class _Generator:
    def __init__(self, seed: int, features: Collection[str]) -> None:
        self._rng = rng = random.Random(seed)
        self._features = {"", *features}
        disorder = self._choose(DISORDERS)
        if disorder == "none" and "parallel" in features:
            disorder = "io"  # branches that run in parallel have no order of their own
        release = self._choose(RELEASES)
        is_plain = disorder == "none" and release == "none"
        self.program: Node = {
            "seed": seed,
            "disorder": disorder,
            "has_io": disorder in ("io", "threads"),
            "varying": self._choose(VARYING),
            "release": release,
            "scoped": "scopes" in features and release != "added scopes" and rng.random() < 0.25,
            "retries": "retries" in features and is_plain and rng.random() < 0.15,
            "stride": rng.choice((1, 2, 3, 5)),
            "crashes": 3,
            "in_contract": False,
            "has_item_inputs": "item inputs" in features,
        }

    def _choose(self, table: _Table, excluded: Collection[str] = ()) -> str:
        weights = {
            name: weight
            for name, (weight, feature) in table.items()
            if feature in self._features and name not in excluded
        }
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def node(self, path: str, around: tuple[str, ...] = ()) -> Node:
        """`around` has the kinds of the enclosing blocks."""
        depth = len(around)
        if depth == DEPTH_MAX or self._rng.random() < depth * 0.3:
            return self._call(path, around)
        kind = self._choose(BLOCKS, self._excluded_blocks(around))
        count = 2 if kind in ("except", "finally") else self._rng.randint(2, 3)
        count += kind in ("semaphore", "queue")
        inside = (*around, kind)
        is_shuffled = self.program["disorder"] == "sets" and kind in ("gather", "semaphore")
        if is_shuffled or kind == "set loop":
            # The items of a set all get the same code.
            body = self.node(f"{path}0", inside)
            children = [_moved(body, f"{path}0", f"{path}{index}") for index in range(count)]
        else:
            children = [self.node(f"{path}{index}", inside) for index in range(count)]
        return {"kind": kind, "path": path, "children": children, "shuffled": is_shuffled}

    def _excluded_blocks(self, around: tuple[str, ...]) -> set[str]:
        program, excluded = self.program, set()
        if program["disorder"] != "sets":
            excluded.add("set loop")
        if program["scoped"]:
            excluded.add("queue")  # its consumers have no scopes
        if program["retries"]:
            excluded |= {*RACES, "finally"}
        if program["release"] == "added key" and program["disorder"] != "none":
            excluded |= set(RACES)  # the key of `decide` would declare each winner another step
        if program["disorder"] == "threads":
            excluded |= {"queue", *RACES}
            if "gather" in around or "semaphore" in around:
                excluded |= {"gather", "semaphore"}  # a thread runs its calls one after another
        return excluded

    def _call(self, path: str, around: tuple[str, ...]) -> Node:
        program, rng = self.program, self._rng
        # An item that no argument shows is found only by its order or its cause. A set, a pool with
        # I/O, and an argument that is sometimes equal make both wrong, and leave no trace of it.
        # After I/O, or behind a step that a release adds, a semaphore admits its branches in any
        # order, like the items of a set.
        has_other_admission = program["has_io"] and not program["scoped"]
        has_other_admission |= program["release"] == "added step"
        must_show_item = (
            program["disorder"] == "sets"
            or ("semaphore" in around and has_other_admission)
            or ("queue" in around and (program["has_io"] or program["retries"]))
            or (program["varying"] in ("uuid", "sometimes") and not program["scoped"])
            or (program["varying"] == "sometimes")
        )
        has_no_waits = must_show_item or program["retries"] or program["disorder"] == "threads"
        kind = self._choose(CALLS, ("sleep", "signal", "poll") if has_no_waits else ())
        node = {
            "kind": kind,
            "path": path,
            "name": rng.choice(NAMES),
            "then_io": program["has_io"] and rng.random() < 0.3,
            "first_io": program["has_io"] and rng.random() < 0.3,
        }
        if kind in STEPS:
            node["form"] = self._choose(FORMS, _HIDING_FORMS if must_show_item else ())
        if "shared" in self._features:
            # Behind a semaphore over a set, a value that only some items share looks like an item.
            is_undecidable = program["disorder"] == "sets" and "semaphore" in around
            node["shared"] = "x" if is_undecidable else rng.choice(("x", "x", "y"))
        if program["release"] in ("added step", "renamed step"):
            node["is_changed"] = rng.random() < 0.3
        return node


def _moved(node: Node, old: str, new: str) -> Node:
    """Return a copy of a subtree at another path."""
    copy = {**node, "path": new + node["path"].removeprefix(old)}
    if "children" in node:
        copy["children"] = [_moved(each, old, new) for each in node["children"]]
    return copy
