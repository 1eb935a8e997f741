"""Runs middleware and checkpointers without `async` in threads.

LangGraph supports them only under `invoke`.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from typing import Any, Final

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.config import get_config
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from mq9.errors import error

_SAVER_METHODS: Final = (
    "get_tuple",
    "put",
    "put_writes",
    "get_delta_channel_history",
    "get_transcript",
)
_threaded_node: Final[ContextVar[str]] = ContextVar("threaded_node", default="")


def running_node() -> str:
    """The name of this run of the node, with those of the enclosing nodes."""
    return str(get_config()["metadata"]["langgraph_checkpoint_ns"])


def is_threaded_node() -> bool:
    """Whether this module has moved the running node into a thread."""
    return bool(_threaded_node.get()) and _threaded_node.get() == running_node()


def move_into_threads(graph: Pregel[Any, Any, Any, Any]) -> None:
    """Make the nodes whose middleware has no async variant run in threads.

    Raises INVALID_REQUEST if a node combines sync-only and async-only middleware.
    """
    for node in graph.nodes.values():
        fields = vars(node.bound)
        wrapper, async_wrapper = _tool_wrappers_of(node.bound)
        wrappers = [fields.get("func"), fields.get("afunc"), wrapper, async_wrapper]
        missing = {
            each.__name__[0] == "a": each.__self__.name
            for each in functions_in(wrappers)
            if _is_unimplemented(each)
        }
        lacks_async, lacks_sync = missing.get(True), missing.get(False)
        if lacks_async and lacks_sync:
            reason = f"the middleware {lacks_sync} has `async`, and {lacks_async} does not: LangChain cannot combine them"
            raise error("INVALID_REQUEST", reason=reason)
        if lacks_async or (wrapper and not async_wrapper):
            fields["afunc"] = partial(_in_own_thread, fields["func"])


def _tool_wrappers_of(node: Any) -> tuple[Any, Any]:
    """Return the `wrap_tool_call` and `awrap_tool_call` that a `ToolNode` has got."""
    if not isinstance(node, ToolNode):
        return None, None
    return node._wrap_tool_call, node._awrap_tool_call  # noqa: SLF001  # it does not show them


def _is_unimplemented(method: Any) -> bool:
    return inspect.ismethod(method) and method.__qualname__.startswith(
        ("AgentMiddleware.wrap_", "AgentMiddleware.awrap_")
    )


def functions_in(values: list[Any]) -> list[Any]:
    """These functions and methods, and those in their closures.

    A compiled agent has its middleware nowhere else.
    """
    found: dict[int, Any] = {}
    unvisited = list(values)
    while unvisited:
        value = unvisited.pop()
        if id(value) in found or not (inspect.ismethod(value) or inspect.isfunction(value)):
            continue
        found[id(value)] = value
        for cell in value.__closure__ or () if inspect.isfunction(value) else ():
            with suppress(ValueError):  # the variable has no value
                unvisited.append(cell.cell_contents)
    return list(found.values())


async def _in_own_thread(function: Callable[..., Any], /, *args: Any, **keywords: Any) -> Any:
    """Run a node in a thread of its own.

    The node waits for its tools, which need the threads of the default pool.
    """
    context, pool = copy_context(), ThreadPoolExecutor(1)
    context.run(_threaded_node.set, running_node())
    try:
        return await asyncio.wrap_future(pool.submit(context.run, function, *args, **keywords))
    finally:
        pool.shutdown(wait=False)


async def asynchronous(
    saver: BaseCheckpointSaver[Any], config: RunnableConfig
) -> BaseCheckpointSaver[Any]:
    """The same checkpointer, with the methods that `SqliteSaver` and `PostgresSaver` lack."""
    with suppress(NotImplementedError):
        await saver.aget_tuple(config)
        return saver

    def in_thread(name: str) -> Any:
        @wraps(getattr(type(saver), name))  # LangGraph reads the signature
        async def method(_: Any, *args: Any, **keywords: Any) -> Any:
            return await asyncio.to_thread(getattr(saver, name), *args, **keywords)

        return method

    async def alist(_: Any, *args: Any, **keywords: Any) -> AsyncIterator[Any]:
        for each in await asyncio.to_thread(lambda: list(saver.list(*args, **keywords))):
            yield each

    return view_of(
        saver,
        alist=alist,
        **{f"a{name}": in_thread(name) for name in _SAVER_METHODS if hasattr(saver, name)},
    )


def view_of(saver: BaseCheckpointSaver[Any], **methods: Any) -> BaseCheckpointSaver[Any]:
    """Return a checkpointer that shares the state of `saver`, and overrides these methods."""
    view: BaseCheckpointSaver[Any] = object.__new__(
        type(type(saver).__name__, (type(saver),), methods)
    )
    # a copy would have its own state, such as a connection that it opens later
    view.__dict__ = saver.__dict__
    return view
