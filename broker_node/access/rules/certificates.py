"""The names in a client certificate that can identify a user.

Their order is that of nats-server (`verify_and_map`): the e-mail addresses, the DNS names, the
URIs, and the distinguished name (DN) of the subject.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final

# a DN is a tuple of its attributes, because its text has many forms
Name = str | tuple[tuple[str, str], ...]

_KINDS: Final = ("email", "DNS", "URI")
_SHORT: Final = {  # names of OpenSSL -> names in the text of a DN (RFC 4514); others are the same
    "commonName": "CN",
    "countryName": "C",
    "domainComponent": "DC",
    "localityName": "L",
    "organizationName": "O",
    "organizationalUnitName": "OU",
    "stateOrProvinceName": "ST",
    "streetAddress": "STREET",
    "userId": "UID",
}
_ATTRIBUTE: Final = r" *([A-Za-z]+) *=((?:\\.|[^\\,+])*)"
_ATTRIBUTES: Final = re.compile(f"(?:^|[,+]){_ATTRIBUTE}").findall
_IS_DN: Final = re.compile(f"{_ATTRIBUTE}(?:[,+]{_ATTRIBUTE})*").fullmatch
_ESCAPED: Final = re.compile(rb"\\([0-9A-Fa-f]{2}|.)")


def names(certificate: Mapping[str, Any]) -> Iterator[Name]:
    """All names of a certificate in the format of `ssl.SSLSocket.getpeercert`."""
    alternatives = certificate.get("subjectAltName", ())
    for kind in _KINDS:
        yield from (name for other, name in alternatives if other == kind)
    yield _dn([attribute for part in certificate.get("subject", ()) for attribute in part])


def expires_ms(certificate: Mapping[str, Any]) -> int:
    """The end of the validity, in milliseconds since 1970."""
    end = datetime.strptime(certificate["notAfter"], "%b %d %H:%M:%S %Y %Z").replace(tzinfo=UTC)
    return int(end.timestamp() * 1000)


def parse_name(text: str) -> Name:
    """A name from a `user` line.

    `CN=gateway,O=Example` is a DN. As in nats-server, the order of its parts has no meaning.
    """
    return (
        _dn([(kind, _unescape(value)) for kind, value in _ATTRIBUTES(text)])
        if _IS_DN(text)
        else text
    )


def _dn(attributes: list[tuple[str, str]]) -> Name:
    return tuple(sorted((_SHORT.get(kind, kind).upper(), value) for kind, value in attributes))


def _unescape(value: str) -> str:
    r"""Decode the escapes in a value of a distinguished name.

    `\,` and `\2C` are both a comma. OpenSSL escapes non-ASCII characters as their UTF-8 bytes.
    """

    def character(match: re.Match[bytes]) -> bytes:
        return bytes.fromhex(match[1].decode()) if len(match[1]) == 2 else match[1]

    return _ESCAPED.sub(character, value.strip().encode()).decode(errors="replace")
