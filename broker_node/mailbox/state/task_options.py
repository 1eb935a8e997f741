"""The options of the first message of a task, which the broker adds to each later one. No IO.

They travel as header lines, because leases, fair keys and the archive read the headers of a stored
message.
"""

from typing import Final

from mq9.common.config.limits import TAGS_MAX
from mq9.errors import error
from mq9.protocol.headers import values, with_lines, without
from mq9.protocol.options import SendOptions, Trait, headers_with
from mq9.protocol.priority import tier_of

_INHERITED: Final = headers_with(Trait.INHERITED)

# The values of headers, by their names in lower case and without `mq9-`.
TaskOptions = dict[bytes, bytes]


def options_in(header: bytes) -> TaskOptions:
    """Return the options in the header block of a first message.

    If a header is repeated, the first one counts.
    """
    return {
        name.removeprefix(b"mq9-"): value
        for name, value in values(header, *_INHERITED).items()
        if value
    }


def inherit(task: TaskOptions, options: SendOptions, header: bytes) -> tuple[SendOptions, bytes]:
    """Return the options and the header block of a later message. Raises INVALID_HEADER.

    An option of the task replaces that of the message. Only tags are joined, because the content
    policy can have added some.
    """
    # The task has the deadline. A message must not expire before those after it.
    options = options._replace(ttl_ms=0)
    if not task:
        return options, header
    if b"priority" in task:
        options = options._replace(tier=tier_of(task[b"priority"]))
    if b"tags" in task:
        all_tags = (task[b"tags"] + b"," + options.tags).split(b",")
        tags = dict.fromkeys(filter(None, map(bytes.strip, all_tags)))
        if len(tags) > TAGS_MAX:
            raise error(
                "INVALID_HEADER",
                name="mq9-tags",
                reason=f"more than {TAGS_MAX} tags with those of the task",
            )
        options = options._replace(tags=b",".join(tags))
        task = task | {b"tags": options.tags}
    lines = b"".join(b"mq9-%b: %b\r\n" % line for line in (options_in(header) | task).items())
    return options, with_lines(without(header, *_INHERITED), lines)
