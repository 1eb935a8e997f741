"""Stores the result of a step under its own class, instead of a declared one.

The annotations of a framework's tool describe it to a model, and are often loose. A wrong one must
not pause the task, and a missing one must not turn an object into a dict.
"""

from contextlib import suppress
from typing import Any, Final

from mq9.client.data.values import is_plain
from mq9.client.durable.step_types import UNDECLARED, ResultType, StoredResult, result_converter
from mq9.client.replay.classes import class_name, loaded_class
from mq9.errors import Mq9Error

# Fields in the value of the row: the class of the result, or of each item in a list.
_CLASS: Final = "class"
_ITEM_CLASS: Final = "item_class"


class _OwnClass(ResultType):
    def stored(self, result: Any) -> StoredResult:
        is_list = type(result) is list and bool(result)
        kind = type(result[0] if is_list else result)
        is_uniform = not is_list or all(type(each) is kind for each in result)
        with suppress(Mq9Error, LookupError, ValueError, RecursionError):
            if is_uniform and kind not in (dict, list) and not is_plain(result):
                name = {_ITEM_CLASS if is_list else _CLASS: class_name(kind)}
                value, lost = _type_in(name).stored(result)
                _type_in(name).read(value, lost)  # Otherwise each replay would pause.
                return StoredResult(value | name, lost)
        return UNDECLARED.stored(result)

    def read(self, value: dict[str, Any], lost: dict[str, Any]) -> Any:
        try:
            result_type = _type_in(value)
        except LookupError as failure:
            raise ValueError(str(failure)) from None
        return result_type.read(value, lost)


def _type_in(value: dict[str, Any]) -> ResultType:
    """Raises LookupError if the class is gone, and INVALID_REQUEST if no step can store it."""
    if _ITEM_CLASS in value:
        return result_converter(list.__class_getitem__(loaded_class(value[_ITEM_CLASS])))
    return result_converter(loaded_class(value[_CLASS])) if _CLASS in value else UNDECLARED


OWN_CLASS: Final = _OwnClass(Any)
