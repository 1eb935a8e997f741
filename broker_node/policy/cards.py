"""Finds the numbers of payment cards.

One in ten numbers has a valid Luhn checksum, so the checksum alone cannot tell a card from an id.
The less its shape says about a number, the more its surroundings must say:

- In the groups of a card, it needs the prefix and the length of an issuer.
- Without groups, it needs the same, and 14 to 16 digits, because most 64-bit ids have 19.
  It must not be one of a list of ids.
- After a word such as "card", it can have 12 to 19 digits, and a rare or retired prefix.

With groups, a card has 14 to 19 digits. Without groups, it can also be written as
`4111111111111111.0` or `4.111111111111111E15`. After a word, it follows within 32 characters, and
is not called `id`.
"""

import re
from typing import Final

from broker_node.policy.forms import SPACE, Candidate, Form, TextKind

# The first four digits, and the lengths (ISO/IEC 7812). Visa cards with 13 digits are not issued
# any more, and look like the article numbers of Germany and Japan.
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
_CARD_GAP: Final = rf"(?:{SPACE}{{1,3}}|\.)"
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


_UNGROUPED_DIGITS_MAX: Final = 16
# A card is no part of a word or of a decimal number. Protobuf writes whole numbers with `.0`.
_END: Final = r"(?:\.0)?(?:$|[^0-9A-Za-z.]|\.(?:$|\D))"

_WORDS: Final = (
    "(?:credit|debit|payment|bank|master)?cards?|ccn?|pan|visa|maestro|amex|jcb|diners|unionpay"
    "|(?:kredit)?karten?|carte|carta|cartão|tarjeta"
)
# `card_number` names a card, and `card_id` or `cardinality` do not. The number follows in the same
# clause or field.
_NAME: Final = (
    rf"(?:(?i:(?:^|[^a-z])(?:{_WORDS})(?:[_-]?(?:number|nummer|num|no|nr))?)|卡号|カード番号)"
    r"(?:[^\w,;{}](?:[^\d,;{}]{0,30}[^\w,;{}])?)?"
)
# Timestamps begin with 17 or 20, and no card does.
_ANY_PREFIX: Final = r"(?:[3-6]\d{3}|2[2-7]\d\d|2131|1800|0604)"


def _ungrouped_number() -> str:
    return "|".join(
        rf"(?:{prefix})\d{{{length - 4}}}"
        for prefix, lengths in _ISSUERS.items()
        for length in lengths
        if length <= _UNGROUPED_DIGITS_MAX
    )


def _grouped_expression() -> str:
    numbers = []
    for prefix, lengths in _ISSUERS.items():
        groups = [
            "".join(rf"{_CARD_GAP}\d{{{size}}}" for size in sizes)
            for length in lengths
            for sizes in _CARD_GROUPS[length]
        ]
        numbers.append(f"(?:{prefix})(?:{'|'.join(groups)})")
    return rf"(?:^|[^0-9A-Za-z.]|(?:^|\D)\.)({'|'.join(numbers)}){_END}"


def _ungrouped_expression() -> str:
    digits = f"({_ungrouped_number()})"
    places = (
        rf"(?:^|[^0-9A-Za-z.,;\t]|(?:^|\D)[.,]|(?:{'|'.join(_CSV_FIELDS)}),){digits}{_END}",
        rf"[;\t]{digits}(?:$|[^0-9A-Za-z.,]|[.,](?:$|\D))",
        rf",{digits},\S",
        rf"(?:^|[\r\n(])[1-9]\d*,{digits}(?:$|[^0-9A-Za-z.;\t\\]|\\[rn])",  # after the id of a row
    )
    return "|".join(places)


def _named_expression() -> str:
    groups = rf"(?:{SPACE}\d{{3,6}}){{2}}(?:{SPACE}\d{{1,4}})?"
    # A longer number in groups is not read in part.
    grouped_end = r"(?:$|[^0-9A-Za-z -]|[ -](?:$|\D))"
    return rf"{_NAME}(?:({_ANY_PREFIX}\d{{8,15}}){_END}|({_ANY_PREFIX}{groups}){grouped_end})"


_is_ungrouped_number: Final = re.compile(_ungrouped_number().encode()).fullmatch


def _has_luhn_checksum(digits: bytes) -> bool:
    return (
        sum(digits[::-2] + digits[-2::-2].translate(_DOUBLED)) - ord("0") * len(digits)
    ) % 10 == 0


def _is_grouped_card(candidate: Candidate) -> bool:
    if _ends_inside_iban(candidate.before):
        return False
    digits = candidate.compact
    may_end_with_security_code = len(digits) == 19
    return _has_luhn_checksum(digits) or (
        may_end_with_security_code and _has_luhn_checksum(digits[:16])
    )


def _is_named_card(candidate: Candidate) -> bool:
    digits = candidate.compact
    is_id = candidate.field.lower() == b"id" or candidate.field.endswith(b"Id")
    return len(digits) >= 12 and not is_id and _has_luhn_checksum(digits)


def _is_card_with_exponent(candidate: Candidate) -> bool:
    """Return whether the candidate is a card number in scientific notation.

    Java and spreadsheets write a card number as 4.111111111111111E15, without trailing zeros.
    """
    mantissa, _, exponent = candidate.text.lower().partition(b"e")
    digits = mantissa.replace(b".", b"").ljust(int(exponent) + 1, b"0")
    is_whole = len(digits) == int(exponent) + 1
    return is_whole and _is_ungrouped_number(digits) is not None and _has_luhn_checksum(digits)


CARD: Final = TextKind(
    (
        Form(_grouped_expression(), _is_grouped_card, _FIELD_DIGITS),
        Form(
            _ungrouped_expression(),
            lambda candidate: _has_luhn_checksum(candidate.text),
            _FIELD_DIGITS,
            resembles_ids=True,
        ),
        Form(_named_expression(), _is_named_card),
        Form(
            r"(?:^|[^\w.-])([2-6]\.\d{11,15}[eE]\+?1[3-5])\b",
            _is_card_with_exponent,
            resembles_ids=True,
        ),
    ),
    # Four digits reveal only the issuer, and are often a year.
    beginning=rf"\d{{4}}(?:{_CARD_GAP}?\d){{1,15}}{_CARD_GAP}?",
)
