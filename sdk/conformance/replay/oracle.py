"""Compares what the runs of a program have observed. The first run that observes something is right."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from sdk.conformance.replay.programs import Node, is_deterministic, nodes


class Observation(NamedTuple):
    """One line of an interpreter. README.md explains the kinds."""

    kind: str
    path: str
    value: Any


Runs = dict[int, list[Observation]]


def read_runs(lines: Iterable[str | bytes]) -> dict[int, Runs]:
    """Return the output of an interpreter, by seed."""
    programs: dict[int, Runs] = defaultdict(lambda: defaultdict(list))
    for seed, run, *fields in map(json.loads, lines):
        programs[seed][run].append(Observation(*fields))
    return programs


def faults(program: Node, runs: Runs, stored_paths: Iterable[str]) -> Iterator[str]:
    """`stored_paths` has the path in each stored result of a step, a subtask or a question."""
    for path, count in Counter(stored_paths).items():
        if count > 1:
            yield f"repeated: {path} has {count} stored results"
    observations = [each for run in runs.values() for each in run]
    if program["in_contract"]:
        yield from _changed_outcomes(_without_passing_errors(program, observations))
        yield from _changed_keys(observations)
        return
    yield from _changed_outcomes(observations)
    if is_deterministic(program) and not program["retries"]:
        yield from _changed_orders(runs)
        if program["varying"] == "stable" and program["release"] == "none":
            yield from _changed_keys(observations)


def _without_passing_errors(program: Node, observations: list[Observation]) -> list[Observation]:
    """Within the contract, the own error of a step without `attempts` only ends an attempt."""
    flaky = {each["path"] for each in nodes(program["root"]) if each["kind"] == "flaky"}

    def is_passing(kind: str, path: str, value: Any) -> bool:
        return kind == "own" and path in flaky and value[0] == path and not _is_result(path, value)

    return [each for each in observations if not is_passing(*each)]


def _changed_outcomes(observations: list[Observation]) -> Iterator[str]:
    first: dict[str, Any] = {}
    signal_owners: dict[Any, str] = {}
    for kind, path, value in observations:
        if kind == "retry":  # errors can run again, so only results still count
            first = {path: value for path, value in first.items() if _is_result(path, value)}
        elif kind == "key":
            if _is_result(path, first.get(path)):
                yield f"repeated: {path} ran after its result was stored"
        elif kind == "own" and value[0] != path:
            yield f"foreign: {path} got the outcome of {value[0]}"
        elif (expected := first.setdefault(path, value)) != value:
            yield f"changed: {path} got {expected}, and then {value}"
        elif kind == "signal" and value and signal_owners.setdefault(value, path) != path:
            yield f"foreign: {path} and {signal_owners[value]} got the same signal"


def _is_result(path: str, value: Any) -> bool:
    return isinstance(value, list) and len(value) == 2 and value[0] == path


def _changed_keys(observations: list[Observation]) -> Iterator[str]:
    """In other programs, a call that no row has recorded can get another idempotency key."""
    keys: dict[str, str] = {}
    owners: dict[str, str] = {}
    for _, path, key in (each for each in observations if each.kind == "key"):
        if keys.setdefault(path, key) != key:
            yield f"key: {path} got two idempotency keys"
        if owners.setdefault(key, path) != path:
            yield f"key: {path} and {owners[key]} got the same idempotency key"


def _changed_orders(runs: Runs) -> Iterator[str]:
    longest: list[str] = []
    for run in runs.values():
        order = [each.path for each in run if each.kind != "key"]
        if order[: len(longest)] != longest[: len(order)]:
            yield f"order: it was {longest}, and then {order}"
        longest = max(longest, order, key=len)
