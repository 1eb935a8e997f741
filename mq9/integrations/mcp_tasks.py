"""The MCP extension for tasks: for a host that declares it, `ask_agent` returns the task of mq9 as a task of MCP.

The server keeps no state, because the id of the MCP task is that of mq9.

    mq9                                        MCP
    submitted, working                         working
    the task or one of its subtasks asks       input_required, with one elicitation for each question
    completed                                  completed, with the result of `ask_agent`
    failed, rejected                           the same, with `isError`. `failed` is only for errors of the protocol
    canceled                                   cancelled
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

from mcp import MCPError, types
from mcp.server.lowlevel import Server
from mcp.server.mcpserver import require_client_extension
from mcp.shared.inbound import MCP_NAME_HEADER, decode_header_value

from mq9.client.tasks.task import Task, TaskStatus
from mq9.client.tasks.task_records import Question
from mq9.errors import NotFound, RequestError, TaskEnded
from mq9.integrations.answers import answer_in
from mq9.integrations.tools import SUMMARY_CHARS_MAX, AgentTools, ToolFailed, shown

EXTENSION: Final = "io.modelcontextprotocol/tasks"
POLL_MS: Final = 1000
_FIELD: Final = "answer"  # of the form
_FORM_TYPES: Final = ("boolean", "integer", "number", "string")  # a form has no objects and no lists of any values


class _TaskParams(types.RequestParams):
    task_id: str


class _UpdateParams(_TaskParams):
    input_responses: dict[str, Any] = {}  # noqa: RUF012  # pydantic copies it


class McpTasks:
    """The tasks of one server."""

    def __init__(self, tools: AgentTools) -> None:
        self._tools = tools

    def attach(self, server: Server[Any]) -> None:
        server.extensions[EXTENSION] = {}
        server.add_request_handler("tasks/get", _TaskParams, self._get)
        server.add_request_handler("tasks/update", _UpdateParams, self._update)
        server.add_request_handler("tasks/cancel", _TaskParams, self._cancel)

    async def create(self, context: Any, call: types.CallToolRequestParams) -> dict[str, Any] | None:
        """The result of a call that opens a task; None for each other call. Raises ToolFailed."""
        capabilities = context.session.client_capabilities
        is_declared = capabilities is not None and EXTENSION in (capabilities.extensions or ())
        if call.name != "ask_agent" or not is_declared or context.protocol_version < "2026":
            return None
        task = await self._tools.submit(call.arguments or {})
        if task is None:
            return None
        async with self._tools.connected():
            status = await task.status()
        # With `content`, the result is also valid for programs that know only the schema without extensions.
        return {"resultType": "task", "content": [], **_fields_of(status), "status": "working"}

    async def _get(self, context: Any, params: _TaskParams) -> dict[str, Any]:
        async with self._task(context, params) as task:
            status = await task.status()
            fields = {"resultType": "complete", **_fields_of(status)}
            if status.state == "canceled":
                return fields | {"status": "cancelled"}
            questions = [] if status.has_ended else await _questions_of(task)
            if not status.has_ended and not questions:
                return fields | {"status": "working"}
            if questions and context.session.client_capabilities.elicitation is not None:
                return fields | {"status": "input_required", "inputRequests": {each.id: _elicitation(each) for each in questions}}
            # A host without forms gets the question as the result, and its model answers with `ask_agent`.
            content = [{"type": "text", "text": await self._tools.call("check_task", {"task": task.id})}]
            is_error = status.has_ended and status.state != "completed"
            return fields | {"status": "completed", "result": {"resultType": "complete", "content": content, "isError": is_error}}

    async def _update(self, context: Any, params: _UpdateParams) -> dict[str, Any]:
        async with self._task(context, params) as task:
            for question in await _questions_of(task):
                if question.id in params.input_responses:
                    await _answer(task, question, params.input_responses[question.id])
        return {"resultType": "complete"}

    async def _cancel(self, context: Any, params: _TaskParams) -> dict[str, Any]:
        async with self._task(context, params) as task:
            with suppress(TaskEnded):
                await task.cancel("the MCP host has canceled the task")
        return {"resultType": "complete"}

    @asynccontextmanager
    async def _task(self, context: Any, params: _TaskParams) -> AsyncIterator[Task]:
        """The task of a request. Errors in the block become errors of the protocol."""
        require_client_extension(context, EXTENSION)
        is_http = context.request is not None
        if is_http and decode_header_value(context.request.headers.get(MCP_NAME_HEADER)) != params.task_id:
            raise MCPError(types.HEADER_MISMATCH, "the header Mcp-Name must be the id of the task")
        try:
            async with self._tools.connected() as client:
                yield client.task(params.task_id)
        except ToolFailed as failure:
            is_wrong_request = isinstance(failure.__cause__, NotFound | RequestError)
            raise MCPError(types.INVALID_PARAMS if is_wrong_request else types.INTERNAL_ERROR, str(failure)) from None


def _fields_of(status: TaskStatus) -> dict[str, Any]:
    """A task expires only after its end, and the mailbox of its agent says when. So it has no lifetime from its creation."""
    times = {"createdAt": _iso_time(status.created_ms), "lastUpdatedAt": _iso_time(status.updated_ms)}
    text = status.waiting or status.reason
    message = {"statusMessage": shown(text, SUMMARY_CHARS_MAX)} if text else {}
    return {"taskId": status.id, **times, "ttlMs": None, "pollIntervalMs": POLL_MS, **message}


def _iso_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


async def _questions_of(task: Task) -> list[Question]:
    return [node.question for node in await task.tree() if node.question is not None]


def _elicitation(question: Question) -> dict[str, Any]:
    field: dict[str, Any] = {"type": question.type or "string"}
    if question.choices:
        field = {"type": "string", "enum": [shown(each) for each in question.choices]}
    elif field["type"] not in _FORM_TYPES:
        field = {"type": "string", "description": f"JSON of the type {question.type}"}
    message = f"{question.agent or 'The agent'} asks: {shown(question.value)}"
    schema = {"type": "object", "properties": {_FIELD: field}, "required": [_FIELD]}
    return {"method": "elicitation/create", "params": {"mode": "form", "message": message, "requestedSchema": schema}}


async def _answer(task: Task, question: Question, response: Any) -> None:
    """A host shows each question only once, so a form without an answer must not leave the task waiting."""
    try:
        form = types.ElicitResult.model_validate(response)
    except ValueError:
        raise MCPError(types.INVALID_PARAMS, f"the response for {question.id} is not the result of an elicitation") from None
    if form.action == "accept":
        if _FIELD not in (form.content or {}):
            raise MCPError(types.INVALID_PARAMS, f"the response for {question.id} needs the field `{_FIELD}`")
        await task.answer(_value_of((form.content or {})[_FIELD], question), question=question)
    elif question.type == "boolean":
        await task.answer(False, question=question)
    else:
        with suppress(TaskEnded):
            await task.cancel("the user has not answered a question")


def _value_of(value: Any, question: Question) -> Any:
    choices = {shown(each): each for each in question.choices}
    if not isinstance(value, str):
        return value
    return choices[value] if value in choices else answer_in(value, question)
