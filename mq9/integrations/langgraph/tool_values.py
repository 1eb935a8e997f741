"""The arguments and the result of a tool that a node calls, as its key and its row have them."""

import hashlib
import io
import json
import pickle
from collections.abc import Callable, Iterator
from typing import Any, Final

from langchain_core.messages import BaseMessage
from langchain_core.tools import BaseTool
from langchain_core.utils.pydantic import get_fields
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.prebuilt import ToolRuntime
from langgraph.runtime import Runtime, get_runtime
from pydantic_core import to_jsonable_python

from mq9.integrations.langgraph.checkpoints import decode, encode

_TUPLE: Final = "$tuple"  # The encoding of LangGraph would make a list of it.
_serde: Final = JsonPlusSerializer()


def arguments_in(tool: BaseTool, given: Any) -> str:
    """Return a text that tells a call from the calls for other items, and is equal in a replay."""
    try:
        if isinstance(given, dict):
            declared = _declared_by(tool)
            plain: Any = {
                str(name): _plain(value, _content_of) if name in declared else _injected(value)
                for name, value in given.items()
            }
        else:
            plain = _plain(given, _content_of)
    except RecursionError:  # An argument contains itself.
        plain = _content_of(given)
    return json.dumps(plain, sort_keys=True)


def _declared_by(tool: BaseTool) -> Any:
    """Return the names that a model can set. `tool.args` fails for a type without a JSON schema."""
    schema: Any = tool.tool_call_schema
    return schema.get("properties", ()) if isinstance(schema, dict) else get_fields(schema)


def _injected(value: Any) -> Any:
    """Return the data in an injected argument, without what can differ in a replay.

    That is the context, which a replay restores first, the ids of calls, and connections.
    """
    if isinstance(value, Runtime | ToolRuntime | BaseMessage) or _is_context(value):
        return _class_name(value)
    if isinstance(value, dict):
        return {str(name): _injected(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_injected(each) for each in value]
    return _plain(value, _class_name)


def _is_context(value: Any) -> bool:
    return value is getattr(get_runtime(), "context", None)


def _plain(value: Any, describe: Callable[[Any], str]) -> Any:
    """Return JSON data, without consuming an iterator. `describe` gets what has no JSON."""
    if isinstance(value, dict):
        return {str(name): _plain(each, describe) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each, describe) for each in value]
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if isinstance(value, Iterator):
        return _class_name(value)
    try:
        return to_jsonable_python(value, fallback=describe, bytes_mode="base64")
    except ValueError:
        return describe(value)


def _class_name(value: Any) -> str:
    return type(value).__name__


def _content_of(value: Any) -> str:
    """Return a digest of an object such as a table, or the class of one such as a connection."""
    for form in (value, getattr(value, "__dict__", value)):  # Pickle refuses a local class.
        pickler = pickle.Pickler(pickled := io.BytesIO(), protocol=5)
        pickler.fast = True  # Otherwise the bytes depend on which equal parts are one object.
        try:
            pickler.dump(form)
        except Exception:  # noqa: BLE001, S112  # The classes of the program can raise anything.
            continue
        return hashlib.sha256(pickled.getvalue()).hexdigest()
    return _class_name(value)


def stored_form(result: Any) -> dict[str, Any] | None:
    """Return a result as its row has it, or None if a replay would get something else."""
    try:
        if type(result) is str:
            result.encode()  # This fails for half of a surrogate pair, as the row would.
            return {"text": result}  # People and the content policy can read it.
        stored = {"encoded": _encoded(result)}
        copy = result_in(stored)
        is_whole = type(copy) is type(result) and (
            copy == result or _encoded(copy) == stored["encoded"]
        )
    except Exception:  # noqa: BLE001  # The classes of the program can raise anything.
        return None
    return stored if is_whole else None


def result_in(stored: dict[str, Any]) -> Any:
    """Return a new copy of the result in a stored form."""
    return stored["text"] if "text" in stored else _with_tuples(decode(_serde, stored["encoded"]))


def _encoded(result: Any) -> Any:
    return encode(_serde, _without_tuples(result), as_text=True)


def _without_tuples(value: Any) -> Any:
    if type(value) is dict:
        return {name: _without_tuples(each) for name, each in value.items()}
    if type(value) is tuple:
        return {_TUPLE: _without_tuples(list(value))}
    return [_without_tuples(each) for each in value] if type(value) is list else value


def _with_tuples(value: Any) -> Any:
    if type(value) is not dict:
        return [_with_tuples(each) for each in value] if type(value) is list else value
    if value.keys() == {_TUPLE}:
        return tuple(_with_tuples(value[_TUPLE]))
    return {name: _with_tuples(each) for name, each in value.items()}
