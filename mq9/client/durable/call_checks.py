"""Decorators for two mistakes that a method cannot see, because its body never runs.

They are arguments that do not fit its signature, and a missing `await`.
"""

import inspect
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, cast

from mq9.client.runs.task_link import TaskLink, running_task
from mq9.client.runtime.background import running_loop


def checked[Method: Callable[..., Any]](method: Method) -> Method:
    """Let the TypeError for wrong arguments fail the task at once, unless it is caught."""

    @wraps(method)
    def call(owner: object, /, *args: Any, **keywords: Any) -> Any:
        try:
            return method(owner, *args, **keywords)
        except TypeError as failure:
            _note_wrong_arguments(owner, failure)
            raise

    return cast("Method", call)


def awaited[AsyncMethod: Callable[..., Coroutine[Any, Any, Any]]](
    method: AsyncMethod,
) -> AsyncMethod:
    """Like `checked`, and let the run notice if the program drops the coroutine.

    The program gets the method's own coroutine, because asyncio and the replay look into it.
    """

    @wraps(method)
    def call(owner: object, /, *args: Any, **keywords: Any) -> Any:
        try:
            coroutine = method(owner, *args, **keywords)
        except TypeError as failure:
            _note_wrong_arguments(owner, failure)
            raise
        link = _link_of(owner)
        if link is not None and running_loop() is link.loop and not link.has_ended:
            link.unawaited.add(method.__name__, coroutine)
        return coroutine

    if inspect.iscoroutinefunction(method):
        inspect.markcoroutinefunction(call)  # for `unittest.mock` and agent frameworks
    return cast("AsyncMethod", call)


def _note_wrong_arguments(owner: object, failure: TypeError) -> None:
    traceback = failure.__traceback__
    is_from_body = traceback is not None and traceback.tb_next is not None
    if not is_from_body and (link := _link_of(owner)) is not None:
        link.final_errors += (failure,)


def _link_of(owner: object) -> TaskLink | None:
    """Return the link of a running task, or else that of the function that uses this object."""
    own: TaskLink | None = getattr(owner, "link", None) or getattr(owner, "_link", None)
    return own or getattr(running_task.get(None), "link", None)
