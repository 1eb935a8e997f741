"""The level of the JetStream API, a number that rises with the features of nats-server.

A request can demand a level in a header, and is rejected if that of mq9 is lower. The metadata of a
stream show the level that its options need.
"""

from typing import Any, Final

from broker_node.protocols.jetstream.streams.errors import JetStreamError

API_LEVEL: Final = 4  # that of nats-server 2.14
_HEADER: Final = b"\r\nNats-Required-Api-Level:"
_LEVEL_DIGITS_MAX: Final = 9
# The level that each option of a stream needs.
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
    if not level:
        return
    is_number = level.isdigit() and len(level) <= _LEVEL_DIGITS_MAX
    if not is_number or int(level) > API_LEVEL:
        raise JetStreamError(
            412, 10185, f"JetStream minimum api level required: mq9 has level {API_LEVEL}"
        )


def with_levels(config: dict[str, Any]) -> dict[str, Any]:
    """The configuration of a stream as a reply shows it.

    The levels in its metadata are not stored.
    """
    required = max((level for field, level in _LEVELS.items() if config.get(field)), default=0)
    levels = {"_nats.req.level": str(required), "_nats.level": str(API_LEVEL)}
    return config | {"metadata": config.get("metadata", {}) | levels}
