"""Compares what the runs of a program have observed. The first run that observes something is right."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple


class Observation(NamedTuple):
    """`kind` is `own` for a value that begins with the path of its call, `signal`, `other`, or `key` for an idempotency key."""

    kind: str
    path: str
    value: Any


Runs = dict[int, list[Observation]]


def read_runs(lines: Iterable[str]) -> dict[int, Runs]:
    """The output of an interpreter, by seed."""
    programs: dict[int, Runs] = defaultdict(lambda: defaultdict(list))
    for seed, run, *fields in map(json.loads, lines):
        programs[seed][run].append(Observation(*fields))
    return programs


def faults(runs: Runs, *, is_deterministic: bool) -> Iterator[str]:
    """I/O outside steps can change the order of observations, and the keys of calls that no write has recorded."""
    first: dict[tuple[str, bool], Any] = {}
    owners: dict[Any, str] = {}
    for kind, path, value in (each for run in runs.values() for each in run):
        if kind == "key" and not is_deterministic:
            continue
        if kind == "own" and value[0] != path:
            yield f"{path} got the outcome of {value[0]}"
        if (expected := first.setdefault((path, kind == "key"), value)) != value:
            yield f"{path} got {expected}, and then {value}"
        if (
            kind in ("key", "signal")
            and value is not None
            and owners.setdefault(value, path) != path
        ):
            yield f"{path} and {owners[value]} got the same {kind}"
    if is_deterministic:
        yield from _changed_orders(runs)


def _changed_orders(runs: Runs) -> Iterator[str]:
    longest: list[str] = []
    for run in runs.values():
        order = [each.path for each in run if each.kind != "key"]
        if order[: len(longest)] != longest[: len(order)]:
            yield f"the order was {longest}, and then {order}"
        longest = max(longest, order, key=len)
