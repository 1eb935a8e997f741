"""The access document of a broker or a cluster.

Each line has a user, a grant, a quota or a rule of the content policy.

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

import re
from collections.abc import Iterator
from typing import Final

from broker_node.access.rules.grants import Grant, Grants, parse_grant
from broker_node.access.rules.identities import AccessTokens, Identities
from broker_node.access.rules.principal import OPERATOR_NAME, Identity, Principal
from broker_node.access.rules.quotas import Quotas
from broker_node.access.rules.signers import Signers
from broker_node.policy.checks import Checks
from mq9.access.lines import lines_of_kind, read_line
from mq9.access.tenants import Names, names_in
from mq9.common.config.limits import ACCESS_DOCUMENT_BYTES_MAX
from mq9.common.files.text_files import lines_of
from mq9.errors import Mq9Error, error
from mq9.protocol.address import hide_owner_tokens

# A client with the credentials in the settings of the broker. It may do everything, so that it can
# write the document.
OPERATOR: Final = Identity(Principal(OPERATOR_NAME), "settings", "")
# A client with the key in the data directory, see operator_key.py. It may also do this if there is
# no document.
LOCAL_OPERATOR: Final = OPERATOR._replace(method="operator key")
# A client without credentials, if the document defines no users.
ANONYMOUS: Final = Identity(Principal("anonymous"), "none", "")

_HASH: Final = re.compile(r"(?<=\spassword=).*|(?<=\skey=[0-9a-f]{16}):.*")  # in the line of a user
_CHANGE_CHARS_MAX: Final = 8192


def is_grant(line: str) -> bool:
    """Whether a line of the document is a grant.

    Others are users, quotas, the content policy, comments, or empty.
    """
    return read_line(line).kind == "grant"


def describe_change(old: str, new: str) -> str:
    """The lines that a new version of the document adds and removes.

    The result is for a log, so it has no comments and hashes.
    """
    before, after = (
        dict.fromkeys(read_line(line).text for line in lines_of(text)) for text in (old, new)
    )
    changed = [f"+ {line}" for line in after if line not in before] + [
        f"- {line}" for line in before if line not in after
    ]
    shown = "\n".join(_HASH.sub("", line) for line in changed if line[2:])
    return hide_owner_tokens(shown[:_CHANGE_CHARS_MAX])


class Policy:
    """One version of the document. A change creates a new object."""

    def __init__(self, text: str, tokens: AccessTokens | None = None) -> None:
        """Parse the document. Raises INVALID_REQUEST with the number of a wrong line."""
        if len(text.encode()) > ACCESS_DOCUMENT_BYTES_MAX:
            raise error(
                "PAYLOAD_TOO_LARGE", size=len(text.encode()), limit=ACCESS_DOCUMENT_BYTES_MAX
            )
        lines = list(lines_of(text))
        self.text = text
        self.identities = Identities(lines, tokens)
        self.quotas = Quotas(lines)
        self.checks = Checks(lines)
        self.signers = Signers(lines)
        self.names = {names.tenant: names for names in _tenants(lines)}  # by tenant
        self.tenants = frozenset(self.names)
        self.grants = Grants(_grants(lines), self.tenants)

    def check_new_lines(self, previous: str) -> None:
        """Raise INVALID_REQUEST for an unclear line, unless the previous version has it too.

        This exception lets a stored document load.
        """
        for line, problem in self.signers.unclear:
            if line.text not in previous:
                raise line.invalid(problem)


def _tenants(lines: list[str]) -> Iterator[Names]:
    for line in lines_of_kind(lines, "tenant"):
        try:
            yield names_in(line.words)
        except Mq9Error as failure:
            raise line.invalid(failure.text.partition(": ")[2]) from None


def _grants(lines: list[str]) -> Iterator[Grant]:
    for line in lines_of_kind(lines, "grant"):
        try:
            yield parse_grant(line.text)
        except Mq9Error as failure:
            raise line.invalid(failure.text.partition(": ")[2]) from None
