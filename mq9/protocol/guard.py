"""What a broker asks the guard of a mailbox, and what the guard can answer."""

from typing import Final

import msgspec

ALLOW: Final = "allow"
VERDICTS: Final = (ALLOW, "tag", "quarantine", "reject")
PROBE_TEXT: Final = "Thank you, and have a nice day."  # A guard that fails on this is down.


class GuardedMessage(msgspec.Struct, frozen=True):
    """The input of the guard's task. The result is one of VERDICTS."""

    mailbox: str
    sender: str  # the name of a user; empty for content from another mailbox
    text: str  # of the payload, or of the file that it refers to
    headers: str = ""  # one line for each header that has content
    attachments: tuple[str, ...] = ()  # the text of further files, and of base64 in the payload
