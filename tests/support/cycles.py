"""Finds the objects that only a garbage collection would free.

    with collector_off():
        ... work ...
        assert take_cycles() == {}        # {"LongPoll, Timer, tuple": 2000}

A server freezes its old objects, so each cycle that it drops stays until a rare full collection.
"""

import gc
import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import CoroutineType, FrameType, FunctionType, GeneratorType, MethodType
from typing import Any, Final

_NAMES_MAX: Final = 12


def take_cycles() -> Counter[str]:
    """Free the unreachable cycles, and count them by the names of their members."""
    # A collection closes a suspended generator, which ends its cycle before it can be saved.
    closed: list[str] = []
    thread = threading.get_ident()

    def note(name: str, _: object) -> None:
        if threading.get_ident() == thread:  # Other threads end their coroutines meanwhile.
            closed.append(f"{name} (suspended)")

    watches = [
        weakref.ref(each, partial(note, each.__qualname__))
        for each in gc.get_objects()
        if type(each) in (GeneratorType, CoroutineType)
    ]
    closed.clear()
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    found = Counter(closed)
    gc.set_debug(0)
    watches.clear()
    found.update(map(_describe, _cycles(gc.garbage)))
    gc.garbage.clear()
    gc.collect()
    return found


@contextmanager
def collector_off() -> Iterator[None]:
    """Stop automatic collections. The objects that exist now are not examined."""
    gc.collect()
    gc.freeze()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        gc.unfreeze()


def _cycles(objects: list[Any]) -> Iterator[list[Any]]:
    """Yield the strongly connected components that have a cycle, by Kosaraju's algorithm."""
    by_id = {id(each): each for each in objects}
    targets = {
        key: [id(other) for other in gc.get_referents(each) if id(other) in by_id]
        for key, each in by_id.items()
    }
    sources: dict[int, list[int]] = {key: [] for key in by_id}
    for key, others in targets.items():
        for other in others:
            sources[other].append(key)
    visited: set[int] = set()
    order = [each for key in by_id for each in _postorder(key, targets, visited)]
    visited.clear()
    for key in reversed(order):
        members = list(_postorder(key, sources, visited))
        if len(members) > 1 or (members and key in targets[key]):
            yield [by_id[each] for each in members]


def _postorder(start: int, edges: dict[int, list[int]], visited: set[int]) -> Iterator[int]:
    if start in visited:
        return
    visited.add(start)
    stack = [(start, iter(edges[start]))]
    while stack:
        key, others = stack[-1]
        other = next((each for each in others if each not in visited), None)
        if other is None:
            stack.pop()
            yield key
        else:
            visited.add(other)
            stack.append((other, iter(edges[other])))


def _describe(members: list[Any]) -> str:
    return ", ".join(sorted({_name(each) for each in members})[:_NAMES_MAX])


def _name(member: Any) -> str:
    if isinstance(member, FrameType):
        return f"{member.f_code.co_qualname} (frame)"
    if isinstance(member, FunctionType | MethodType | GeneratorType):
        return f"{getattr(member, '__qualname__', 'method')}()"
    return type(member).__qualname__
