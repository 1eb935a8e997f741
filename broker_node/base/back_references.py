"""Ends the reference cycles between a closed object and its parts.

Callbacks can still arrive after the close, and go from a part to its owner, and from there to
another part. So neither reference may be removed, and the owner may not be freed before them.
Instead, the owner gets copies of its parts, which share their containers and refer to it weakly.
A pending callback has the original part, which keeps the owner and thus the copies alive.
"""

from __future__ import annotations

import weakref
from copy import copy
from functools import partial
from types import MethodType
from typing import Any


def release_parts(owner: object) -> None:
    """Let reference counting free a closed object. Its parts must begin no further work.

    A part is the value of an attribute that refers to its owner, or to one of the owner's methods.
    """
    _give_copies(owner, {id(owner): weakref.proxy(owner)}, {})


def _give_copies(holder: object, owners: dict[int, Any], copies: dict[int, Any]) -> None:
    """Replace the parts in `holder`. `owners` has weak references, by the id of the original."""
    for name, value in _attributes(holder):
        if id(value) in owners:
            setattr(holder, name, owners[id(value)])
        elif type(value) is MethodType and id(value.__self__) in owners:
            setattr(holder, name, partial(value.__func__, owners[id(value.__self__)]))
        elif id(value) in copies:
            setattr(holder, name, copies[id(value)])
        elif _refers_to(value, owners):
            part = copies[id(value)] = copy(value)
            setattr(holder, name, part)
            inner = [each for _, each in _attributes(value) if id(each) not in owners]
            if any(_refers_to(each, {id(value): None}) for each in inner):
                _give_copies(part, owners | {id(value): weakref.proxy(part)}, copies)
                release_parts(value)  # The original has parts of its own.
            else:
                _give_copies(part, owners, copies)


def _refers_to(value: object, owners: dict[int, Any]) -> bool:
    return any(
        id(each.__self__ if type(each) is MethodType else each) in owners
        for _, each in _attributes(value)
    )


def _attributes(value: object) -> list[tuple[str, Any]]:
    """Return the attributes of an object of the broker. Other objects are never parts."""
    kind = type(value)
    if not kind.__module__.startswith("broker_node."):
        return []
    slots = [name for each in kind.__mro__ for name in vars(each).get("__slots__", ())]
    names = [
        *getattr(value, "__dict__", ()),
        *(each for each in slots if not each.startswith("__")),
    ]
    return [(name, getattr(value, name)) for name in names if hasattr(value, name)]
