"""What steps write into an agent's context object, as JSON, so that a replay can write it again.

No IO.

It follows containers, and the public attributes of the context, of records and of objects without
private attributes. Others, such as clients, are opaque. A part that another run in this process has
changed outlives the run, so it is left alone.

A step stores its changes as the difference of two snapshots. A proxy would break `isinstance`, and
a full copy would fail for any context that holds a client.
"""

import copy
import dataclasses
import inspect
import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from mq9 import TaskFailed
from mq9.adapters import class_name, is_of_program, loaded_class

log = logging.getLogger("mq9.client")

_VALUES: Final = (
    str,
    int,
    float,
    bytes,
    date,
    time,
    timedelta,
    Decimal,
    UUID,
    Enum,
    PurePath,
    type(None),
)
_SEQUENCES: Final = (list, deque, tuple, set, frozenset)
_WRITERS_MAX: Final = 1000
_PRIVATE: Final = "a tool has changed %s, which this replay lacks: keep the state of a task in attributes without `_`"

Change = list[Any]  # the path of a container, a verb, and its arguments
# by id: a changed container, and the first run to do so
_writers: Final[OrderedDict[int, tuple[Any, object]]] = OrderedDict()
_lock: Final = threading.RLock()


class _Node(NamedTuple):
    """A snapshot.

    `members` is None for a value and for an opaque object. `private` only reveals changes.
    """

    value: Any
    members: dict[Any, _Node] | None
    private: dict[str, Any] | None = None


class ContextLog:
    """Records and replays the changes that steps make to an agent's context.

    `run` is the same object for all agents in one run of a task. Any thread can use it.
    """

    def __init__(self, context: Any, run: object) -> None:
        self._context, self._run = context, run
        self._known = _Node(None, None)
        self._recording = 0

    @contextmanager
    def recording(self) -> Iterator[Callable[[], list[Change]]]:
        """Enclose the function of a step.

        Yields a function to call at the end of the step, which returns the changes that no other
        step has recorded.
        """
        with _lock:
            if not self._recording:
                self._known = _snapshot(self._context)
            self._recording += 1
        try:
            yield self._take
        finally:
            with _lock:
                self._recording -= 1

    def _take(self) -> list[Change]:
        with _lock:
            old, self._known = self._known, _snapshot(self._context)
            return self._between(old, self._known)

    def _between(self, old: _Node, new: _Node) -> list[Change]:
        changes = list(_changes(old, new, []))
        changes += _links(new, [change for _, change in changes])
        return [change for container, change in changes if self._is_own(container)]

    def apply(self, changes: list[Change]) -> None:
        """Apply recorded changes to the context. Raises TaskFailed if one cannot be restored."""
        for path, verb, *arguments in changes:
            try:
                container = self._at(path)
                if not self._is_own(container):
                    continue
                if verb == "link":
                    _set(container, _decode(arguments[0]), self._at(arguments[1]))
                elif verb == "private":
                    log.warning(_PRIVATE, ".".join(map(str, ["context", *path, arguments[0]])))
                else:
                    _apply(container, verb, arguments)
            except (LookupError, AttributeError, TypeError, ValueError) as failure:
                if verb == "private":
                    continue
                place = ".".join(map(str, ["context", *path, arguments[0]]))
                raise TaskFailed(
                    f"a replay cannot restore {place}, which a tool has written: {failure}"
                ) from None

    def _at(self, path: list[Any]) -> Any:
        value = self._context
        for key in map(_decode, path):
            value = (
                value[key]
                if isinstance(value, dict | list | deque | tuple)
                else getattr(value, key)
            )
        return value

    def _is_own(self, container: Any) -> bool:
        with _lock:
            _, writer = _writers.setdefault(id(container), (container, self._run))
            _writers.move_to_end(id(container))
            if len(_writers) > _WRITERS_MAX:
                _writers.popitem(last=False)
        return writer is self._run


class KeptContext(ContextLog):
    """The context of a conversation: what its turns have changed in the one that the program gives.

    So clients and the values that no tool writes still come from the program.
    """

    def __init__(self, context: Any, run: object, earlier: list[Change]) -> None:
        super().__init__(context, run)
        self._given = _snapshot(context)
        for change in earlier:
            try:
                self.apply([change])
            except TaskFailed as failure:  # Otherwise each later turn would fail.
                log.warning("the conversation continues without a part of its context: %s", failure)

    def changes(self) -> list[Change]:
        """Return the changes of all turns so far."""
        with _lock:
            return self._between(self._given, _snapshot(self._context))


class WorkerContext:
    """What a program has given to its worker in this `option`.

    It may expect to find there what its tools write, unless it has chosen `keep_context`.
    """

    def __init__(self, context: Any, option: str, *, is_kept: bool = False) -> None:
        self._context, self._option = context, option
        self._has_warned = is_kept

    @contextmanager
    def copied(self) -> Iterator[Any]:
        """A copy of the data for one run; objects with methods, such as a database, stay shared.

        Warns of the first change.
        """
        copies: dict[int, Any] = {}
        own = _copied(_snapshot(self._context), copies, is_root=True)
        before = _snapshot(own) if copies and not self._has_warned else None
        try:
            yield own
        finally:
            if before is not None:
                self._warn_of_changes(before, {id(each) for each in copies.values()})

    def _warn_of_changes(self, before: _Node, copied_ids: set[int]) -> None:
        for container, (path, *_) in _changes(before, _snapshot(before.value), []):
            if id(container) in copied_ids and not self._has_warned:
                self._has_warned = True
                log.warning(
                    "a task has changed its own copy of `%s`, which the program and other tasks do not see. "
                    "To keep it for the next turn of a conversation, pass keep_context=True. "
                    "To share data, put it into an instance of a plain class with methods",
                    ".".join(map(str, [self._option, *path])),
                )


def _copied(node: _Node, copies: dict[int, Any], *, is_root: bool = False) -> Any:
    value, members, _ = node
    is_data = isinstance(value, dict | list | deque | set) or (is_root and _is_record(value))
    if (
        id(value) in copies
        or members is None
        or isinstance(value, tuple | frozenset)
        or not (is_data or _lacks_methods(value))
    ):
        return copies.get(id(value), value)
    own = copies[id(value)] = copy.copy(value)
    for key, member in () if isinstance(value, set) else members.items():
        _set(own, key, _copied(member, copies))
    return own


def _lacks_methods(value: Any) -> bool:
    classes = [each for each in type(value).__mro__ if each.__module__ != "pydantic.main"]
    return not any(
        inspect.isroutine(each) and name[0] != "_"
        for kind in classes
        for name, each in vars(kind).items()
    )


# --- Snapshots and their differences --------------------------------------------------------------


def _is_record(value: Any) -> bool:
    return (
        dataclasses.is_dataclass(value)
        or isinstance(value, msgspec.Struct)
        or hasattr(type(value), "__pydantic_fields__")
    )


def _snapshot(value: Any, outer: tuple[int, ...] = ()) -> _Node:
    if isinstance(value, _VALUES) or id(value) in outer:
        return _Node(value, None)
    members, private = _members_of(value, is_root=not outer), _private_of(value)
    if members is None:
        return _Node(value, None, private)
    outer = (*outer, id(value))
    return _Node(value, {key: _snapshot(each, outer) for key, each in members.items()}, private)


def _private_of(value: Any) -> dict[str, Any] | None:
    """The private values and the sizes of private containers, in an object of the program."""
    if not is_of_program(type(value)):
        return None
    attributes = getattr(value, "__dict__", {}) | (
        getattr(value, "__pydantic_private__", None) or {}
    )
    data = {
        name: each
        for name, each in attributes.items()
        if name[0] == "_" and isinstance(each, (dict, *_SEQUENCES, *_VALUES))
    }
    return {name: each if isinstance(each, _VALUES) else len(each) for name, each in data.items()}


def _members_of(value: Any, *, is_root: bool) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, _SEQUENCES):
        return dict(enumerate(value))
    if callable(value):
        return None
    slots = [
        name
        for kind in type(value).__mro__
        for name in vars(kind).get("__slots__", ())
        if not name.startswith("__")
    ]
    attributes = {name: getattr(value, name) for name in slots if hasattr(value, name)} | getattr(
        value, "__dict__", {}
    )
    public = {name: each for name, each in attributes.items() if not name.startswith("_")}
    is_plain = len(public) == len(attributes) and bool(slots or hasattr(value, "__dict__"))
    return public if is_root or is_plain or _is_record(value) else None


def _is_same(old: _Node, new: _Node) -> bool:
    """Whether a container still has this member, which may have changed inside."""
    is_value = isinstance(new.value, _VALUES) and type(old.value) is type(new.value)
    return old.value is new.value or (is_value and old.value == new.value)


def _changes(old: _Node, new: _Node, path: list[Any]) -> Iterator[tuple[Any, Change]]:
    """Yield (container, change) for each change between two snapshots of one object."""
    for name, private in (new.private or {}).items():
        if private != (old.private or {}).get(name):
            yield new.value, [path, "private", name]
    yield from _member_changes(old, new, path)


def _member_changes(old: _Node, new: _Node, path: list[Any]) -> Iterator[tuple[Any, Change]]:
    if old.members is None or new.members is None:
        return
    kept = [
        key
        for key, member in new.members.items()
        if key in old.members and _is_same(old.members[key], member)
    ]
    is_changed = not len(kept) == len(old.members) == len(new.members)
    if is_changed and isinstance(new.value, _SEQUENCES):
        kept = (
            []
            if isinstance(new.value, set)
            else [key for position, key in enumerate(kept) if key == position]
        )
        yield (
            new.value,
            [
                path,
                "tail",
                len(kept),
                [_encode(each) for each in list(new.members.values())[len(kept) :]],
            ],
        )
    elif is_changed:
        yield from (
            (new.value, [path, *change])
            for change in _key_changes(old.members, new.members, set(kept))
        )
    for key in kept:
        if new.members[key].members is not None or new.members[key].private:
            yield from _changes(
                old.members[key], new.members[key], [*path, _encode(_snapshot(key))]
            )


def _key_changes(old: dict[Any, _Node], new: dict[Any, _Node], kept: set[Any]) -> Iterator[Change]:
    """Yield the deletions and assignments that turn `old` into `new`, without their path."""
    for key in old.keys() - new.keys():
        yield ["delete", _encode(_snapshot(key))]
    for key in (each for each in new if each not in kept):
        yield ["set", _encode(_snapshot(key)), _encode(new[key])]


def _links(root: _Node, changes: list[Change]) -> Iterator[tuple[Any, Change]]:
    """Yield the changes that restore the identity of objects with several places.

    JSON makes two objects of one that is in two places, such as the selected element of a list.
    These changes join them again.
    """
    written = [
        [*path, key] if verb == "set" else path
        for path, verb, key, *_ in changes
        if verb in ("set", "tail")
    ]

    def is_written(place: tuple[Any, list[Any]]) -> bool:
        return any(place[1][: len(path)] == path for path in written)

    for places in _places_in(root).values() if written else ():
        if len(places) > 1:
            (_, original), *others = sorted(places, key=is_written)
            for container, (*path, key) in filter(is_written, others):
                if not isinstance(container, tuple):
                    yield container, [path, "link", key, original]


def _places_in(root: _Node) -> dict[int, list[tuple[Any, list[Any]]]]:
    """By the id of each object with members: its containers, and its paths."""
    places: dict[int, list[tuple[Any, list[Any]]]] = {}
    unvisited: list[tuple[_Node, list[Any]]] = [(root, [])]
    while unvisited:
        node, path = unvisited.pop()
        for key, member in (
            () if isinstance(node.value, set | frozenset) else (node.members or {}).items()
        ):
            if member.members is not None and member.value.__class__ not in (tuple, frozenset):
                own_path = [*path, _encode(_snapshot(key))]
                places.setdefault(id(member.value), []).append((node.value, own_path))
                unvisited.append((member, own_path))
    return places


def _apply(container: Any, verb: str, arguments: list[Any]) -> None:
    key = _decode(arguments[0])
    if verb == "set":
        _set(container, key, _decode(arguments[1]))
    elif verb == "tail":
        items = [*list(container)[:key], *map(_decode, arguments[1])]
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(items)
    elif isinstance(container, dict):
        container.pop(key, None)
    elif hasattr(container, key):
        delattr(container, key)


def _set(container: Any, key: Any, value: Any) -> None:
    """Set an item or an attribute, even in a frozen record."""
    if isinstance(container, dict | list | deque):
        container[key] = value
    elif isinstance(container, msgspec.Struct):
        msgspec.structs.force_setattr(container, key, value)
    else:
        object.__setattr__(container, key, value)


# --- Values as JSON -------------------------------------------------------------------------------


def _encode(node: _Node) -> Any:
    value, kind = node.value, type(node.value)
    if value is None or kind in (str, bool, int):
        return value
    if kind is list and node.members is not None:
        return [_encode(each) for each in node.members.values()]
    encoded: dict[str, Any] = {"type": class_name(kind)}
    if isinstance(value, Enum):
        encoded["value"] = value.name
    elif isinstance(value, str | int | float | PurePath):
        encoded["value"] = str(value)
    elif isinstance(value, _VALUES) and kind.__module__ in (
        "builtins",
        "datetime",
        "decimal",
        "uuid",
    ):
        encoded["value"] = msgspec.to_builtins(value)
    elif (
        node.members is not None
        and getattr(value, "default_factory", None) is getattr(value, "maxlen", None) is None
    ):
        encoded["members"] = [
            [_encode(_snapshot(key)), _encode(each)] for key, each in node.members.items()
        ]
    return encoded


def _decode(encoded: Any) -> Any:
    if not isinstance(encoded, dict):
        return list(map(_decode, encoded)) if isinstance(encoded, list) else encoded
    if encoded.keys() == {"type"}:
        raise TypeError(
            f"a {encoded['type']} cannot be stored; create it before the run, or keep it in an attribute with `_`"
        )
    kind = loaded_class(encoded["type"])
    if "members" in encoded:
        return _object_of(kind, {_decode(key): _decode(each) for key, each in encoded["members"]})
    if issubclass(kind, Enum):
        return kind[encoded["value"]]
    return (
        kind(encoded["value"])
        if issubclass(kind, str | int | float | PurePath)
        else msgspec.convert(encoded["value"], kind)
    )


def _object_of(kind: Any, members: dict[Any, Any]) -> Any:
    """Build an object of type `kind` from its members, without the program's constructor."""
    if issubclass(kind, tuple):
        return tuple.__new__(kind, members.values())
    if kind in _SEQUENCES:
        return kind(members.values())
    if hasattr(kind, "model_construct"):
        return kind.model_construct(**members)
    value = kind.__new__(kind)
    for key, member in members.items():
        _set(value, key, member)
    return value
