"""Finds phone numbers and US social security numbers.

Neither has a checksum. So digits count only in the usual notation, or after a word that names them.
"""

import re
from typing import Final

from broker_node.policy.forms import SPACE, Candidate, Form, TextKind

# The number is no part of a word, of a decimal number, or of a longer id with hyphens.
_START: Final = r"(?:^|[^\w.+/-])"
_END: Final = r"(?:$|[^\w.-]|[.-](?:$|\D))"

# --- Phone numbers --------------------------------------------------------------------------------

_PHONE_GAP: Final = rf"(?:{SPACE}|[./()]){{0,2}}"
_PHONE_END: Final = rf"(?:x\d{{1,6}})?{_END}"  # with an extension
_PHONE_WORD: Final = (
    r"(?i:(?:^|[^a-z])(?:(?:tele)?phone|tel|mobile|fax|call (?:me|us)(?: at| on)?)"
    r"(?:[ _]?(?:number|no))?(?: is)?)"
)
_is_date: Final = re.compile(rb"\d{4}-\d\d-\d\d|\d\d[./]\d\d[./]\d{4}").match


def _is_in_numbering_plan(candidate: Candidate) -> bool:
    """Whether the country of the number assigns it. Without `+`, that is North America."""
    import phonenumbers  # noqa: PLC0415  # a package of the server, which only this kind needs

    try:
        number = phonenumbers.parse(candidate.text.decode(), "US")
    except phonenumbers.NumberParseException:
        return False
    return phonenumbers.is_valid_number(number)


_INTERNATIONAL: Final = Form(
    rf"{_START}(\+[1-9](?:{_PHONE_GAP}\d){{6,14}}){_PHONE_END}", _is_in_numbering_plan
)
_NORTH_AMERICAN: Final = Form(
    rf"{_START}((?:1[ .-])?(?:\([2-9]\d\d\) ?|[2-9]\d\d[.-])[2-9]\d\d[.-]\d{{4}}){_PHONE_END}",
    _is_in_numbering_plan,
)
_NAMED_PHONE: Final = Form(
    rf"""{_PHONE_WORD}[\s"':=.#]{{1,6}}(\+?\(?\d(?:{_PHONE_GAP}\d){{6,14}}){_PHONE_END}""",
    lambda candidate: not _is_date(candidate.text),
)
PHONE: Final = TextKind(
    (_INTERNATIONAL, _NORTH_AMERICAN, _NAMED_PHONE),
    beginning=rf"\d(?:{_PHONE_GAP}\d){{0,14}}{_PHONE_GAP}",
)

# --- Social security numbers ----------------------------------------------------------------------

_SSN_WORD: Final = r"(?i:(?:^|[^a-z])(?:ssn|social[ _]?security)(?:[ _]?(?:number|no))?(?: is)?)"
_HYPHEN: Final = r"[\-\x{2010}-\x{2013}]"


def _is_ssn(candidate: Candidate) -> bool:
    """Whether the digits can be a social security number.

    No part is zero, and the areas 666 and 900 to 999 are never assigned.
    """
    digits = candidate.compact
    area, group, serial = int(digits[:3]), int(digits[3:5]), int(digits[5:])
    return 0 < area < 900 and area != 666 and group > 0 and serial > 0


_GROUPED_SSN: Final = Form(rf"{_START}(\d{{3}}{_HYPHEN}\d\d{_HYPHEN}\d{{4}}){_END}", _is_ssn)
_NAMED_SSN: Final = Form(
    rf"""{_SSN_WORD}[\s"':=.#]{{1,6}}(\d{{3}}{SPACE}?\d\d{SPACE}?\d{{4}})(?:\.0)?{_END}""", _is_ssn
)
SSN: Final = TextKind((_GROUPED_SSN, _NAMED_SSN), beginning=rf"\d(?:{SPACE}?\d){{0,8}}{SPACE}?")
