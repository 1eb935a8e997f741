"""Texts for people that the broker stores with a task or a failed attempt."""

from mq9.common.config.limits import REASON_BYTES_MAX


def short_reason(text: str, bytes_max: int = REASON_BYTES_MAX) -> str:
    """The beginning of a text, up to the size that the broker stores.

    It ends with a complete character.
    """
    return text.encode("utf-8", "replace")[:bytes_max].decode("utf-8", "ignore")


def describe(failure: BaseException) -> str:
    """The class and the text of an exception, also if the text itself raises one."""
    try:
        text = str(failure)
    except Exception as problem:  # noqa: BLE001  # the exception class belongs to the program
        return f"{type(failure).__name__}, whose text raises {type(problem).__name__}"
    return f"{type(failure).__name__}: {text}" if text else type(failure).__name__
