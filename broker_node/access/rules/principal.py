"""The client as access control sees it: what it sent, and who it is."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from mq9.common.config.limits import PRINCIPAL_CHARS_MAX

# words with a meaning at the begin of a line
_RESERVED: Final = frozenset(("anyone", "user", "limit"))
# A token can name its one group with a text of several words. Its user is then also in a group with
# this prefix for each word, to which only `never` lines apply. No line can name such a group.
WORD_PREFIX: Final = "$word:"
# The group of a user whose token says that it does not list all groups.
UNKNOWN_GROUPS: Final = "$unknown"


class Principal(NamedTuple):
    """An authenticated client."""

    name: str
    groups: frozenset[str] = frozenset()

    @property
    def grantees(self) -> set[str]:
        """The first words of the grants that apply to the client."""
        return {"anyone", self.name, *(f"group:{group}" for group in self.groups)}


class Author(NamedTuple):
    """A client whose request causes later messages, which need its grants.

    These are dead letters, and the events of a task.
    """

    name: str  # of its user
    groups: frozenset[str]
    address: str  # IP address


OPERATOR_NAME: Final = "$operator"  # no user can have it
# the account of the broker itself and of its operator, who have no quotas
NO_ACCOUNT: Final = Principal("")


class Actor(NamedTuple):
    """A client as the audit log names it."""

    name: str  # of its user; empty if it has not authenticated
    method: str  # how it has authenticated, as in `Identity`
    address: str  # IP address and port


NO_ACTOR: Final = Actor("", "", "")


class Identity(NamedTuple):
    """A principal, and the credential that proves it.

    It contains no secret, so logs may contain it.
    """

    principal: Principal
    method: str  # password, key, nkey, certificate or token
    credential: (
        # which one: the salt of a password, the ID of an API key, an nkey, a name in a certificate,
        # a key of the issuer
        str
    )
    expires_ms: int = 0  # 0: never


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Credentials:
    """What a client sent in CONNECT, the nonce that it had to sign, and its certificate.

    Missing parts are empty.
    """

    user: str = ""
    password: str = ""
    auth_token: str = ""
    nkey: str = ""
    jwt: str = ""  # of a client with a `.creds` file
    sig: str = ""
    nonce: str = ""
    # verified by the TLS layer, in the format of ssl.SSLSocket.getpeercert()
    certificate: Mapping[str, Any] | None = None


def is_name(text: str) -> bool:
    """Whether a user or a group may have this name.

    Lines separate words with spaces, and logs contain names.
    """
    is_word = 0 < len(text) <= PRINCIPAL_CHARS_MAX and text.isprintable() and " " not in text
    return is_word and text not in _RESERVED and not text.startswith(("group:", "peer:", "#", "$"))


def is_grantee(who: str) -> bool:
    """Whether this is the name of a user, or `group:NAME`.

    The name of a group can contain spaces, because identity providers choose it.
    """
    if not who.startswith("group:"):
        return is_name(who)
    group = who.removeprefix("group:")
    return group == group.strip() and is_name(group.replace(" ", "_"))


def unquoted(name: str) -> str:
    """Return the name of a group without the double quotes around it."""
    is_quoted = len(name) > len('""') and name[0] == name[-1] == '"'
    return name[1:-1] if is_quoted else name


def grantee_in(word: str) -> str:
    """Return the grantee that a word of a line names, such as `group:"Former admins"`."""
    if not word.startswith("group:"):
        return word
    return f"group:{unquoted(word.removeprefix('group:'))}"


def word_for(grantee: str) -> str:
    """Return a grantee as a line must write it."""
    if not grantee.startswith("group:") or " " not in grantee:
        return grantee
    return f'group:"{grantee_in(grantee).removeprefix("group:")}"'
