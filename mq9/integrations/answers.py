"""Answers of callers that write everything as text: language models, and clients of A2A."""

from contextlib import suppress
from typing import Any

import msgspec

from mq9.client.tasks.task import Task
from mq9.client.tasks.task_records import Question
from mq9.common.files import exact_json
from mq9.errors import Forbidden, Mq9Error
from mq9.protocol.consent import QuestionForm, consent_in, is_approval


def answer_in(text: str, question: Question | None) -> Any:
    """The value that the text means for this question.

    If it does not fit, the broker says what it expects.
    """
    if question is not None and question.schema and not question.type:
        question = msgspec.structs.replace(question, type=_container_type(question.schema))
    if (
        question is None
        or text in question.choices
        or not (question.choices or question.type not in ("", "string"))
    ):
        return text
    takes_boolean = question.type == "boolean" or any(
        isinstance(each, bool) for each in question.choices
    )
    if takes_boolean and (consent := consent_in(text)) is not None:
        return consent
    with suppress(ValueError, RecursionError):
        return exact_json.decode(text)
    return text


def asks_approval(question: Question, answer: Any = None) -> bool:
    """Whether the question is an approval, or this answer would make it one."""
    form = QuestionForm(question.type, question.choices, question.schema, question.approvers)
    return is_approval(question.value, form, answer)


async def send_answer(task: Task, answer: Any, question: Question | None) -> bool:
    """Call `task.answer`. If the broker forbids it, the error says what that means."""
    try:
        return await task.answer(answer, question=question)
    except Forbidden as failure:
        failure.text = refused_text(failure)
        raise


def refused_text(failure: Mq9Error) -> str:
    """Tell a caller that the broker has not let it answer."""
    return f"the broker has refused this answer, and the question stays open: {failure.text}"


def _container_type(schema: dict[str, Any]) -> str:
    """Return `object` or `array` if the schema accepts nothing else, and otherwise no type."""
    return next((name for name in ("object", "array") if schema.get("type") == name), "")
