"""The field `must_match` of MAILBOX.CREATE: an existing mailbox must have the request's options.

Otherwise a program that asks for a mailbox on disk could get one in memory. The time to live is not
compared, because it began with the first CREATE, and neither is the description, which has no
effect.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from mq9.errors import error
from mq9.protocol.address import public_address
from mq9.protocol.duration import milliseconds
from mq9.protocol.requests import CreateRequest

_FIXED: Final = frozenset(("storage", "public", "group_keep"))  # MAILBOX.UPDATE cannot change these


def check_options(body: CreateRequest, mailbox: Mailbox) -> None:
    """Raise INVALID_REQUEST if an option in the body differs from that of the mailbox."""
    definition = mailbox.definition
    delays = body.retry_delay and [milliseconds(each) / 1000 for each in body.retry_delay]
    pairs = {
        "storage": (_storage(body), definition.storage),
        "public": (None if body.public is msgspec.UNSET else body.public, definition.public),
        "retention": (body.retention or None, mailbox.shown_retention),
        "task_keep": (body.task_keep, definition.task_keep_s),
        "group_keep": (body.group_keep, definition.group_keep_s),
        "max_deliver": (body.max_deliver, definition.max_deliver),
        "dead_letter": (
            body.dead_letter and public_address(body.dead_letter),
            definition.dead_letter,
        ),
        "ack_wait": (_as_stored(body.ack_wait), definition.ack_wait_ms / 1000),
        "retry_delay": (delays, [each / 1000 for each in definition.retry_delay_ms]),
        "attempt_timeout": (_as_stored(body.attempt_timeout), definition.attempt_timeout_ms / 1000),
        "key_limit": (body.key_limit, definition.key_limit),
        "hold_key": (body.hold_key, definition.hold_key),
        "rate_limit": (body.rate_limit, definition.rate_limit),
        "overtake_limit": (body.overtake_limit, definition.overtake_limit),
    }
    _check(mailbox, pairs)


def check_storage(body: CreateRequest, provisional: Mailbox) -> None:
    """Like `check_options`, for the only option that a provisional mailbox cannot take over."""
    storage = _storage(body)
    if (storage == "memory") != provisional.definition.memory:
        _check(provisional, {"storage": (storage, provisional.definition.storage)})


def _check(mailbox: Mailbox, pairs: Mapping[str, tuple[object, object]]) -> None:
    """Compare the wanted and the present value of each option. None wants nothing."""
    differences = {
        name: f"{name} {_shown(present)}, not {_shown(wanted)}"
        for name, (wanted, present) in pairs.items()
        if wanted is not None and wanted != present
    }
    if not differences:
        return
    remedy = "change it with MAILBOX.UPDATE or `mq9 mailbox update`"
    if _FIXED & differences.keys():
        remedy = "remove it and create it again"
    reason = (
        f"mailbox {mailbox.name} exists with {'; '.join(differences.values())}. "
        f"Leave out the option to use the mailbox as it is, or {remedy}"
    )
    raise error("INVALID_REQUEST", reason=reason)


def _storage(body: CreateRequest) -> str | None:
    return "disk" if body.storage == "lmdb" else body.storage or None


def _as_stored(seconds: float | None) -> float | None:
    return seconds and milliseconds(seconds) / 1000


def _shown(value: object) -> str:
    return msgspec.json.encode(value).decode()
