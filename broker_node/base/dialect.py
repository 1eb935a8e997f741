"""The v1 dialect: the names and the error replies that differ from the current protocol.

The published v1 SDK uses it. The first command that only one dialect has decides the dialect of a
client.
"""

from enum import IntEnum
from typing import Final

import msgspec

from mq9.errors import Mq9Error, RequestError

SDK_NAME: Final = "robustmq-mq9-python"  # the published v1 SDK sends this name in CONNECT
PRIORITY_NAMES: Final = ("high", "high", "normal", "low")  # by tier


class Dialect(IntEnum):
    """What a connection speaks. Brokers send these numbers to each other: never change them."""

    UNKNOWN = 0
    V1 = 1
    V2 = 2


def error_reply(failure: Mq9Error) -> bytes:
    """Encode an error for a v1 client.

    Its `code` is a number. An error that is not the fault of the request also has its name in
    `error_code`.
    """
    reply: dict[str, object] = {"error": failure.text, "code": failure.status, **failure.fields}
    if not isinstance(failure, RequestError):
        reply["error_code"] = failure.code
    return msgspec.json.encode(reply)
