"""How a client finds out whether TLS precedes INFO, as when a load balancer terminates TLS.

See docs/design/clients.md#tls-first.
"""

from typing import Final

# a server that is silent for so long probably waits for the handshake
GREETING_WAIT_S: Final = 0.25
NO_GREETING: Final = (
    "the server sent no greeting: if it expects TLS first, use tls://; "
    "if this is its monitoring port, use its NATS port (4222 by default)"
)

# by the version of OpenSSL
_CLEAR_TEXT: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")


def is_clear_text(failure: BaseException) -> bool:
    """Whether a handshake has failed because the answer was not TLS."""
    return getattr(failure, "reason", "") in _CLEAR_TEXT
