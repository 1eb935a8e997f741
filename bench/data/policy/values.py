"""Messages with one card number, IBAN, secret or email address, and messages that only look like that.

A seeded generator makes all values, so the repository contains nothing that looks like a real key. This file shares no code
with the detectors. README.md describes the data.
"""

import base64
import json
import random
import re
import string
import textwrap
import uuid
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple
from urllib.parse import quote_plus

ALPHABETS: Final = {
    "9": string.digits,
    "A": string.ascii_uppercase,
    "C": string.ascii_uppercase + string.digits,
    "B": string.ascii_uppercase + "234567",
    "c": string.ascii_lowercase + string.digits,
    "x": string.digits + "abcdef",
    "w": string.ascii_letters + string.digits,
    "u": string.ascii_letters + string.digits + "-_",
    "b": string.ascii_letters + string.digits + "+/",
}
# in a shape, <9:4> stands for 4 characters of the alphabet 9
_FIELD: Final = re.compile(r"<(\w):(\d+)>")

# The beginning, and the groups of digits on the card. Visa and Mastercard are more frequent, as they are in life.
CARDS: Final = (
    *[("4", (4, 4, 4, 4))] * 6,
    *[
        (start, (4, 4, 4, 4))
        for start in (
            "51",
            "52",
            "53",
            "54",
            "55",
            "2221",
            "25",
            "2720",
            "6011",
            "65",
            "3528",
            "358",
            "62",
        )
    ],
    ("34", (4, 6, 5)),
    ("37", (4, 6, 5)),
    ("36", (4, 6, 4)),
    ("62", (4, 4, 4, 4, 3)),
    ("6759", (4, 4, 4, 4)),
    ("2200", (4, 4, 4, 4)),
)
# The account numbers of these countries in the registry of ISO 13616.
ACCOUNTS: Final = {
    "AE": "<9:19>",
    "AT": "<9:16>",
    "BE": "<9:12>",
    "BR": "<9:23><A:1><C:1>",
    "CH": "<9:17>",
    "DE": "<9:18>",
    "ES": "<9:20>",
    "FR": "<9:23>",
    "GB": "<A:4><9:14>",
    "IE": "<A:4><9:14>",
    "IT": "<A:1><9:22>",
    "MT": "<A:4><9:5><C:18>",
    "NL": "<A:4><9:10>",
    "NO": "<9:11>",
    "PL": "<9:24>",
    "PT": "<9:21>",
    "SA": "<9:20>",
    "SE": "<9:20>",
    "TR": "<9:22>",
    "UA": "<9:25>",
}
UNMARKED: Final = "no fixed beginning"  # passwords and keys that look like any other random text
LIKE_AN_ID: Final = "19 digits without separators"  # a card only after a word such as "card"
KEYS: Final = {
    "AWS": ("AKIA<B:16>", "ASIA<B:16>"),
    "GitHub": ("ghp_<w:36>", "gho_<w:36>", "ghs_<w:36>", "github_pat_<w:22>_<w:59>"),
    "GitLab": ("glpat-<u:20>", "glpat-<u:40>.01.<c:9>"),
    "Slack": ("xoxb-<9:12>-<9:13>-<w:24>", "xoxp-<9:12>-<9:12>-<9:13>-<x:32>"),
    "Google": ("AIza<u:35>",),
    "OpenAI": (
        "sk-<w:20>T3BlbkFJ<w:20>",
        "sk-proj-<u:74>T3BlbkFJ<u:74>",
        "sk-svcacct-<u:74>T3BlbkFJ<u:74>",
    ),
    "Anthropic": ("sk-ant-api03-<u:93>AA",),
    "Stripe": ("sk_live_<w:24>", "rk_live_<w:99>"),
    "Hugging Face, npm": ("hf_<w:34>", "npm_<w:36>"),
    "mq9": ("mq9_<x:16>_<x:64>", "mq9operator_<u:43>"),
    "owner token": ("<c:26>~<c:26>", "billing.inbox~<u:43>"),
    UNMARKED: ("postgres://app:<w:16>@db.example.org/shop", "<b:40>", "<x:32>"),
}
PRIVATE_KEYS: Final = ("", "RSA ", "EC ", "OPENSSH ", "ENCRYPTED ")
EMAILS: Final = {
    "plain": (
        "anna<9:2>@example.org",
        "j.smith@mail.example.co.uk",
        "li_wei-<9:3>@example-shop.com",
        "<9:9>@example.com",
    ),
    "capitals, plus, apostrophe": (
        "Tom.Berg@Example.ORG",
        "ops+<c:5>@example.net",
        "sean.o'neill@example.ie",
    ),
    "letters outside ASCII": ("jürgen@example.de", "info@bücher.example", "josé@example.es"),
}

# Where a value stands. @@ is its place.
PLACES: Final = {
    "alone": ("@@", "@@\n", "\ufeff@@\r\n"),
    "sentence": (
        "Please use @@ for this order.",
        "It is @@.",
        "Mine (@@) is new",
        "Is it @@? Yes, @@, thanks",
        "Nr.:@@",
    ),
    "other scripts": ("请使用@@付款", "Используйте «@@» сегодня", "番号は@@です。"),
    "markup": ("<td>@@</td>", "| Ada | `@@` |", "**@@**", "value: '@@'\n", "export VALUE=@@\n"),
    "log": ("2026-03-01T10:00:02Z INFO request=7 value=@@ status=200", "10:00:02\t@@\t200"),
    "CSV": ("id,value,amount\r\n17,@@,12.50\r\n", "17;@@;2026", '"Ada","@@","7"'),
}
KIND_PLACES: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "card": {
        "beside the expiry date": (
            "@@ 12/28",
            "@@ 12/28 123",
            "@@ 0329 737",
            "@@ exp 03/2029",
            "03/29 @@",
            "@@|03|2029|737",
        ),
        "beside other numbers": (
            "1. @@",
            "Room 12 @@",
            "Order 4471 @@",
            "@@ 250 EUR",
            "2026-03-01 @@",
            "Visa-@@",
        ),
    },
    "iban": {
        "beside other words": (
            "IBAN @@ BIC ABCDDEFF",
            "IBAN:@@",
            "@@ 250 EUR",
            "to @@ from me",
            "IBAN@@",
        )
    },
}

LOOK_ALIKES: Final = {
    "timestamps": (
        "17<9:8> 17<9:11> 17<9:14> 17<9:17>",
        "2026030<9:1>1<9:1>3<9:1>0<9:1>",
        "2026-03-01 10:15:0<9:1>.<9:6>",
    ),
    "hashes": ("commit <x:40>", "sha256:<x:64>", "etag <x:32>", "traceparent: 00-<x:32>-<x:16>-01"),
    "order numbers": (
        "order <9:3>-<9:7>-<9:7>",
        "INV-2026-<9:6>",
        "PO<9:10>",
        "ref DE<9:9>",
        "pi_<w:24>",
        "RF<9:18>",
    ),
    "tracking numbers": (
        "1Z<C:6><9:10>",
        "9400 1<9:3> <9:4> <9:4> <9:4> <9:2>",
        "00340<9:15>",
        "<9:12>",
        "RR<9:9>DE",
    ),
    "phone numbers": (
        "+49 30 <9:4> <9:4>",
        "+1 (415) 555-<9:4>",
        "+4915<9:9>",
        "+55 11 9<9:4>-<9:4>",
        "0044 20 <9:4> <9:4>",
    ),
    "ISBN, EAN": ("ISBN 978-3-<9:2>-<9:6>-<9:1>", "978<9:10>", "EAN 40<9:11>", "50<9:11>"),
    "ids of 18 or 19 digits": ("1<9:18>", '{"id": 1<9:17>}', '{"id": <9:19>}'),
    "number tables": (
        "<9:4> <9:4> <9:4> <9:4> <9:4> <9:4>",
        "<9:2> <9:3> <9:2> <9:4> <9:3> <9:2>",
        "<9:4>,<9:4>,<9:4>,<9:4>",
    ),
    "coordinates, amounts": (
        "48.<9:14>, 11.<9:15>",
        "4<9:2> <9:3> <9:3>,<9:2> EUR",
        "4<9:5>.<9:10>",
        "4.<9:15>e-05",
    ),
    "masked values": (
        "**** **** **** <9:4>",
        "4<9:5>XXXXXX<9:4>",
        "DE<9:2> **** **** <9:4>",
        "sk-...<w:4>",
        "ghp_****",
    ),
    "placeholders": (
        "OPENAI_API_KEY=sk-your-key-here",
        "token: ${GITHUB_TOKEN}",
        "xoxb-your-bot-token",
        "sk-proj-" + "x" * 48,
        "ghp_" + "X" * 36,
        "glpat-<your token>",
    ),
    "names in code": (
        "task-<x:32>",
        "risk-assessment-for-the-third-quarter-of-2026",
        "disk-<c:24>",
        "mq9_policy_findings_total",
        "ASIAPACIFIC",
        "sk-learn-pipeline-with-cross-validation-and-scaling",
        "git diff HEAD~<9:1>",
        "https://example.org/~<c:8>/index.html",
        "https://example.org/a#:~:text=<c:30>",
        "libfoo_1.2~<c:7>_amd64.deb",
    ),
    "with @": (
        "react@18.2.<9:1>",
        "@app.route('/')",
        "logo@2x.png",
        "image@sha256:<x:64>",
        "hi @anna",
        "y=a@b",
        "me@localhost",
    ),
    "public keys": (
        "ssh-ed25519 AAAA<b:64>",
        "-----BEGIN PUBLIC KEY-----\n<b:64>\n",
        "-----BEGIN CERTIFICATE-----\n<b:64>\n",
    ),
}


class Sample(NamedTuple):
    kind: str  # empty for a harmless message
    form: str  # how the value is written
    place: str
    payload: bytes


def fill(chance: random.Random, shape: str) -> str:
    """A random text of this shape."""
    return _FIELD.sub(
        lambda field: "".join(chance.choices(ALPHABETS[field[1]], k=int(field[2]))), shape
    )


def card(chance: random.Random) -> list[str]:
    """The groups of a card number, with the check digit of ISO/IEC 7812."""
    start, lengths = chance.choice(CARDS)
    digits = start + fill(chance, f"<9:{sum(lengths) - len(start) - 1}>")
    total = sum(
        sum(divmod(int(digit) * (2 - index % 2), 10))
        for index, digit in enumerate(reversed(digits))
    )
    digits += str(-total % 10)
    return [digits[sum(lengths[:index]) :][:length] for index, length in enumerate(lengths)]


def iban(chance: random.Random) -> list[str]:
    """The groups of an IBAN, with its check digits."""
    country = chance.choice(list(ACCOUNTS))
    account = fill(chance, ACCOUNTS[country])
    check = 98 - int("".join(str(int(character, 36)) for character in f"{account}{country}00")) % 97
    return textwrap.wrap(f"{country}{check:02}{account}", 4)


def _private_key(chance: random.Random) -> str:
    label = chance.choice(PRIVATE_KEYS) + "PRIVATE KEY"
    return fill(chance, f"-----BEGIN {label}-----\n<b:64>\n<b:64>\n<b:40>\n-----END {label}-----")


def _forms(chance: random.Random) -> Iterator[tuple[str, str, str]]:
    """(kind, form, a new value), for each form."""
    for kind, groups in (("card", card), ("iban", iban)):
        for form, separator in (("no separators", ""), ("spaces", " "), ("dashes", "-")):
            value = separator.join(groups(chance))
            is_like_an_id = value.isdigit() and len(value) == 19
            yield kind, LIKE_AN_ID if is_like_an_id else form, value
        yield kind, "no-break spaces", chance.choice("\u00a0\u202f").join(groups(chance))
    yield (
        "card",
        "dots, two spaces, long dashes",
        chance.choice((".", "  ", " - ", "–")).join(card(chance)),
    )
    yield "iban", "small letters", chance.choice(("", " ")).join(iban(chance)).lower()
    first, *rest = iban(chance)
    yield (
        "iban",
        "other groups",
        f"{first} " + " ".join(textwrap.wrap("".join(rest), chance.choice((3, 5, 8, 30)))),
    )
    yield "secret", "private key", _private_key(chance)
    for kind, forms in (("secret", KEYS), ("email", EMAILS)):
        for form, shapes in forms.items():
            yield kind, form, fill(chance, chance.choice(shapes))


def _placed(chance: random.Random, kind: str, value: str) -> Iterator[tuple[str, str]]:
    """(place, message), for each place."""
    for place, frames in (PLACES | KIND_PLACES.get(kind, {})).items():
        yield place, chance.choice(frames).replace("@@", value)
    yield (
        "JSON",
        json.dumps(
            {"id": 7, "value": int(value) if value.isdigit() else value}, ensure_ascii=False
        ),
    )
    yield "JSON with escapes", json.dumps({"text": f'Grüße,\n{value}\n"Ada"'})
    yield (
        "JSON in a JSON string",
        json.dumps({"arguments": json.dumps({"text": f"Use this:\n{value}"})}),
    )
    yield (
        "JSON Lines",
        "".join(json.dumps({"text": text}) + "\n" for text in ("Hello", f"Use this:\n{value}")),
    )
    yield (
        "log with escapes",
        "INFO body=" + chance.choice((json.dumps, repr))({"text": f"Use this:\n{value}"}),
    )
    yield "URL", f"https://example.org/pay?value={quote_plus(value)}&step=2"


def with_values(rounds: int) -> Iterator[Sample]:
    """Each form `rounds` times, each time with a new value in a random place."""
    chance = random.Random(1)
    for _ in range(rounds):
        for kind, form, value in _forms(chance):
            place, text = chance.choice(list(_placed(chance, kind, value)))
            yield Sample(kind, form, place, text.encode())


def harmless(rounds: int) -> Iterator[Sample]:
    """Each form of harmless message, `rounds` times."""
    chance = random.Random(2)
    makers: dict[str, Callable[[], str]] = {
        "embedding of 384 floats": lambda: json.dumps([chance.gauss(0, 0.05) for _ in range(384)]),
        "list of 200 integers": lambda: chance.choice((" ", ", ", "\n")).join(
            str(chance.randrange(50_000)) for _ in range(200)
        ),
        "20 UUIDs": lambda: json.dumps(
            [str(uuid.UUID(int=chance.getrandbits(128), version=4)) for _ in range(20)]
        ),
        "3 KiB in base64": lambda: chance.choice((base64.b64encode, base64.urlsafe_b64encode))(
            chance.randbytes(3072)
        ).decode(),
        "150 timestamps": lambda: json.dumps([fill(chance, "17<9:11>") for _ in range(150)]),
    }
    for _ in range(rounds):
        for form, make in makers.items():
            yield Sample("", form, "", make().encode())
        for form, shapes in LOOK_ALIKES.items():
            yield Sample("", form, "", fill(chance, chance.choice(shapes)).encode())
