"""Checks the arguments of a fan-out, and gives each item its key. No IO."""

import hashlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from mq9.client.data.values import encode_json
from mq9.client.durable.forms.decisions import check_form_name
from mq9.client.inspection.added_fields import earlier_forms
from mq9.client.runs.history import input_json
from mq9.common.config.limits import TASK_STEPS_MAX
from mq9.errors import Mq9Error, error

_KEY_DIGITS: Final = 12


@dataclass(frozen=True, slots=True)
class FanOutPlan[Item]:
    """A fan-out as the program has written it. `keys` has a digest for each item."""

    name: str
    items: list[Item]
    keys: list[str]
    limit: int

    def indexes_for(self, recorded_keys: list[str]) -> list[int] | None:
        """Return the index of the item for each recorded key, or None if the items differ."""
        keys, known = self.keys, set(recorded_keys)
        if known != set(keys):
            keys = [_earlier_key(item, known) for item in self.items]
        if sorted(recorded_keys) != sorted(keys):
            return None
        indexes: defaultdict[str, deque[int]] = defaultdict(deque)
        for index, key in enumerate(keys):
            indexes[key].append(index)
        return [indexes[key].popleft() for key in recorded_keys]


def plan_fan_out[Item](
    call: str,
    name: str,
    function: object,
    items: Iterable[Item],
    limit: int | None,
    key: Callable[[Item], object] | None,
) -> FanOutPlan[Item]:
    """`call` is `map` or `as_completed`. Raises INVALID_REQUEST before any item has started."""
    check_form_name(name, call)
    if not callable(function):
        raise _invalid(f"`{call}` needs a name, then a function, and then the items")
    if limit is not None and (type(limit) is not int or limit < 1):
        raise _invalid(f"`limit` must be a whole number from 1; it is {limit!r:.60}")
    if key is not None and not callable(key):
        raise _invalid("`key` must be a function, such as `lambda order: order.id`")
    if call == "map" and isinstance(items, set | frozenset):
        raise _invalid(
            "`map` returns results in the order of the items, and a set has another one in each "
            "run: pass sorted(items), or use `as_completed`"
        )
    listed = _as_list(call, items)
    keys = [_digest_of(item if key is None else key(item)) for item in listed]
    if key is not None:
        _check_unique(name, keys)
    return FanOutPlan(name, listed, keys, limit or len(listed))


def _as_list[Item](call: str, items: Iterable[Item]) -> list[Item]:
    if isinstance(items, str | bytes) or not hasattr(items, "__iter__"):
        raise _invalid(f"`{call}` needs a list or another iterable, and not {type(items).__name__}")
    listed = list(islice(items, TASK_STEPS_MAX + 1))  # a generator can be endless
    if len(listed) > TASK_STEPS_MAX:
        raise _invalid(f"`{call}` takes up to {TASK_STEPS_MAX} items: split them among subtasks")
    return listed


def _digest_of(key: object) -> str:
    try:
        encode_json(key, "the key")  # `input_json` would give all objects of a class one key
    except Mq9Error:
        raise _invalid(
            f"a {type(key).__name__} cannot identify an item, because JSON cannot represent it: "
            "pass a `key` such as `lambda order: order.id`"
        ) from None
    return _digest_of_json(input_json([_without_arrays(key)]))


def _digest_of_json(json: bytes) -> str:
    return hashlib.sha256(json).hexdigest()[:_KEY_DIGITS]


def _earlier_key(item: object, recorded_keys: set[str]) -> str:
    """Return the recorded key that an earlier release has given to this item, or "" if none has.

    That release passed no `key`, so it recorded the item's JSON, perhaps without a field that the
    item's class has gained since.
    """
    try:
        key = _digest_of(item)
    except Mq9Error:  # An item without JSON has always had a `key`.
        return ""
    if key in recorded_keys:
        return key
    forms = earlier_forms(item, input_json([_without_arrays(item)]))
    return next((each for each in map(_digest_of_json, forms) if each in recorded_keys), "")


def _without_arrays(key: Any) -> Any:
    """Replace the numbers and arrays of numpy, of which `input_json` keeps only the class.

    `input_json` itself cannot do this: the idempotency keys of open tasks contain its result.
    """
    if isinstance(key, list | tuple):
        return [_without_arrays(each) for each in key]
    if isinstance(key, dict):
        return {name: _without_arrays(each) for name, each in key.items()}
    return key.tolist() if hasattr(key, "__array__") and hasattr(key, "tolist") else key


def _check_unique(name: str, keys: list[str]) -> None:
    first_index: dict[str, int] = {}
    for index, key in enumerate(keys):
        if (first := first_index.setdefault(key, index)) != index:
            raise _invalid(f"the items {first} and {index} of {name!r} have the same key")


def _invalid(reason: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=reason)
