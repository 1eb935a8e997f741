"""The exit codes of the commands."""

from typing import Final

from mq9.errors import Forbidden, Mq9Error, NotFound, RequestTimeout, UnavailableError

OK: Final = 0
FAILED: Final = 1
USAGE: Final = 2
NOT_REACHABLE: Final = 3
NOT_ALLOWED: Final = 4
NOT_FOUND: Final = 5
TIMEOUT: Final = 6
INTERRUPTED: Final = 130  # the value that shells use for SIGINT

# The first match counts, because a RequestTimeout is also an UnavailableError.
_CODES: Final = (
    (NotFound, NOT_FOUND),
    (Forbidden, NOT_ALLOWED),
    (RequestTimeout, TIMEOUT),
    (UnavailableError, NOT_REACHABLE),
)


def exit_code(failure: Mq9Error) -> int:
    """Return the exit code of a command that fails with `failure`."""
    return next((code for kind, code in _CODES if isinstance(failure, kind)), FAILED)
