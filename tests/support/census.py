"""Counts what a process remembers: its objects, and the entries of their containers.

    counts = []
    for _ in range(3):
        ... create 1,000 things, and let them expire ...
        counts.append(census())
    print(leaks(counts, 1000))        # {"Mailboxes._by_name": [1000, 2000, 3000]}

A leak is a container that keeps an entry for something that does not exist any more. Counts show it exactly; megabytes do not.
"""

import gc
import types
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

# packages whose objects are examined
OWN: Final = ("mq9", "broker_node", "meta_service", "pysyncobj")
# They have a limit, which a small number of things does not reach.
CACHES: Final = {
    "FullBroker.routes",
    "Route",
    "broker_node.registry.analysis:compound_words",
    "AgentTable._by_slot",
    "TaskStore._recent",
    "ShardLog._sizes",
    "StorageBackend.recent_id_rows",
    "MemoryStore._nobody",
    "_Charge",
    "Collector.pauses",
    "Latency._collections",
    "Period",
}
HIDDEN: Final = "cycle:"
_CODE: Final = (
    type,
    types.FunctionType,
    types.ModuleType,
    types.MethodType,
    types.BuiltinFunctionType,
)


def census() -> Counter[str]:
    """The number of objects of each class of ours, and the entries in the containers that they refer to: `Class.attribute`."""
    # those of the servers hide old objects from the garbage collector
    callbacks, gc.callbacks[:] = gc.callbacks[:], []
    gc.collect()
    counts = _hidden_cycles()
    objects = gc.get_objects()
    gc.callbacks[:] = callbacks
    for each in objects:
        kind = type(each)
        if isinstance(each, _CODE) or not _is_own(kind.__module__):
            continue
        counts[kind.__name__] += 1
        for name, value in _attributes(each):
            counts[f"{kind.__name__}.{name}"] += _entries(value)
    for name, module in list(_modules()):
        for variable, value in list(vars(module).items()):
            if not variable.startswith("__"):
                counts[f"{name}:{variable}"] += _entries(value)
    return counts


def _hidden_cycles() -> Counter[str]:
    """Free the unreachable objects that the garbage collector does not examine, and count them: `cycle:Class`."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.unfreeze()
    gc.collect()
    gc.set_debug(0)
    counts = Counter(f"{HIDDEN}{type(each).__name__}" for each in gc.garbage)
    gc.garbage.clear()
    gc.collect()
    return counts


def leaks(counts: Sequence[Mapping[str, int]], things: int) -> dict[str, list[int]]:
    """What has grown after each round. `things`: how many of each kind were created in a round.

    Smaller growth than a tenth of them is chance, such as the messages that a process has not sent yet.
    """
    names = set().union(*counts) - CACHES
    series = {name: [count.get(name, 0) for count in counts] for name in sorted(names)}
    return {
        name: each
        for name, each in series.items()
        if all(10 * (b - a) >= things for a, b in pairwise(each))
    }


def _is_own(module: object) -> bool:
    return isinstance(module, str) and module.partition(".")[0] in OWN


def _modules() -> Iterator[tuple[str, types.ModuleType]]:
    import sys  # noqa: PLC0415

    return ((name, module) for name, module in sys.modules.items() if _is_own(name))


def _attributes(each: Any) -> Iterator[tuple[str, Any]]:
    yield from list(getattr(each, "__dict__", {}).items())
    for kind in type(each).__mro__:
        slots = kind.__dict__.get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            attribute = name if not name.startswith("__") else f"_{kind.__name__.lstrip('_')}{name}"
            if name not in {"__dict__", "__weakref__"} and hasattr(each, attribute):
                yield name, getattr(each, attribute)


def _entries(value: Any) -> int:
    """The length of a container, with that of the containers in it. Caches of functions are containers too."""
    if hasattr(value, "cache_info"):
        return int(value.cache_info().currsize)
    if isinstance(value, (str, bytes, type, range)) or not hasattr(value, "__len__"):
        return 0
    try:
        size = len(value)
        if isinstance(value, (dict, list, tuple)):
            inner = value.values() if isinstance(value, dict) else value
            size += sum(
                len(each) for each in inner if isinstance(each, (dict, list, set, bytearray))
            )
    except TypeError, ValueError, RuntimeError:
        return 0
    return size
