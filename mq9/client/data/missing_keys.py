"""Tells a missing key from a forgery, and decides which messages wait for a worker with the key.

A dead letter fails its task, which starts its compensation. So a task that has begun is released
instead, without a failed attempt. See docs/design/encryption.md#missing-keys.
"""

import logging
from typing import Any, Final, TypeGuard

from mq9.client.data.message import Message
from mq9.client.data.plain_sends import PLAIN_TEXT, PLAIN_TEXT_FOR_TASK
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.client")

# The reasons of NOT_SEALED that other keys can remove.
NO_KEYS: Final = "it is encrypted, and this program has no key: set `key` or MQ9_KEY"
NO_OWN_KEY: Final = "it is for a key that this program does not have"
UNKNOWN_SENDER: Final = "the key of its sender is not in the list of agents"
_REASONS: Final = (NO_KEYS, NO_OWN_KEY, UNKNOWN_SENDER)
_DELAY_S_MAX: Final = 30  # A repaired worker gets its tasks within this time.


def is_missing_key(
    failure: BaseException | None, *, needs_recipients: bool = True
) -> TypeGuard[Mq9Error]:
    """Whether a worker with other keys may not get this error.

    An unknown recipient can be a typing error, so it counts only with `needs_recipients`.
    """
    if not isinstance(failure, Mq9Error):
        return False
    if failure.code == "NOT_SEALED":
        return failure.text.endswith(_REASONS)
    return needs_recipients and failure.code == "NO_KEY"


def must_wait(message: Message) -> bool:
    """Whether a key is missing for this message, and its task has begun."""
    if not message.task or message.seal_error not in _REASONS:
        return False
    has_run = message.attempt > 1 and "mq9-restarted" not in message.headers
    return has_run or "mq9-cleanup" in message.headers


def waiting_ack(message: Message, reason: str) -> dict[str, Any]:
    """Log that a task waits for a key, and return the options of the ACK that releases it."""
    log.error("the task of message %d waits for a worker with its keys: %s", message.msg_id, reason)
    return {"outcome": "release", "delay_s": min(message.attempt, _DELAY_S_MAX), "reason": reason}


def refusing_ack(message: Message, address: str, reason: str) -> dict[str, Any]:
    """Log that the program does not get a message, and return the options of its ACK."""
    if must_wait(message):
        return waiting_ack(message, reason)
    log.error("message %d of %s becomes a dead letter: %s", message.msg_id, address, reason)
    return {"outcome": "dead", "reason": reason}


def public_reason(failure: Mq9Error) -> str:
    """Return what the broker may learn. The name of a recipient can come from a sealed input."""
    if failure.code == "NO_KEY" and not failure.text.endswith((PLAIN_TEXT, PLAIN_TEXT_FOR_TASK)):
        return "NO_KEY: the worker lacks its own key, or that of a recipient"
    return f"{failure.code}: {failure.text}"
