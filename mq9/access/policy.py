"""The access document: the users, grants, quotas and content policy of a broker or a cluster, one in each line.

# people and services
user planner groups=workers password=$argon2id$...
# what they may do
group:workers may send, receive jobs.>
# how much they may have
limit group:workers connections=100
# what messages may contain
check jobs.> secret=reject
# who signs the cards of agents
trust acme did:web:acme.example
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from mq9.access.grants import Grant, Grants, parse_grant
from mq9.access.identities import AccessTokens, Identities, is_user_line
from mq9.access.principal import OPERATOR_NAME, Identity, Principal
from mq9.access.quotas import Quotas, is_limit_line
from mq9.access.signers import Signers, is_signer_line
from mq9.access.tenants import tenant_in
from mq9.errors import Mq9Error, error
from mq9.limits import ACCESS_DOCUMENT_BYTES_MAX
from mq9.policy.checks import Checks, is_policy_line
from mq9.protocol.address import hide_owner_tokens
from mq9.text_files import lines_of

# A client with the credentials in the settings of the broker. It may do everything, so that it can write the document.
OPERATOR: Final = Identity(Principal(OPERATOR_NAME), "settings", "")
# A client with the key in the data directory, see operator_key.py. It may also do this if there is no document.
LOCAL_OPERATOR: Final = OPERATOR._replace(method="operator key")
# A client without credentials, if the document defines no users.
ANONYMOUS: Final = Identity(Principal("anonymous"), "none", "")

_HASH: Final = re.compile(r"(?<=\spassword=).*|(?<=\skey=[0-9a-f]{16}):.*")  # in the line of a user
_CHANGE_CHARS_MAX: Final = 8192


def is_grant(line: str) -> bool:
    """Whether a line of the document is a grant. Others are users, quotas, the content policy, comments, or empty."""
    is_other = line.lstrip().startswith("#") or is_user_line(line) or is_limit_line(line) or is_policy_line(line)
    return bool(line.strip()) and not (is_other or is_signer_line(line) or tenant_in(line))


def describe_change(old: str, new: str) -> str:
    """The lines that a new version of the document adds and removes, for a log: without comments and hashes."""
    before, after = dict.fromkeys(lines_of(old)), dict.fromkeys(lines_of(new))
    changed = [f"+ {line}" for line in after if line not in before] + [f"- {line}" for line in before if line not in after]
    shown = "\n".join(_HASH.sub("", line) for line in changed if not line[2:].lstrip().startswith("#"))
    return hide_owner_tokens(shown[:_CHANGE_CHARS_MAX])


class Policy:
    """One version of the document. A change creates a new object."""

    def __init__(self, text: str, tokens: AccessTokens | None = None) -> None:
        """Raises INVALID_REQUEST with the number of a wrong line."""
        if len(text.encode()) > ACCESS_DOCUMENT_BYTES_MAX:
            raise error("PAYLOAD_TOO_LARGE", size=len(text.encode()), limit=ACCESS_DOCUMENT_BYTES_MAX)
        lines = list(lines_of(text))
        self.text = text
        self.identities = Identities(lines, tokens)
        self.quotas = Quotas(lines)
        self.checks = Checks(lines)
        self.signers = Signers(lines)
        self.tenants = frozenset(filter(None, map(tenant_in, lines)))
        self.grants = Grants(_grants(lines), self.tenants)


def _grants(lines: list[str]) -> Iterator[Grant]:
    for number, line in enumerate(lines, 1):
        try:
            if is_grant(line):
                yield parse_grant(line)
        except Mq9Error as failure:
            raise error("INVALID_REQUEST", reason=f"line {number}: {failure.text.partition(': ')[2]}") from None
