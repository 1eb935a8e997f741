"""The kinds of content that mq9 knows: expressions in the syntax of RE2, checksums, and the first bytes of files."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from mq9.limits import OWNER_TOKEN_CHARS_MAX, OWNER_TOKEN_CHARS_MIN
from mq9.policy.texts import is_json


class TextKind(NamedTuple):
    """A kind that is found in text. If a group of the expression matches, it is the candidate, and the rest is its boundary."""

    expression: str
    # also gets the text before the candidate
    is_real: Callable[[bytes, bytes], bool] = lambda _candidate, _before: True
    overlap_bytes: int = 0  # the end of a finding that can be the boundary of the next one


# People and word processors put these between groups: a space, a hyphen, and their typographic forms.
_SPACE: Final = r"[ \-\x{a0}\x{2009}\x{202f}\x{2010}-\x{2013}]"
_SEPARATORS: Final = re.compile(rb"[^0-9A-Za-z]")

# --- Cards ------------------------------------------------------------------------------------------------------------

# The first four digits, and the lengths (ISO/IEC 7812). Visa cards with 13 digits are not issued any more, and look like the
# article numbers of Germany and Japan.
_ISSUERS: Final = {
    r"4\d{3}": (19, 16),  # Visa
    r"5[1-5]\d\d|222[1-9]|22[3-9]\d|2[3-6]\d\d|27[01]\d|2720": (16,),  # Mastercard
    r"3[47]\d\d": (15,),  # American Express
    r"30[0-5]\d|3[689]\d\d": (16, 14),  # Diners Club
    r"352[89]|35[3-8]\d": (19, 16),  # JCB
    r"6011|64[4-9]\d|6[25]\d\d": (19, 16),  # Discover and UnionPay
    r"220[0-4]": (16,),  # Mir
    r"5018|5020|5038|5893|6304|6759|676[1-3]": (19, 16),  # Maestro
}
# after the first
_CARD_GROUPS: Final = {
    14: ((6, 4), (4, 4, 2)),
    15: ((6, 5), (4, 4, 3)),
    16: ((4, 4, 4),),
    19: ((4, 4, 4, 3),),
}
_CARD_GAP: Final = rf"(?:{_SPACE}{{1,3}}|\.)"
# the sum of the digits of twice the digit
_DOUBLED: Final = bytes.maketrans(b"0123456789", b"0246813579")
_ends_inside_iban: Final = re.compile(rb"[A-Z]{2}\d\d(?: \w{4})* \Z").search

# A comma between digits is a decimal comma, unless the text before it is a field of CSV.
_FIELD_DIGITS: Final = 7
_CSV_FIELDS: Final = (
    rf"\d{{{_FIELD_DIGITS}}}",
    r"(?:[,.\[{/_#]|\w-|\d:)\d+",  # after another field, or the end of a price, a date or a time
    # the end of a word, but not of an escape or of a colour
    r"(?:(?:^|[^\\\d\[])[A-Za-z]|\d[A-Za-ln-z])\d+",
    r""",[A-Za-z][^,;"\\\t\n]*\n?\d""",  # the end of a text, or the header before the row 0
)


def _card_expression() -> str:
    grouped, plain = [], []
    for first, lengths in _ISSUERS.items():
        groups = [
            "".join(rf"{_CARD_GAP}\d{{{size}}}" for size in sizes)
            for length in lengths
            for sizes in _CARD_GROUPS[length]
        ]
        grouped.append(f"(?:{first})(?:{'|'.join(groups)})")
        plain.append(
            f"(?:{first})(?:" + "|".join(rf"\d{{{length - 4}}}" for length in lengths) + ")"
        )
    # A card is no part of a word or of a decimal number.
    in_groups, digits, end = (
        f"({'|'.join(grouped)})",
        f"({'|'.join(plain)})",
        r"(?:$|[^0-9A-Za-z.]|\.(?:$|\D))",
    )
    places = (
        rf"(?:^|[^0-9A-Za-z.]|(?:^|\D)\.){in_groups}{end}",
        rf"(?:^|[^0-9A-Za-z.,;\t]|(?:^|\D)[.,]|(?:{'|'.join(_CSV_FIELDS)}),){digits}{end}",
        rf"[;\t]{digits}(?:$|[^0-9A-Za-z.,]|[.,](?:$|\D))",
        rf",{digits},\S",
        rf"(?:^|[\r\n(])[1-9]\d*,{digits}(?:$|[^0-9A-Za-z.;\t\\]|\\[rn])",  # after the id of a row
    )
    return "|".join(places)


def _has_luhn_checksum(digits: bytes) -> bool:
    return (
        sum(digits[::-2] + digits[-2::-2].translate(_DOUBLED)) - ord("0") * len(digits)
    ) % 10 == 0


def _is_card(candidate: bytes, before: bytes) -> bool:
    digits = _SEPARATORS.sub(b"", candidate)
    has_code = len(digits) == 19 and digits != candidate  # the last group can be the security code
    return (
        _has_luhn_checksum(digits) or (has_code and _has_luhn_checksum(digits[:16]))
    ) and not _ends_inside_iban(before)


# --- IBANs ------------------------------------------------------------------------------------------------------------

# The countries by the length of their numbers, from release 101 of the IBAN registry.
_COUNTRIES: Final = {
    15: "NO",
    16: "BE",
    18: "DK FI FK FO GL NL SD",
    19: "MK SI",
    20: "AT BA EE KZ LT LU MN XK",
    21: "CH HR LI LV",
    22: "BG BH CR DE GB GE IE ME RS VA",
    23: "AE GI IL IQ OM SO TL",
    24: "AD CZ ES MD PK RO SA SE SK TN VG",
    25: "LY PT ST",
    26: "IS TR",
    27: "BI DJ FR GR IT MC MR SM",
    28: "AL AZ BY CY DO GT HN HU LB NI PL SV",
    29: "BR EG PS QA UA",
    30: "JO KW MU YE",
    31: "MT SC",
    32: "LC",
    33: "RU",
}


def _iban_expression() -> str:
    """All letters are capital or all are small, which base64 rarely has. Each country has its own groups."""
    numbers = []
    for length, countries in _COUNTRIES.items():
        for letters, codes in (("A-Z", countries), ("a-z", countries.lower())):
            numbers.append(
                rf"(?:{codes.replace(' ', '|')}) ?\d\d(?:{_SPACE}?[0-9{letters}]){{{length - 4}}}"
            )
    return rf"\b(?:IBAN)?({'|'.join(numbers)})\b"


def _is_iban(candidate: bytes, _before: bytes) -> bool:
    """ISO 13616: with the first four characters at the end, and letters as 10 to 35, the remainder by 97 is 1."""
    number = _SEPARATORS.sub(b"", candidate).decode()
    is_no_sentence = 4 * sum(map(str.isdigit, number)) > len(number)
    return (
        is_no_sentence
        and int("".join([str(int(each, 36)) for each in number[4:] + number[:4]])) % 97 == 1
    )


# --- Secrets ----------------------------------------------------------------------------------------------------------

_KEYS: Final = (
    r"A[KS]IA[0-9A-Z]{16}\b",  # AWS
    r"gh[oprsu]_[0-9A-Za-z]{36,}",  # GitHub
    r"github_pat_\w{40,}",
    r"glpat-[\w-]{20,}",  # GitLab
    r"(?:xox[abeprs]|xapp)-\d+-[\w-]{10,}",  # Slack
    r"AIza[\w-]{35}",  # Google
    r"sk-(?:proj|svcacct|admin|ant)-[\w-]{40,}",  # OpenAI and Anthropic
    r"sk-[0-9A-Za-z]{32,}",
    r"[rs]k_live_[0-9A-Za-z]{24,}",  # Stripe
    r"npm_[0-9A-Za-z]{36}\b",
    r"hf_[0-9A-Za-z]{34}\b",  # Hugging Face
    r"S[AOU][2-7A-Z]{56}\b",  # the seed of an nkey
    r"mq9_[0-9a-f]{16}_[0-9a-f]{64}",  # an API key
    r"mq9(?:key|operator)_[\w-]{40,}",  # a key for encryption, and that of the operator
)
_PRIVATE_KEY: Final = r"-----BEGIN [0-9A-Z ]{0,20}PRIVATE KEY"
# The name of a file continues with its ending, or with another `~`. After a token, only a subject continues.
_TOKEN: Final = rf"~[\w-]{{{OWNER_TOKEN_CHARS_MIN},{OWNER_TOKEN_CHARS_MAX}}}"
_OWNER_TOKEN: Final = (
    rf"\b[0-9a-z_]+{_TOKEN}(?:$|[^\w.~-]|\.(?:$|\W|[A-Z][a-z]))|\$mq9\.[\w.-]+{_TOKEN}\."
)
_ends_in_path: Final = re.compile(rb"[/\\~][\w.-]*\Z").search
_has_word: Final = re.compile(rb"[~_-][A-Z]?[a-z]{4,}(?:[_-]|\W*\Z)").search
_is_mixed: Final = re.compile(rb"(?:[a-z0-9][A-Z].*){3}").search
_has_digit: Final = re.compile(rb"\d").search
_is_placeholder: Final = re.compile(rb"(?i)x{12}|0{12}|EXAMPLE").search


def _is_secret(candidate: bytes, before: bytes) -> bool:
    """Manuals contain keys with placeholders, and paths can contain `~` and words."""
    if _is_placeholder(candidate):
        return False
    _, tilde, token = candidate.partition(b"~")
    if not tilde or _is_mixed(token):
        return not (tilde and before.endswith(b"~"))
    return _has_digit(token) is not None and not (
        _has_word(tilde + token) and _ends_in_path(before)
    )


def _is_email(candidate: bytes, _before: bytes) -> bool:
    # logo@2x.png
    return not candidate.lower().endswith((b".png", b".jpg", b".jpeg", b".gif", b".svg", b".webp"))


TEXT_KINDS: Final = {
    "card": TextKind(_card_expression(), _is_card, _FIELD_DIGITS),
    "iban": TextKind(_iban_expression(), _is_iban),
    "secret": TextKind(rf"\b(?:{'|'.join(_KEYS)})|{_PRIVATE_KEY}|{_OWNER_TOKEN}", _is_secret),
    "email": TextKind(
        r"[\w\x{c0}-\x{17f}+-]@(?:[0-9A-Za-z\x{c0}-\x{17f}-]+\.)+[A-Za-z]{2,}\b", _is_email
    ),
}

# --- Files ------------------------------------------------------------------------------------------------------------

# ELF, Mach-O, Java, WebAssembly, and scripts.
_PROGRAMS: Final = (
    b"\x7fELF",
    b"\xcf\xfa\xed\xfe",
    b"\xce\xfa\xed\xfe",
    b"\xca\xfe\xba\xbe",
    b"\0asm",
    b"#!/",
    b"#! /",
)
# zip (also the documents of office programs), gzip, xz, Zstandard, 7z and RAR.
_ARCHIVES: Final = (
    b"PK\3\4",
    b"PK\5\6",
    b"\x1f\x8b\x08",
    b"\xfd7zXZ\0",
    b"\x28\xb5\x2f\xfd",
    b"7z\xbc\xaf\x27\x1c",
    b"Rar!\x1a\7",
)
_is_bzip2: Final = re.compile(rb"BZh[1-9]1AY&SY").match


def _is_program(payload: bytes) -> bool:
    """Programs for Windows begin with two letters, which a text can have too."""
    return payload.startswith(_PROGRAMS) or (payload.startswith(b"MZ") and b"\0" in payload[:64])


def _is_archive(payload: bytes) -> bool:
    is_tar = payload[257:262] == b"ustar" and b"\0" in payload[:257]
    return payload.startswith(_ARCHIVES) or is_tar or _is_bzip2(payload) is not None


# The kinds of whole payloads.
FILE_KINDS: Final[dict[str, Callable[[bytes], bool]]] = {
    "program": _is_program,
    "archive": _is_archive,
    "not-json": lambda payload: not is_json(payload),
    "any": lambda _: True,
}
