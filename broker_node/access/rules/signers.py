"""The lines of the access document about signed cards.

They say whose keys count, and which agents need a signature.

trust    acme   did:web:acme.example   from=group:payments,peer:east
require  pay.>  signed by acme
"""

import re
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from broker_node.access.rules.principal import is_name
from broker_node.policy.checks import tokens_of
from mq9.access.lines import Line, lines_of_kind
from mq9.common.config.limits import GRANT_CHARS_MAX, SIGNER_LINES_MAX
from mq9.common.config.settings import is_local
from mq9.nats.subjects import matches_tokens

if TYPE_CHECKING:
    from mq9.access.public_keys import PublicKey

_SIGNER: Final = r"[\w.@-]{1,64}"
_TRUST: Final = re.compile(rf"trust ({_SIGNER}) (\{{.*\}}|\S+)(?: from ?= ?(.+))?")
_REQUIRE: Final = re.compile(r"require (?:\$agents\.)?(\S+) signed(?: by (.+))?")
_DID_WEB: Final = re.compile(r"did:web:([A-Za-z0-9.-]+(?:%3[Aa][0-9]+)?)((?>:[\w.%-]+)*+)")
_NEGATIONS: Final = ("not", "never", "except", "but", "without", "unless")
_OTHER_COMMENTS: Final = ("//", "/*", ";", "--", "(")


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


class Signers:
    """All `trust` and `require` lines of one version of the access document."""

    def __init__(self, lines: Iterable[str]) -> None:
        """Read the `trust` and `require` lines, and ignore all others.

        Raises INVALID_REQUEST with the number of a wrong line.
        """
        self.trusted: list[Trust] = []
        self.requirements: list[Requirement] = []
        # lines of which only a part counts, each with the explanation
        self.unclear: list[tuple[Line, str]] = []
        for line in lines_of_kind(lines, "trust", "require"):
            try:
                self._add(line)
            except ValueError as failure:
                raise line.invalid(failure) from None

    def __bool__(self) -> bool:
        return bool(self.trusted or self.requirements)

    def _add(self, line: Line) -> None:
        text = " ".join(line.words)
        if (
            len(self.trusted) + len(self.requirements) == SIGNER_LINES_MAX
            or len(text) > GRANT_CHARS_MAX
        ):
            raise ValueError(
                f"at most {SIGNER_LINES_MAX} trust and require lines of {GRANT_CHARS_MAX} characters"
            )
        if line.kind == "trust":
            self.trusted.append(self._trust(line, text))
        else:
            self.requirements.append(self._requirement(line, text))

    def _trust(self, line: Line, text: str) -> Trust:
        found = _TRUST.fullmatch(text)
        if found is None:
            raise ValueError(
                "write trust SIGNER KEYS [from=USER,...], for example: trust acme did:web:acme.example"
            )
        signer, source, presenters = (
            found[1],
            found[2],
            self._names(line, found[3] or "anyone", _ends_presenters),
        )
        for who in presenters - {"anyone"}:
            if not is_name(who.removeprefix("group:").removeprefix("peer:")):
                raise ValueError(
                    f"from={who}: write the name of a user, group:NAME, peer:NAME or anyone"
                )
        if not source.startswith(("{", "did:key:")):
            return Trust(signer, source, _url(source), (), presenters)
        from mq9.access.public_keys import keys_in_line, unusable_key  # noqa: PLC0415  # its libraries take long to import

        keys = keys_in_line(source)
        if problem := unusable_key(source):
            self.unclear.append((line, problem))
        return Trust(signer, source, "", keys, presenters)

    def _requirement(self, line: Line, text: str) -> Requirement:
        found = _REQUIRE.fullmatch(text)
        if found is None or not (where := tokens_of(found[1])):
            raise ValueError(
                "write require NAMES signed [by SIGNER,...] with one name or pattern, for example: require pay.> signed"
            )
        return Requirement(text, where, self._names(line, found[2] or "", _ends_signers))

    def _names(self, line: Line, text: str, is_end: Callable[[str], bool]) -> frozenset[str]:
        """The names in a list.

        Words after them, such as `// never by partner`, must not count as further names.
        """
        words = text.replace(",", " ").split()
        end = next((number for number, word in enumerate(words) if is_end(word)), len(words))
        if end < len(words):
            self.unclear.append(
                (
                    line,
                    f"`{words[end]}` is no name: separate names with commas, and begin a comment with ` #`",
                )
            )
        return frozenset(words[: max(end, 1)])  # an empty list would mean all signers

    def unmet(self, names: Iterable[str], signers: tuple[str, ...]) -> Requirement | None:
        """A line that applies to one of these names, and for which these signers are not enough."""
        tokens = [name.encode().split(b".") for name in names]
        applying = (
            line
            for line in self.requirements
            if any(matches_tokens(line.where, each) for each in tokens)
        )
        return next(
            (line for line in applying if set(signers).isdisjoint(line.signers or signers)), None
        )


def _ends_presenters(word: str) -> bool:
    return word.lower() in _NEGATIONS or word.startswith(_OTHER_COMMENTS)


def _ends_signers(word: str) -> bool:
    """Return whether a word ends a list of signers.

    `and` ends the list, because one signer is enough and `and` would suggest that all must sign.
    """
    return _ends_presenters(word) or word.lower() == "and" or not re.fullmatch(_SIGNER, word)


def _url(source: str) -> str:
    """Return the URL of the keys for a `did:web` or a URL. Raises ValueError if it is unusable."""
    if did := _DID_WEB.fullmatch(source):
        source = f"https://{unquote(did[1])}{did[2].replace(':', '/') or '/.well-known'}/did.json"
    url = urlsplit(source)
    if url.scheme not in ("http", "https") or not url.hostname or url.port == 0:
        raise ValueError(
            "the keys must be did:key:..., did:web:HOST, the https:// URL of a key set, or a public JWK"
        )
    if "@" in url.netloc or (url.scheme == "http" and not is_local(url.hostname)):
        raise ValueError("the URL of a key set must begin with https:// and contain no password")
    return source
