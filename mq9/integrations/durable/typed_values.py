"""The class of a value that a step stores as JSON.

With it, the program gets the same object as without mq9. No IO.
"""

import json
from functools import lru_cache
from typing import Any, Final

from pydantic import TypeAdapter

from mq9.adapters import class_name, loaded_class

_LIST: Final = "list of "
_JSON_TYPES: Final = (str, int, float, bool, dict, list, type(None))
_CLASSES_MAX: Final = 256


def class_in(value: Any, stored: Any, *, ignored_package: str = "") -> str:
    """Return the class name with which `restored` rebuilds the value from `stored`.

    The name is empty if the value is plain JSON, or if it cannot be rebuilt exactly.
    """
    is_list = type(value) is list and bool(value)
    kind = type(value[0] if is_list else value)
    if kind in _JSON_TYPES or kind.__module__.partition(".")[0] == ignored_package:
        return ""
    name = _LIST * is_list + class_name(kind)
    copy = restored(stored, name)
    is_same = copy is not stored and (repr(copy), str(copy)) == (repr(value), str(value))
    return name if is_same else ""


def restored(stored: Any, name: str) -> Any:
    """Convert stored JSON back to the class `name`.

    Returns the JSON unchanged if `name` is empty, or if the class is gone or rejects the value.
    """
    if not name:
        return stored
    try:
        adapter = _adapter_for(
            loaded_class(name.removeprefix(_LIST)), is_list=name.startswith(_LIST)
        )
        return adapter.validate_json(json.dumps(stored), by_alias=True, by_name=True)
    except Exception:  # noqa: BLE001  # a validator of the program can raise anything
        return stored


@lru_cache(maxsize=_CLASSES_MAX)
def _adapter_for(kind: Any, *, is_list: bool) -> TypeAdapter[Any]:
    return TypeAdapter(list[kind] if is_list else kind)
