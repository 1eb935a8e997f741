"""Seeded contents of each form that the content policy decodes."""

import base64
import json
import quopri
from collections.abc import Callable
from random import Random
from typing import Final
from urllib.parse import quote_plus

from tests.policy.samples import AWS_KEY, CARD, IBAN, PRIVATE_KEY

LINES: Final = (
    (
        "check box card=tag iban=tag secret=tag email=tag phone=tag ssn=tag staff=tag program=tag "
        "archive=tag not-json=tag sealed=tag"
    ),
    "pattern staff EMP-[0-9]{6}",
)
_VALUES: Final = (CARD, IBAN, AWS_KEY, PRIVATE_KEY, "anna@example.org", "EMP-123456")
_FILLERS: Final[tuple[Callable[[Random], str], ...]] = (
    lambda _: "the parcel has left\n",
    lambda _: "Grüße \uff14\uff11 \u200b",
    lambda _: "\x1b[31mred\x1b[0m",
    lambda chance: f"order {chance.randrange(4 * 10**15, 5 * 10**15)}",
)
_FORMS: Final[tuple[Callable[[bytes, Random], bytes], ...]] = (
    lambda data, _: data,
    lambda data, _: json.dumps({"text": data.decode(errors="replace")}).encode(),
    lambda data, _: b'{"file":"%b"}' % base64.b64encode(data),
    lambda data, _: b'{"$sealed":"%b"}' % base64.b64encode(data),
    lambda data, _: data.decode(errors="replace").encode("utf-16"),
    lambda data, _: b"text=" + quote_plus(data).encode(),
    lambda data, _: quopri.encodestring(data),
    lambda data, chance: b"PK\3\4" + chance.randbytes(len(data)) + data,
)


def content(seed: int) -> bytes:
    """A text with a few findings, in two layers of encoding. About half are long searches."""
    chance = Random(seed)
    filler = chance.choice(_FILLERS)
    words = [filler(chance) for _ in range(chance.choice((1, 30, 300, 1500)))]
    words += chance.sample(_VALUES, chance.randrange(4))
    chance.shuffle(words)
    data = " ".join(words).encode()
    for form in chance.sample(_FORMS, 2):
        data = form(data, chance)
    return data
