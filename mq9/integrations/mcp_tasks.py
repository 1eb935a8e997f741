"""The MCP extension for tasks.

For a host that declares it, `ask_agent` returns the task of mq9 as a task of MCP.

The id of the MCP task is that of mq9. An MCP task ends only once, but a task of mq9 continues after
a retry, or after a question that a host without forms has got as its result. So the first such
event decides.

    mq9                                        MCP
    submitted, working                         working
    the task or one of its subtasks asks       input_required, with one elicitation per question
    completed                                  completed, with the result of `ask_agent`
    failed, rejected                           the same, with `isError`. `failed` is only for errors
                                               of the protocol
    canceled                                   cancelled
"""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from mcp import MCPError, types
from mcp.server.lowlevel import Server
from mcp.server.mcpserver import require_client_extension
from mcp.shared.inbound import MCP_NAME_HEADER, decode_header_value

from mq9.client.tasks.task import Task, TaskStatus
from mq9.client.tasks.task_records import Question
from mq9.common.config.limits import QUESTION_FORM_BYTES_MAX, TASK_EVENTS_MAX
from mq9.errors import NotFound, RequestError, TaskEnded
from mq9.integrations.answers import answer_in, send_answer
from mq9.integrations.tools import (
    QUESTION_CHARS_MAX,
    SUMMARY_CHARS_MAX,
    AgentTools,
    ToolFailed,
    shown,
)
from mq9.protocol.task_states import ASKING, ENDED

EXTENSION: Final = "io.modelcontextprotocol/tasks"
POLL_MS: Final = 1000
_REMEMBERED_MAX: Final = 1000  # ends that no event records, of up to 128 KiB each
_FIELD: Final = "answer"  # of the form
# a form has no objects and no lists of any values
_FORM_TYPES: Final = ("boolean", "integer", "number", "string")


class _TaskParams(types.RequestParams):
    task_id: str


class _UpdateParams(_TaskParams):
    input_responses: dict[str, Any] = {}  # noqa: RUF012  # pydantic copies it


class McpTasks:
    """The tasks of one server."""

    def __init__(self, tools: AgentTools) -> None:
        self._tools = tools
        # by task: the question of a subtask was its result
        self._ends: dict[str, dict[str, Any]] = {}

    def attach(self, server: Server[Any]) -> None:
        server.extensions[EXTENSION] = {}
        server.add_request_handler("tasks/get", _TaskParams, self._get)
        server.add_request_handler("tasks/update", _UpdateParams, self._update)
        server.add_request_handler("tasks/cancel", _TaskParams, self._cancel)

    async def create(
        self, context: Any, call: types.CallToolRequestParams
    ) -> dict[str, Any] | None:
        """The result of a call that opens a task; None for each other call. Raises ToolFailed."""
        capabilities = context.session.client_capabilities
        is_declared = capabilities is not None and EXTENSION in (capabilities.extensions or ())
        if call.name != "ask_agent" or not is_declared or context.protocol_version < "2026":
            return None
        task = await self._tools.submit(call.arguments or {})
        if task is None:
            return None
        async with self._tools.connected():
            _, fields = await _read(task)
        # With `content`, the result is also valid for programs that know only the schema without
        # extensions.
        return {"resultType": "task", "content": [], **fields, "status": "working"}

    async def _get(self, context: Any, params: _TaskParams) -> dict[str, Any]:
        async with self._task(context, params) as task:
            has_forms = context.session.client_capabilities.elicitation is not None
            status, fields = await _read(task)
            state = self._ends.get(task.id) or await self._state(task, status, has_forms=has_forms)
            return {"resultType": "complete", **fields, **state}

    async def _state(self, task: Task, status: TaskStatus, *, has_forms: bool) -> dict[str, Any]:
        questions = [] if status.has_ended else await _questions_of(task)
        if event := await _first_event(task, {*ENDED} if has_forms else {*ENDED, *ASKING}):
            return await self._end(task, status, event) | _update_of(
                event["time_ms"], event.get("reason", "")
            )
        update = _update_of(status.updated_ms, status.waiting or status.reason)
        if not questions:
            return update | {"status": "working"}
        if has_forms:
            return update | {
                "status": "input_required",
                "inputRequests": {each.id: _elicitation(each) for each in questions},
            }
        if len(self._ends) >= _REMEMBERED_MAX:
            del self._ends[next(iter(self._ends))]
        return self._ends.setdefault(
            task.id, update | _completed(self._tools.asked(task, questions[0], status.state))
        )

    async def _end(self, task: Task, status: TaskStatus, event: dict[str, Any]) -> dict[str, Any]:
        state = event["state"]
        if state == "canceled":
            return {"status": "cancelled"}
        if state == "completed":
            return _completed(await self._tools.check_task(task.id))
        if state in ASKING:  # the model of the host answers with `ask_agent`
            fields = {
                **(event.get("ask") or {}),
                "id": f".{event['generation']}",
                "value": event.get("event"),
            }
            return _completed(self._tools.asked(task, msgspec.convert(fields, Question), state))
        details = {"routing": status.routing, "reason": event.get("reason")}
        texts = {name: shown(str(each)) for name, each in details.items() if each}
        return _completed({"task": task.id, "state": state, **texts}, is_error=True)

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
        if (
            is_http
            and decode_header_value(context.request.headers.get(MCP_NAME_HEADER)) != params.task_id
        ):
            raise MCPError(types.HEADER_MISMATCH, "the header Mcp-Name must be the id of the task")
        try:
            async with self._tools.connected():
                yield self._tools.task(params.task_id)
        except ToolFailed as failure:
            is_wrong_request = isinstance(failure.__cause__, NotFound | RequestError)
            raise MCPError(
                types.INVALID_PARAMS if is_wrong_request else types.INTERNAL_ERROR, str(failure)
            ) from None


async def _read(task: Task) -> tuple[TaskStatus, dict[str, Any]]:
    """Return the status of a task, and the MCP fields that all states have.

    `ttlMs` counts from the creation of the task, so it grows until the task ends.
    """
    reply = await task.reader.get(limit=0, why=True, expiry=True)
    status = task.reader.status(reply)
    expires_ms = reply["expires_ms"]
    times = {
        "createdAt": _iso_time(status.created_ms),
        "lastUpdatedAt": _iso_time(status.updated_ms),
    }
    return status, {
        "taskId": status.id,
        **times,
        "ttlMs": expires_ms - status.created_ms,
        "pollIntervalMs": POLL_MS,
    }


async def _first_event(task: Task, states: set[str]) -> dict[str, Any] | None:
    after = 1  # the first event would bring the whole input
    while True:
        reply = await task.reader.get(after=after, limit=TASK_EVENTS_MAX)
        events = reply["events"] or [reply | {"time_ms": reply["updated_ms"]}]
        if found := next((each for each in events if each["state"] in states), None):
            return dict(found)
        if (after := events[-1]["generation"]) >= reply["generation"]:
            return None


def _update_of(time_ms: int, text: str) -> dict[str, Any]:
    return {"lastUpdatedAt": _iso_time(time_ms)} | (
        {"statusMessage": shown(text, SUMMARY_CHARS_MAX)} if text else {}
    )


def _completed(result: dict[str, Any], *, is_error: bool = False) -> dict[str, Any]:
    content = [{"type": "text", "text": json.dumps(result, ensure_ascii=False)}]
    return {
        "status": "completed",
        "result": {"resultType": "complete", "content": content, "isError": is_error},
    }


def _iso_time(time_ms: int) -> str:
    return (
        datetime.fromtimestamp(time_ms / 1000, UTC)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )


async def _questions_of(task: Task) -> list[Question]:
    return [node.question for node in await task.tree() if node.question is not None]


def _elicitation(question: Question) -> dict[str, Any]:
    field: dict[str, Any] = {"type": question.type or "string"}
    if question.choices:
        field = {"type": "string", "enum": [shown(each) for each in question.choices]}
    elif question.schema:
        described = shown(question.schema, QUESTION_FORM_BYTES_MAX)
        field = {
            "type": question.type if question.type in _FORM_TYPES else "string",
            "description": f"A value with the JSON Schema {described}",
        }
    elif field["type"] not in _FORM_TYPES:
        field = {"type": "string", "description": f"JSON of the type {question.type}"}
    message = f"{question.agent or 'The agent'} asks: {shown(question.value, QUESTION_CHARS_MAX)}"
    if question.refusal:
        message += f"\nThe last answer was refused: {shown(question.refusal)}"
    if question.approvers:
        message += f"\nOnly these may answer: {shown(', '.join(question.approvers))}"
    schema = {"type": "object", "properties": {_FIELD: field}, "required": [_FIELD]}
    return {
        "method": "elicitation/create",
        "params": {"mode": "form", "message": message, "requestedSchema": schema},
    }


async def _answer(task: Task, question: Question, response: Any) -> None:
    """Answer a question with the host's form. A declined form means no, or cancels the task.

    A host shows each question only once, so the task must not keep waiting.
    """
    try:
        form = types.ElicitResult.model_validate(response)
    except ValueError:
        raise MCPError(
            types.INVALID_PARAMS,
            f"the response for {question.id} is not the result of an elicitation",
        ) from None
    if form.action == "accept":
        if _FIELD not in (form.content or {}):
            raise MCPError(
                types.INVALID_PARAMS, f"the response for {question.id} needs the field `{_FIELD}`"
            )
        await send_answer(task, _value_of((form.content or {})[_FIELD], question), question)
    elif question.type == "boolean":
        await send_answer(task, False, question)
    else:
        with suppress(TaskEnded):
            await task.cancel("the user has not answered a question")


def _value_of(value: Any, question: Question) -> Any:
    choices = {shown(each): each for each in question.choices}
    if not isinstance(value, str):
        return value
    return choices[value] if value in choices else answer_in(value, question)
