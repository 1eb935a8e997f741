"""Decides whether middleware of a graph can refuse or replace the text of a model.

No IO, except reading source code.
"""

import ast
import inspect
import textwrap
from annotationlib import Format
from collections.abc import Callable
from typing import Any, Final

from langgraph.pregel import Pregel

from mq9.integrations.langgraph.synchronous import functions_in
from mq9.integrations.langgraph.tools import with_subgraphs

_KEEPING_TEXT: Final = (
    "HumanInTheLoopMiddleware",
    "TodoListMiddleware",
    "ModelCallLimitMiddleware",
    "ToolCallLimitMiddleware",
    "_ParentNotifierMiddleware",  # of deepagents
)
# their wrappers pass the text on
_LIBRARIES: Final = ("langchain", "langgraph", "langsmith", "deepagents")
_WRAPPERS: Final = ("wrap_model_call", "awrap_model_call")


def can_refuse_text(graph: Pregel[Any, Any, Any, Any]) -> bool:
    """Whether middleware stands between the text of the model and the output."""
    nodes = [item for each in with_subgraphs(graph) for item in each.nodes.items()]
    if any(
        name.endswith((".after_model", ".after_agent")) and not name.startswith(_KEEPING_TEXT)
        for name, _ in nodes
    ):
        return True
    functions = functions_in(
        [vars(node.bound).get(name) for _, node in nodes for name in ("func", "afunc")]
    )
    return any(_sees_response(each) for function in functions for each in _wrappers_in(function))


def _wrappers_in(method: Any) -> list[Callable[..., Any]]:
    """Return the program's functions that wrap a model call through this method.

    That is the method itself, or the function under its decorator.
    """
    middleware = getattr(method, "__self__", None)
    if not any(
        getattr(type(middleware), name, None) is getattr(method, "__func__", method)
        for name in _WRAPPERS
    ):
        return []
    if not method.__module__.startswith(_LIBRARIES):
        return [method]
    inner = [
        each
        for each in functions_in([method.__func__])
        if not (each.__module__ or "").startswith(_LIBRARIES)
    ]
    # a dynamic prompt gets no handler
    return [each for each in inner if len(_parameters_of(each)) == 2]


def _sees_response(wrapper: Callable[..., Any]) -> bool:
    """Return whether a wrapper may read the model's response, judging by its source.

    It does not if it only returns the result of its handler, as when it just chooses the model.
    """
    handler = _parameters_of(wrapper)[-1]
    try:
        nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(wrapper)))))
    except OSError, SyntaxError:
        return True
    results = [each.value for each in nodes if isinstance(each, ast.Return)]
    results = [each.value if isinstance(each, ast.Await) else each for each in results]
    returned = [each.func for each in results if isinstance(each, ast.Call)]
    return any(
        isinstance(each, ast.Name) and each.id == handler and each not in returned for each in nodes
    )


def _parameters_of(function: Callable[..., Any]) -> list[str]:
    """Return their names. An annotation can need a name that only type checkers import."""
    return list(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters)
