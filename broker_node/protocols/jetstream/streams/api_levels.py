"""The level of the JetStream API: what mq9 supports, what a request demands, and what a stream needs."""

from __future__ import annotations

from typing import Any, Final

from broker_node.protocols.jetstream.streams.errors import JetStreamError

API_LEVEL: Final = 4  # that of nats-server 2.14
_HEADER: Final = b"\r\nNats-Required-Api-Level:"
_LEVEL_DIGITS_MAX: Final = 9
_LEVELS: Final = {
    "allow_msg_ttl": 1,
    "allow_msg_counter": 2,
    "allow_atomic": 2,
    "allow_msg_schedules": 2,
    "persist_mode": 2,
    "allow_batched": 4,
}


def check_required_level(header: bytes) -> None:
    """Raise 10185 if the header block of a request demands more than mq9 supports."""
    level = header.partition(_HEADER)[2].partition(b"\r\n")[0].strip()
    if level and not (
        level.isdigit() and len(level) <= _LEVEL_DIGITS_MAX and int(level) <= API_LEVEL
    ):
        raise JetStreamError(
            412, 10185, f"JetStream minimum api level required: mq9 has level {API_LEVEL}"
        )


def with_levels(config: dict[str, Any]) -> dict[str, Any]:
    """The configuration of a stream as a reply shows it. The levels in its metadata are not stored."""
    required = max((level for field, level in _LEVELS.items() if config.get(field)), default=0)
    return config | {
        "metadata": config.get("metadata", {})
        | {"_nats.req.level": str(required), "_nats.level": str(API_LEVEL)}
    }
