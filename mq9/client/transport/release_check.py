"""Recognizes a broker that is too old for this client.

Such a broker ignores fields that it does not know, such as `approvers` or a filter. So each socket
passes this check before it carries a request of the program. A broker that names its feature level
in INFO is new enough. Release 0.11 names none, but rejects one harmless request, the *probe*, as no
earlier release does. See docs/design/clients.md#brokers-that-are-too-old.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from mq9.client.data.wire import NO_RESPONDERS
from mq9.client.transport.servers import Server
from mq9.errors import error, from_reply
from mq9.nats.replies import STATUS, Delivery, read_headers

PROBE_SUBJECT: Final = b"$mq9.AI.TASK.FIND"
PROBE_BODY: Final = b'{"answerable":true,"tags":["probe"],"limit":1}'


class _ProbeReply(msgspec.Struct):
    error: str = ""
    code: str | int = ""
    retry_after_ms: float | None = None


def needs_probe(info: Mapping[str, Any]) -> bool:
    """Return whether the server with this INFO may be too old."""
    return "mq9_level" not in info


def check_probe_reply(reply: Delivery, server: Server) -> None:
    """Raise BROKER_TOO_OLD if the reply shows such a broker.

    If it shows no release, raise FORBIDDEN for a tenant that the user may not use, and otherwise
    ConnectionError.
    """
    if not reply.payload and read_headers(reply.header).get(STATUS) == NO_RESPONDERS:
        return  # This is a NATS server without mq9. Each command fails with its own error.
    try:
        answer = msgspec.json.decode(reply.payload, type=_ProbeReply)
    except msgspec.DecodeError:
        answer = _ProbeReply()
    knows_field = "answerable" in answer.error
    if answer.code == "INVALID_REQUEST" and knows_field:
        return
    if answer.code == "FORBIDDEN" and "may not use the tenant" in answer.error:
        raise from_reply("FORBIDDEN", answer.error)  # Each release answers all requests so.
    # With the field in its text, UNAVAILABLE says that another broker of the cluster is older.
    is_busy = answer.code == "UNAVAILABLE" and not knows_field
    if is_busy or answer.retry_after_ms is not None:
        raise ConnectionError(f"the release of the broker is unknown: {answer.error}")
    raise error("BROKER_TOO_OLD", server=server.url)
