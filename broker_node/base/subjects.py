"""The reserved subjects, and the rules for publishing to, subscribing to and showing them.

Commands are not listed here: the broker replies to an unknown command with a JSON error. The checks
use the complete subject of a message or a subscription.
"""

from typing import Final

from mq9.protocol.address import HIDDEN, hide_owner_tokens, split_token
from mq9.protocol.priority import WORDS

COMMAND_PREFIX: Final = b"$mq9.AI."
SEND_PREFIX: Final = COMMAND_PREFIX + b"MSG.SEND."
DONE_PREFIX: Final = COMMAND_PREFIX + b"MSG.DONE."  # for the outcomes of the messages of windows
# Replaces COMMAND_PREFIX in a request whose headers a link has written. No client can use it.
FROM_PEER: Final = b"$mq9.IN."
# The same for a task whose header says why a broker has chosen its mailbox.
ROUTED_PREFIX: Final = b"$mq9.ROUTED.MSG.SEND."
# The commands whose consecutive requests are processed together.
BURSTS: Final = (SEND_PREFIX, COMMAND_PREFIX + b"MSG.ACK.")
PUBLIC_LIST: Final = b"$mq9.AI.PUBLIC.LIST"

# The requests of JetStream. The core knows them, because a reply subject must not be one of them.
JS_API_PREFIX: Final = b"$JS.API."
JS_ACK_PREFIX: Final = b"$JS.ACK."
JS_FLOW_PREFIX: Final = b"$JS.FC."
JS_REQUESTS: Final = (JS_API_PREFIX, JS_ACK_PREFIX, JS_FLOW_PREFIX)
STREAM_PREFIX: Final = b"$js."  # the mailbox of a stream has this prefix and the stream's name

# Replaces COMMAND_PREFIX in the commands of MQTT, which alone can find the queues of its sessions.
# No client can use it.
QUEUE_COMMAND_PREFIX: Final = b"$mq9.MQTT."

# Only the broker publishes to these subjects, or a client could forge announcements of mailboxes.
BROKER_ONLY: Final = frozenset((PUBLIC_LIST,))

# The subjects of pushed messages. Subscribers get nothing else under `$mq9.AI.`: the broker does
# not publish commands, so no pattern and no queue group can intercept one.
PUSH_PREFIX: Final = b"$mq9.AI.MAILBOX.MSG."

# The rest of these subjects is a secret, with which one could read another client's messages.
INBOX_PREFIX: Final = b"_INBOX."  # clients receive replies there
_SECRET_AFTER: Final = (PUSH_PREFIX, b"_INBOX")


def is_request_subject(subject: bytes) -> bool:
    """Return whether a publication is a request, which the broker runs with the sender's rights."""
    return subject.startswith((COMMAND_PREFIX, *JS_REQUESTS))


def may_subscribe(subject: bytes) -> bool:
    """Return whether any client may subscribe to `subject`, which may contain wildcards."""
    if not subject.startswith(COMMAND_PREFIX) or subject == PUBLIC_LIST:
        return True
    return subject.startswith(PUSH_PREFIX) and names_one_mailbox(subject[len(PUSH_PREFIX) :])


def names_one_mailbox(tail: bytes) -> bool:
    """Return whether the rest of a subscription, after PUSH_PREFIX, names one mailbox.

    Only its last token, the priority, may be a wildcard. A client may read every mailbox whose
    address it knows, so a pattern must not match unknown addresses.
    """
    *address, last = tail.split(b".")
    if not address:
        return last not in (b"*", b">")
    return b"*" not in address and b">" not in address


def subscribed_address(subject: bytes) -> tuple[bytes, bytes]:
    """Return the public address and the owner token in a subscription to a mailbox.

    A last token that names a priority is always the priority, and no part of the address. The
    public list counts as the address `$mailboxes`.
    """
    if subject == PUBLIC_LIST:
        return b"$mailboxes", b""
    argument, token = split_token(subject[len(PUSH_PREFIX) :])
    address, _, last = argument.rpartition(b".")
    ends_with_priority = last in (b"*", b">") or (bool(address) and last in WORDS)
    return (address if ends_with_priority else argument), token


def visible_subject(subject: bytes) -> str:
    """Return a subject as operators see it: without the address of a mailbox or an inbox."""
    for prefix in _SECRET_AFTER:
        if subject.startswith(prefix):
            return prefix.decode() + HIDDEN
    return hide_owner_tokens(subject.decode(errors="replace"))
