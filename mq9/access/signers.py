"""The lines of the access document about signed cards: whose keys count, and which agents need a signature.

trust    acme   did:web:acme.example   from=group:payments,peer:east
require  pay.>  signed by acme
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from mq9.access.principal import is_name
from mq9.errors import error
from mq9.limits import GRANT_CHARS_MAX, SIGNER_LINES_MAX
from mq9.policy.checks import matches, tokens_of
from mq9.settings import is_local

if TYPE_CHECKING:
    from mq9.access.public_keys import PublicKey

_TRUST: Final = re.compile(r"trust ([\w.@-]{1,64}) (\{.*\}|\S+)(?: from ?= ?(.+))?")
_REQUIRE: Final = re.compile(r"require (?:\$agents\.)?(\S+) signed(?: by (.+))?")
_DID_WEB: Final = re.compile(r"did:web:([A-Za-z0-9.-]+(?:%3[Aa][0-9]+)?)((?::[\w.%-]+)*+)")


class Trust(NamedTuple):
    """One `trust` line. It has either keys, or the URL of a document with keys."""

    signer: str
    source: str  # as in the line
    url: str
    keys: tuple[PublicKey, ...]
    presenters: frozenset[str]  # users, groups and peers from which the cards of the signer count


class Requirement(NamedTuple):
    """One `require` line."""

    text: str
    where: tuple[bytes, ...]
    signers: frozenset[str]  # empty: each trusted one


def is_signer_line(line: str) -> bool:
    """Whether a line of the access document is about signed cards. Users can have the names `trust` and `require`."""
    first, second = (*line.split(None, 2), "", "")[:2]
    return first in ("trust", "require") and second not in ("may", "never")


class Signers:
    """All `trust` and `require` lines of one version of the access document."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Ignores all other lines. Raises INVALID_REQUEST with the number of a wrong line."""
        self.trusted: list[Trust] = []
        self.requirements: list[Requirement] = []
        for number, line in enumerate(lines, 1):
            try:
                if is_signer_line(line):
                    self._add(" ".join(line.split()))
            except ValueError as failure:
                raise error("INVALID_REQUEST", reason=f"line {number}: {failure}") from None

    def __bool__(self) -> bool:
        return bool(self.trusted or self.requirements)

    def _add(self, line: str) -> None:
        if len(self.trusted) + len(self.requirements) == SIGNER_LINES_MAX or len(line) > GRANT_CHARS_MAX:
            raise ValueError(f"at most {SIGNER_LINES_MAX} trust and require lines of {GRANT_CHARS_MAX} characters")
        if line.startswith("trust"):
            self.trusted.append(_trust(line))
        else:
            self.requirements.append(_requirement(line))

    def unmet(self, names: Iterable[str], signers: tuple[str, ...]) -> Requirement | None:
        """A line that applies to one of these names, and for which these signers are not enough."""
        tokens = [name.encode().split(b".") for name in names]
        applying = (line for line in self.requirements if any(matches(line.where, each) for each in tokens))
        return next((line for line in applying if set(signers).isdisjoint(line.signers or signers)), None)


def _trust(line: str) -> Trust:
    found = _TRUST.fullmatch(line)
    if found is None:
        raise ValueError("write trust SIGNER KEYS [from=USER,...], for example: trust acme did:web:acme.example")
    signer, source, presenters = found[1], found[2], _names(found[3] or "anyone")
    for who in presenters - {"anyone"}:
        if not is_name(who.removeprefix("group:").removeprefix("peer:")):
            raise ValueError(f"from={who}: write the name of a user, group:NAME, peer:NAME or anyone")
    if not source.startswith(("{", "did:key:")):
        return Trust(signer, source, _url(source), (), presenters)
    from mq9.access.public_keys import keys_in_line  # noqa: PLC0415  # its libraries take long to import

    return Trust(signer, source, "", keys_in_line(source), presenters)


def _url(source: str) -> str:
    """Where the keys are published."""
    if did := _DID_WEB.fullmatch(source):
        source = f"https://{unquote(did[1])}{did[2].replace(':', '/') or '/.well-known'}/did.json"
    url = urlsplit(source)
    if url.scheme not in ("http", "https") or not url.hostname or url.port == 0:
        raise ValueError("the keys must be did:key:..., did:web:HOST, the https:// URL of a key set, or a public JWK")
    if "@" in url.netloc or (url.scheme == "http" and not is_local(url.hostname)):
        raise ValueError("the URL of a key set must begin with https:// and contain no password")
    return source


def _requirement(line: str) -> Requirement:
    found = _REQUIRE.fullmatch(line)
    if found is None or not (where := tokens_of(found[1])):
        raise ValueError("write require NAMES signed [by SIGNER,...] with one name or pattern, for example: require pay.> signed")
    return Requirement(line, where, _names(found[2] or ""))


def _names(text: str) -> frozenset[str]:
    return frozenset(text.replace(",", " ").split())
