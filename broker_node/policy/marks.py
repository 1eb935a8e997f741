"""The headers that the content policy writes: tags, and the origin of a quarantined message."""

from collections.abc import Iterable

from broker_node.policy.checks import Finding, describe
from mq9.common.config.limits import TAGS_MAX
from mq9.errors import error
from mq9.protocol.headers import dead_letter_header, with_lines, without


def tags_for(findings: Iterable[Finding]) -> tuple[bytes, ...]:
    """One tag for each kind, such as `policy:card`."""
    return tuple(dict.fromkeys(b"policy:" + each.kind.encode() for each in findings))


def tagged(header: bytes, tags: bytes, findings: Iterable[Finding]) -> tuple[bytes, bytes]:
    """The header block and the tags of a message, with a tag for each kind.

    Raises INVALID_HEADER if there are too many.
    """
    return with_tags(header, tags, tags_for(findings))


def with_tags(header: bytes, tags: bytes, added: Iterable[bytes]) -> tuple[bytes, bytes]:
    """Like `tagged`, for tags that the content policy has given to related content."""
    names = dict.fromkeys([*filter(None, tags.split(b",")), *added])
    if len(names) > TAGS_MAX:
        raise error(
            "INVALID_HEADER",
            name="mq9-tags",
            reason=f"more than {TAGS_MAX} tags with those of the content policy",
        )
    tags = b",".join(names)
    return with_lines(without(header, "mq9-tags"), b"mq9-tags: %b\r\n" % tags), tags


def quarantine_header(
    header: bytes, address: bytes, sender: str, findings: Iterable[Finding]
) -> bytes:
    """The header block of a dead letter, for a `cleaned` block."""
    lines = f"mq9-dead-letter-error: {describe(findings)}\r\nmq9-dead-letter-sender: {sender}\r\n"
    return dead_letter_header(header, address, "policy", 0, 0, lines.encode())
