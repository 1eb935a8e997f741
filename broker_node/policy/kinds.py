"""The kinds of content that mq9 knows: RE2 expressions, checksums, and first bytes of files."""

import re
from collections.abc import Callable
from typing import Final

from broker_node.policy.cards import CARD
from broker_node.policy.forms import SPACE, Candidate, Form, TextKind
from broker_node.policy.personal import PHONE, SSN
from mq9.common.config.limits import OWNER_TOKEN_CHARS_MAX, OWNER_TOKEN_CHARS_MIN
from mq9.policy.texts import is_json

# --- IBANs ----------------------------------------------------------------------------------------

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


_UUID_CHARS: Final = 36
_has_uuid: Final = re.compile(rb"(?i)[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}").search
_is_hexadecimal: Final = re.compile(rb"[0-9A-Fa-f]+").fullmatch


def _iban_expression(*, is_complete: bool) -> str:
    """Return the expression for a complete IBAN, or for the beginning of one.

    The letters must be all upper case or all lower case, which is rare in base64.

    Each country has its own groups, so a space can be anywhere.
    """
    numbers = []
    for length, countries in _COUNTRIES.items():
        count = str(length - 4) if is_complete else f"0,{length - 4}"
        for letters, codes in (("A-Z", countries), ("a-z", countries.lower())):
            numbers.append(
                rf"(?:{codes.replace(' ', '|')}) ?\d\d(?:{SPACE}?[0-9{letters}]){{{count}}}"
            )
    return rf"\b(?:IBAN)?({'|'.join(numbers)})"


def _is_hexadecimal_id(candidate: Candidate) -> bool:
    """Return whether an apparent IBAN is a hexadecimal id.

    Ids can begin like the IBANs of AD, AE, BA, BE, DE and EE, which continue with digits only.
    """
    number = candidate.compact
    if not _is_hexadecimal(number):
        return False
    # Neither side is long enough for a whole UUID, so one that is found overlaps the candidate.
    reach = _UUID_CHARS - 1
    surroundings = candidate.before[-reach:] + candidate.text + candidate.after[:reach]
    return not number[2:].isdigit() or _has_uuid(surroundings) is not None


def _is_iban(candidate: Candidate) -> bool:
    number = candidate.compact.decode()
    is_sentence = 4 * sum(map(str.isdigit, number)) <= len(number)
    if is_sentence or _is_hexadecimal_id(candidate):
        return False
    # ISO 13616: the first four characters move to the end, and letters count as 10 to 35.
    return int("".join([str(int(each, 36)) for each in number[4:] + number[:4]])) % 97 == 1


_IBAN: Final = TextKind(
    (Form(rf"{_iban_expression(is_complete=True)}\b", _is_iban),),
    beginning=f"{_iban_expression(is_complete=False)}{SPACE}?",
)

# --- Secrets --------------------------------------------------------------------------------------

# The fixed prefix of each key, and its random part.
_KEYS: Final = {
    "A[KS]IA": r"[0-9A-Z]{16}\b",  # AWS
    "gh[oprsu]_": r"[0-9A-Za-z]{36,}",  # GitHub
    "github_pat_": r"\w{40,}",
    "glpat-": r"[\w-]{20,}",  # GitLab
    "(?:xox[abeprs]|xapp)-": r"\d+-[\w-]{10,}",  # Slack
    "AIza": r"[\w-]{35}",  # Google
    "sk-(?:proj|svcacct|admin|ant)-": r"[\w-]{40,}",  # OpenAI and Anthropic
    "sk-": r"[0-9A-Za-z]{32,}",
    "[rs]k_live_": r"[0-9A-Za-z]{24,}",  # Stripe
    "npm_": r"[0-9A-Za-z]{36}\b",
    "hf_": r"[0-9A-Za-z]{34}\b",  # Hugging Face
    "S[AOU][2-7A-Z]{6}": r"[2-7A-Z]{50}\b",  # the seed of an nkey
    "mq9_": r"[0-9a-f]{16}_[0-9a-f]{64}",  # an API key
    "mq9(?:key|operator)_": r"[\w-]{40,}",  # a key for encryption, and that of the operator
}
_PRIVATE_KEY: Final = r"-----BEGIN [0-9A-Z ]{0,20}PRIVATE KEY"
# The lines of a key can be indented, quoted, numbered or escaped. So all that follows its header
# can belong to it, up to the hyphens of its last line or, if it is cut off, the end of a sentence.
_PRIVATE_KEY_BODY: Final = r"-*(?:[^.-]|-[^-]|\.\S)*[.-]?"
_find_key_material: Final = re.compile(rb"[0-9A-Za-z+/]{24}").search
# The name of a file continues with its ending, or with another `~`. After a token, only a subject
# continues.
_TOKEN: Final = rf"~[\w-]{{{OWNER_TOKEN_CHARS_MIN},{OWNER_TOKEN_CHARS_MAX}}}"
_OWNER_TOKEN: Final = (
    rf"\b[0-9a-z_]+{_TOKEN}(?:$|[^\w.~-]|\.(?:$|\W|[A-Z][a-z]))|\$mq9\.[\w.-]+{_TOKEN}\."
)
_ends_in_path: Final = re.compile(rb"[/\\~][\w.-]*\Z").search
_has_word: Final = re.compile(rb"[~_-][A-Z]?[a-z]{4,}(?:[_-]|\W*\Z)").search
_is_mixed: Final = re.compile(rb"(?:[a-z0-9][A-Z].*){3}").search
_has_digit: Final = re.compile(rb"\d").search
_is_placeholder: Final = re.compile(rb"(?i)x{8}|0{12}|EXAMPLE|1234567890|abcdefghij").search
# as in YOUR_API_KEY
_has_three_words: Final = re.compile(
    rb"(?:[_-](?:[a-z]{3,12}|[A-Z]{3,12})){3}(?![0-9A-Za-z])"
).search


def _is_key(candidate: Candidate) -> bool:
    """Return whether a key looks random, unlike the words or sequences of a placeholder."""
    return not (_is_placeholder(candidate.text) or _has_three_words(candidate.text))


def _is_private_key(candidate: Candidate) -> bool:
    """Return whether key material follows a PEM header. Manuals often quote the header alone."""
    material = _find_key_material(candidate.after.partition(b"-----END")[0])
    return material is not None and not _is_placeholder(material[0])


def _is_owner_token(candidate: Candidate) -> bool:
    """Return whether the text after `~` is an owner token, and not a placeholder or a path."""
    token = candidate.text.partition(b"~")[2]
    if _is_placeholder(token):
        return False
    if _is_mixed(token):
        return not candidate.before.endswith(b"~")
    is_path = _has_word(b"~" + token) and _ends_in_path(candidate.before)
    return _has_digit(token) is not None and not is_path


_SECRET: Final = TextKind(
    (
        Form(rf"\b(?:{'|'.join(prefix + rest for prefix, rest in _KEYS.items())})", _is_key),
        Form(_PRIVATE_KEY, _is_private_key),
        Form(_OWNER_TOKEN, _is_owner_token),
    ),
    beginning=(
        rf"(?:\b(?:{'|'.join(_KEYS)})|\w~)[\w-]*"
        rf"|-----BEGIN[0-9A-Z ]{{0,32}}|{_PRIVATE_KEY}{_PRIVATE_KEY_BODY}"
    ),
)

# --- E-mail addresses -----------------------------------------------------------------------------

_LETTER: Final = r"0-9A-Za-z\x{c0}-\x{17f}"
# As in logo@2x.png and getty@tty1.service. None of these is a top-level domain.
_FILE_ENDINGS: Final = frozenset(
    b"png jpg jpeg gif svg webp avif ico pdf css js mjs json html txt yaml yml toml lock log tgz gz "
    b"jar patch service socket timer".split()
)
_ends_in_url_user: Final = re.compile(rb"://[\w.:%~+-]*+\Z").search
_begins_with_path: Final = re.compile(rb":[\w.~-]*+/").match


def _is_email(candidate: Candidate) -> bool:
    """Return whether a text with `@` is an e-mail address, and not a file, URL, path or code."""
    is_file = candidate.text.rpartition(b".")[2].lower() in _FILE_ENDINGS
    is_login = _ends_in_url_user(candidate.before) or _begins_with_path(candidate.after)
    is_call = candidate.after.startswith(b"(")  # x@w.transpose()
    is_decorator_in_diff = candidate.text[:1] in b"+-" and not candidate.before[-1:].isalnum()
    return not (is_file or is_login or is_call or is_decorator_in_diff)


_EMAIL: Final = TextKind(
    (Form(rf"[{_LETTER}_+-]@(?:[{_LETTER}-]+\.)+[A-Za-z]{{2,}}\b", _is_email),),
    beginning=rf"[{_LETTER}_.+-]*[{_LETTER}_+-](?:@[{_LETTER}.-]*)?",
)

TEXT_KINDS: Final = {
    "card": CARD,
    "iban": _IBAN,
    "secret": _SECRET,
    "email": _EMAIL,
    "phone": PHONE,
    "ssn": SSN,
}

# --- Files ----------------------------------------------------------------------------------------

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
    """Return whether the payload is an executable file.

    `MZ` marks a Windows program only if a zero byte follows, since a text can begin with it too.
    """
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
