"""The reply codes of AMQP, and which of them an error of the broker becomes."""

from enum import IntEnum

from broker_node.core import ExpectedError
from mq9.errors import Mq9Error, NotFound
from mq9.protocol.address import hide_owner_tokens


class Code(IntEnum):
    """The reply codes of AMQP.

    The codes 403 to 406 close a channel, and the others close the connection. NO_ROUTE only returns
    a message.
    """

    NO_ROUTE = 312
    CONNECTION_FORCED = 320
    ACCESS_REFUSED = 403
    NOT_FOUND = 404
    RESOURCE_LOCKED = 405
    PRECONDITION_FAILED = 406
    FRAME_ERROR = 501
    SYNTAX_ERROR = 502
    COMMAND_INVALID = 503
    CHANNEL_ERROR = 504
    UNEXPECTED_FRAME = 505
    RESOURCE_ERROR = 506
    NOT_ALLOWED = 530
    NOT_IMPLEMENTED = 540
    INTERNAL_ERROR = 541


class AmqpError(ExpectedError):
    """An error with an AMQP reply code. The client gets the name of the code before the text."""

    def __init__(self, code: int, text: str) -> None:
        self.code = code
        self.text = hide_owner_tokens(text)
        super().__init__(self.text)

    @property
    def is_channel_error(self) -> bool:
        """Whether the error closes only its channel, and not the connection."""
        return Code.ACCESS_REFUSED <= self.code <= Code.PRECONDITION_FAILED


Failure = AmqpError | Mq9Error


def amqp_error(failure: Failure) -> AmqpError:
    """Convert a failure to an AMQP error.

    A retryable error closes the connection, because only then do clients try again.
    """
    if isinstance(failure, AmqpError):
        return failure
    if failure.code == "FORBIDDEN":
        return AmqpError(Code.ACCESS_REFUSED, str(failure))
    if failure.retryable:
        return AmqpError(Code.CONNECTION_FORCED, str(failure))
    if isinstance(failure, NotFound):
        return AmqpError(Code.NOT_FOUND, str(failure))
    return AmqpError(Code.PRECONDITION_FAILED, str(failure))
