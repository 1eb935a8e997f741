"""Who may answer a question, and the record of who has. No IO.

docs/design/approvals.md has the reasons.
"""

import json
from typing import Final

import msgspec

from broker_node.access.rules.policy import ANONYMOUS
from broker_node.access.rules.principal import OPERATOR_NAME, Author, Principal, is_grantee
from mq9.common.config.limits import PRINCIPAL_CHARS_MAX
from mq9.common.files.json_depth import shallow
from mq9.errors import error
from mq9.protocol.headers import value, with_lines

CLAIM_HEADER: Final = "mq9-on-behalf-of"
# These groups mark the clients that have the name and the grants of a user, but are somebody else:
# the holder of a task token, and a peer cluster. No real group begins with `$`.
BY_TASK_TOKEN: Final = "$task-token"  # noqa: S105  # This is a name, and no secret.
BY_PEER: Final = "$peer"


class AnswerRecord(msgspec.Struct, array_like=True, frozen=True):
    """Who has answered, and when. Stored as a msgpack array: append fields with defaults."""

    time_ms: int  # As clients see it, so that the header and the status agree for ever.
    user: str = ""
    on_behalf_of: str = ""
    is_default: bool = False
    token_of: str = ""  # The user who has made the task token with which somebody has answered.
    generation: int = 0  # The event with which the message has reached the task.
    node: str = ""  # With `agent`, the descendant that has asked; empty for the task itself.
    agent: str = ""

    def fields(self) -> dict[str, object]:
        """Return the record as clients get it, without empty fields."""
        fields = {
            "user": self.user,
            "time_ms": self.time_ms,
            "on_behalf_of": self.on_behalf_of,
            "default": self.is_default,
            "token_of": self.token_of,
            "generation": self.generation,
            "node": self.node,
            "agent": self.agent,
        }
        return {name: each for name, each in fields.items() if each}

    def in_header(self, header: bytes) -> bytes:
        """Return the header block with this record. Some NATS clients accept only ASCII there."""
        fields = self.fields()
        fields.pop("generation", None)
        text = json.dumps(fields, separators=(",", ":"), ensure_ascii=True)
        return with_lines(header, b"mq9-answered: %b\r\n" % text.encode())


def record_of(sender: Author | None, claim: str, time_ms: int) -> AnswerRecord:
    """Return the record for a message of this client."""
    if sender is None or sender.name == ANONYMOUS.principal.name:
        return AnswerRecord(time_ms, on_behalf_of=claim)
    if BY_TASK_TOKEN in sender.groups:
        return AnswerRecord(time_ms, on_behalf_of=claim, token_of=sender.name)
    if BY_PEER in sender.groups:
        return AnswerRecord(time_ms, f"peer:{sender.name}", claim)
    return AnswerRecord(time_ms, sender.name, claim)


def marked(author: Author, mark: str) -> Author:
    """Return the author with BY_TASK_TOKEN or BY_PEER, who then is no approver."""
    return author._replace(groups=author.groups | {mark})


def is_claim(text: str) -> bool:
    """Whether this text can be the name of the person for whom a user answers."""
    has_control_character = any(each < " " or "\x7f" <= each <= "\x9f" for each in text)
    return len(text) <= PRINCIPAL_CHARS_MAX and not has_control_character


CLAIM_RULE: Final = f"up to {PRINCIPAL_CHARS_MAX} characters, without control characters"


def claim_in(header: bytes) -> str:
    """Return the value of mq9-on-behalf-of, or empty. Raises INVALID_HEADER."""
    claim = value(header, CLAIM_HEADER).decode(errors="replace")
    if not is_claim(claim):
        raise error("INVALID_HEADER", name=CLAIM_HEADER, reason=CLAIM_RULE)
    return claim


class _Claim(msgspec.Struct):
    on_behalf_of: str | None = None


def claim_in_body(body: bytes) -> str:
    """Return the unchecked `on_behalf_of` of a TASK.ANSWER; empty if the body is not valid."""
    try:
        return msgspec.json.decode(shallow(body), type=_Claim).on_behalf_of or ""
    except msgspec.MsgspecError, UnicodeError:
        return ""


def is_approver_name(text: str) -> bool:
    """Whether `approvers` may contain this text."""
    return is_grantee(text) or text == OPERATOR_NAME


def is_user(sender: Author) -> bool:
    """Whether the client is an authenticated user of this cluster, and so no peer or task token."""
    is_authenticated = sender.name != ANONYMOUS.principal.name
    return is_authenticated and sender.groups.isdisjoint((BY_TASK_TOKEN, BY_PEER))


def is_approver(sender: Author | None, approvers: tuple[str, ...]) -> bool:
    """Whether the list names the client, or one of its groups."""
    if sender is None or not is_user(sender):
        return False
    return not Principal(sender.name, sender.groups).grantees.isdisjoint(approvers)
