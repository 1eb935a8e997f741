"""The subjects under `$mq9.AI.` that clients may subscribe to, those that only the broker may publish to, and
what operators may see of them.

Commands are not listed here: the broker replies to an unknown command with a JSON error. The checks use the
complete subject of a message or a subscription.
"""

from __future__ import annotations

from typing import Final

from mq9.protocol.address import HIDDEN, hide_owner_tokens, split_token
from mq9.protocol.priority import WORDS

COMMAND_PREFIX: Final = b"$mq9.AI."
SEND_PREFIX: Final = COMMAND_PREFIX + b"MSG.SEND."
DONE_PREFIX: Final = COMMAND_PREFIX + b"MSG.DONE."  # for the outcomes of the messages of windows
# in place of COMMAND_PREFIX, so that no client can use it: the link has written the headers
FROM_PEER: Final = b"$mq9.IN."
# the same for a task whose header says why a broker has chosen this mailbox
ROUTED_PREFIX: Final = b"$mq9.ROUTED.MSG.SEND."
# consecutive requests are processed together
BURSTS: Final = (SEND_PREFIX, COMMAND_PREFIX + b"MSG.ACK.")
PUBLIC_LIST: Final = b"$mq9.AI.PUBLIC.LIST"

# The requests of JetStream. The core knows them, because a reply subject must not be one of them.
JS_API_PREFIX: Final = b"$JS.API."
JS_ACK_PREFIX: Final = b"$JS.ACK."
JS_FLOW_PREFIX: Final = b"$JS.FC."
JS_REQUESTS: Final = (JS_API_PREFIX, JS_ACK_PREFIX, JS_FLOW_PREFIX)
STREAM_PREFIX: Final = b"$js."  # and its name: the address of the mailbox of a stream

# MQTT
# in place of COMMAND_PREFIX, so that no client can use it: only these find queues
QUEUE_COMMAND_PREFIX: Final = b"$mq9.MQTT."

# Only the broker publishes to these subjects. Otherwise a client could forge announcements of mailboxes.
BROKER_ONLY: Final = frozenset((PUBLIC_LIST,))

# The subjects of pushed messages. Subscribers get nothing else under `$mq9.AI.`: the broker does not
# publish commands, so no pattern and no queue group can intercept one.
PUSH_PREFIX: Final = b"$mq9.AI.MAILBOX.MSG."

# The rest of these subjects is a secret: a client that knows it can read the messages of another client.
INBOX_PREFIX: Final = b"_INBOX."  # clients receive replies there
_SECRET_AFTER: Final = (PUSH_PREFIX, b"_INBOX")


def is_request_subject(subject: bytes) -> bool:
    """Whether a publication to `subject` is a request to the broker, which runs with the rights of its publisher."""
    return subject.startswith((COMMAND_PREFIX, *JS_REQUESTS))


def may_subscribe(subject: bytes) -> bool:
    """Whether a client may subscribe to `subject`, which may contain wildcards."""
    if not subject.startswith(COMMAND_PREFIX):
        return True
    return subject == PUBLIC_LIST or (
        subject.startswith(PUSH_PREFIX) and names_one_mailbox(subject[len(PUSH_PREFIX) :])
    )


def names_one_mailbox(tail: bytes) -> bool:
    """Whether the rest of a subscription names one mailbox: only its last token may be a wildcard.

    A client may read every mailbox whose address it knows, so a pattern must not match unknown addresses.
    """
    *address, last = tail.split(b".")
    return (bool(address) or last not in (b"*", b">")) and not {b"*", b">"} & set(address)


def subscribed_address(subject: bytes) -> tuple[bytes, bytes]:
    """The public part and the owner token of the address in a subscription to a mailbox. The public list has none.

    A last token that is the name of a priority always is the priority.
    """
    if subject == PUBLIC_LIST:
        return b"$mailboxes", b""
    argument, token = split_token(subject[len(PUSH_PREFIX) :])
    address, _, last = argument.rpartition(b".")
    return address if last in (b"*", b">") or (address and last in WORDS) else argument, token


def visible_subject(subject: bytes) -> str:
    """`subject` as operators see it: without the address of a mailbox or of a reply inbox."""
    prefix = next((prefix for prefix in _SECRET_AFTER if subject.startswith(prefix)), None)
    return (
        hide_owner_tokens(subject.decode(errors="replace"))
        if prefix is None
        else prefix.decode() + HIDDEN
    )
