"""The errors of JetStream. Clients compare `err_code`, so the numbers are those of nats-server."""

from typing import Any, Final

from mq9.errors import Mq9Error


class JetStreamError(Mq9Error):
    """An error as JetStream clients read it.

    `status` is its code in the manner of HTTP, and `text` its description.
    """

    def __init__(self, code: int, err_code: int, description: str) -> None:
        super().__init__(f"JETSTREAM_{err_code}", description, status=code)
        self.err_code = err_code

    @property
    def body(self) -> dict[str, Any]:
        """The field `error` of a reply."""
        return {"code": self.status, "err_code": self.err_code, "description": self.text}


# The status and the `err_code` for each error of mq9.
_CODES: Final = {
    "INVALID_REQUEST": (400, 10003),
    "INVALID_ADDRESS": (400, 10003),
    "INVALID_HEADER": (400, 10003),
    "UNKNOWN_COMMAND": (400, 10003),
    "FORBIDDEN": (403, 10003),
    "POLICY_VIOLATION": (403, 10003),
    "PAYLOAD_TOO_LARGE": (400, 10054),
    "MAILBOX_NOT_FOUND": (404, 10059),
    "MESSAGE_NOT_FOUND": (404, 10037),
    "LIMIT_EXCEEDED": (400, 10002),
    "STORAGE_FULL": (503, 10023),
    "UNAVAILABLE": (503, 10008),
}


def converted(failure: Mq9Error) -> JetStreamError:
    """Any error in the form of JetStream."""
    if isinstance(failure, JetStreamError):
        return failure
    code, err_code = _CODES.get(failure.code, (503, 10077))
    return JetStreamError(code, err_code, failure.text)


def bad_request(reason: str = "") -> JetStreamError:
    """The error for a request that is wrong, or that mq9 does not support."""
    return JetStreamError(400, 10003, f"bad request: {reason}" if reason else "bad request")


def invalid_json(reason: object) -> JetStreamError:
    """The error for a body that cannot be read."""
    return JetStreamError(400, 10025, f"invalid JSON: {reason}")


def stream_not_found() -> JetStreamError:
    """The error for a name that no stream has."""
    return JetStreamError(404, 10059, "stream not found")
