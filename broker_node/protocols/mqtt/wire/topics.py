"""Converts topics and topic filters of MQTT to subjects of NATS, and back.

A level is a token. No level contains `/`, so this character marks what a token cannot contain:

    an empty level                       /
    a dot                                //
    a space                              /_
    a tab or another control character   /09, with its code
    the levels * and >                   /* and />

Each topic has its own subject. Some subjects have no topic, such as `a/b` and `a.+`.
See docs/design/protocols.md#mqtt.
"""

import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from broker_node.protocols.mqtt.wire.packets import MqttError, Reason
from mq9.common.config.limits import CONTROL_LINE_BYTES_MAX, MQTT_SUBJECT_BYTES_MAX

MAILBOX_PREFIX: Final = "$mq9/"
SHARE_PREFIX: Final = "$share/"
A2A_PREFIX: Final = "$a2a/"  # of the profile A2A over MQTT
BRIDGE_PREFIX: Final = "$SYS/broker/connection/"  # a bridge of mosquitto publishes its state here

_INBOX: Final = "_INBOX"
_CHARACTERS: Final = {".": "//", " ": "/_"} | {
    chr(code): f"/{code:02x}" for code in (*range(1, 0x20), 0x7F)
}
_ESCAPE: Final = str.maketrans(_CHARACTERS)
_UNESCAPE: Final = {escaped: character for character, escaped in _CHARACTERS.items()}
_TOKENS: Final = {"": "/", "*": "/*", ">": "/>"}  # of whole levels
_LEVELS: Final = {token: level for level, token in _TOKENS.items()}
_WILDCARDS: Final = {"+": "*", "#": ">"}
_ESCAPED: Final = re.compile(r"/(?:[/_]|[0-9a-f]{2})")
# Most topics and filters need no escapes. These patterns select the fast paths for them.
_SPECIAL_IN_TOPIC: Final = re.compile(r"[\x00-\x20\x7f.*>+#]|//|^/|/$")
_is_usual_filter: Final = re.compile(r"(?a)[\w-]++(?:/[\w-]++|/\+){0,16}(?:/#)?").fullmatch
_USUAL_TOKENS: Final = bytes.maketrans(b"/+#", b".*>")
_SPECIAL_IN_SUBJECT: Final = re.compile(r"[\x00-\x20\x7f/+#]")


@lru_cache(maxsize=1024)  # at most 4 MB
def to_subject(topic: str) -> bytes:
    """Return the subject of a topic. Raises MqttError if no publication can have this topic."""
    if topic and _SPECIAL_IN_TOPIC.search(topic) is None:
        return _limited(topic.replace("/", "."), Reason.TOPIC_NAME_INVALID)
    _limited(topic, Reason.TOPIC_NAME_INVALID)
    if not topic or "+" in topic or "#" in topic or "\0" in topic:
        raise MqttError(
            Reason.TOPIC_NAME_INVALID, "a topic must not be empty, and must not contain + or #"
        )
    return _limited(".".join(map(_token, topic.split("/"))), Reason.TOPIC_NAME_INVALID)


def to_topic(subject: bytes) -> str | None:
    """Return the topic of a valid subject without wildcards, or None if it has no topic."""
    try:
        text = subject.decode()
    except UnicodeDecodeError:
        return None
    if _SPECIAL_IN_SUBJECT.search(text) is None and 0 < len(subject) <= CONTROL_LINE_BYTES_MAX:
        return text.replace(".", "/")
    topic = "/".join(map(_level, text.split(".")))
    try:
        return topic if to_subject(topic) == subject else None
    except MqttError:
        return None


def to_subjects(pattern: str) -> list[bytes]:
    """Return the subjects of a filter without `$share`. Raises MqttError.

    A filter such as `a/#` has two, `a.>` and `a`, because it also matches its parent level.
    """
    if _is_usual_filter(pattern):
        subject = _limited(pattern, Reason.TOPIC_FILTER_INVALID).translate(_USUAL_TOKENS)
        return [subject, subject[:-2]] if pattern[-1] == "#" else [subject]
    _limited(pattern, Reason.TOPIC_FILTER_INVALID)
    levels = pattern.split("/")
    has_wildcard_in_level = any(
        len(level) > 1 and ("+" in level or "#" in level) for level in levels
    )
    if not pattern or "\0" in pattern or has_wildcard_in_level or "#" in levels[:-1]:
        raise MqttError(
            Reason.TOPIC_FILTER_INVALID,
            "a filter must not be empty; + must be a whole level, and # the last one",
        )
    tokens = [_WILDCARDS.get(level) or _token(level) for level in levels]
    subject = _limited(".".join(tokens), Reason.TOPIC_FILTER_INVALID)
    return [subject, subject[:-2]] if levels[-1] == "#" and len(levels) > 1 else [subject]


def split_share(pattern: str) -> tuple[str, str]:
    """Return the group and the filter of `$share/GROUP/FILTER`. Raises MqttError.

    The group of any other filter is empty.
    """
    if not pattern.startswith(SHARE_PREFIX):
        return "", pattern
    group, _, rest = pattern.removeprefix(SHARE_PREFIX).partition("/")
    if not group or not rest or "+" in group or "#" in group:
        raise MqttError(
            Reason.TOPIC_FILTER_INVALID,
            "a shared subscription is $share/GROUP/FILTER, without + or # in GROUP",
        )
    return group, rest


def queue_of(group: str, pattern: str) -> bytes:
    """Return the queue group of a shared subscription; empty without a group.

    With wildcards, the name includes a digest of the filter, because NATS would join groups with
    one name whose filters overlap.
    """
    if not group:
        return b""
    if not has_wildcard(pattern):
        return to_subject(group)
    digest = blake2b(pattern.encode(), digest_size=8).hexdigest().encode()
    return b"%b/%b" % (to_subject(group), digest)


def has_wildcard(pattern: str) -> bool:
    """Whether a valid filter matches several topics."""
    return "+" in pattern or "#" in pattern


def is_reserved(topic: str) -> bool:
    """Whether no client may publish to this topic."""
    open_prefixes = (MAILBOX_PREFIX, A2A_PREFIX, BRIDGE_PREFIX)
    return topic.startswith("$") and not topic.startswith(open_prefixes)


def starts_with_wildcard(pattern: str) -> bool:
    """Whether a valid filter begins with a wildcard. Then it matches no hidden subject."""
    return pattern.startswith(("+", "#"))


def is_hidden(subject: bytes) -> bool:
    """Whether only filters that name its first level match this subject.

    Such subjects begin with `$`, or are replies to NATS clients.
    """
    return subject.startswith((b"$", b"_INBOX.")) or subject == b"_INBOX"


def matches(pattern: str, topic: str) -> bool:
    """Whether a valid filter without `$share` matches a topic."""
    wanted = pattern.split("/")
    levels = topic.split("/")
    if starts_with_wildcard(pattern) and (topic.startswith("$") or levels[0] == _INBOX):
        return False
    if wanted[-1] == "#":
        del wanted[-1]
        del levels[len(wanted) :]
    if len(wanted) != len(levels):
        return False
    return all(each in ("+", level) for each, level in zip(wanted, levels, strict=True))


def _token(level: str) -> str:
    return _TOKENS.get(level) or level.translate(_ESCAPE)


def _level(token: str) -> str:
    if token in _LEVELS:
        return _LEVELS[token]
    return _ESCAPED.sub(lambda found: _UNESCAPE.get(found[0], found[0]), token)


def _limited(text: str, reason: Reason) -> bytes:
    """Encode a topic, a filter or a subject. Raises MqttError with `reason` if it is too long."""
    subject = text.encode()
    if len(subject) > MQTT_SUBJECT_BYTES_MAX:
        raise MqttError(
            reason,
            f"a topic or a filter may have {MQTT_SUBJECT_BYTES_MAX} bytes; dots and spaces count twice",
        )
    return subject
