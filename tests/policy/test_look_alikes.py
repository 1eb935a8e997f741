"""Ids and placeholders pass, and real values beside them are still found."""

import base64
import json
import quopri
import random

import pytest

from bench import policy
from broker_node.policy.checks import Checks, summary
from broker_node.policy.detectors import Detector
from broker_node.policy.kinds import TEXT_KINDS
from tests.policy.samples import CARD

DETECTOR = Detector(frozenset(TEXT_KINDS))
LONG_CARD = "6212345678901234569"  # 19 digits


def _found(text: str) -> dict[str, int]:
    return DETECTOR.find(text.encode())


@pytest.mark.parametrize(
    "text",
    [
        "be685390-0754-7034-8a1c-5f0e9d3b7c21",  # begins with a Belgian IBAN
        "3c9d1f0a-be68-5390-0754-7034ab12cd34",
        f"blk_{LONG_CARD}",
        f'{{"card_id": {LONG_CARD}}} {{"type": "card", "id": {LONG_CARD}}} card id {LONG_CARD}',
        "card issued at 1700000000004, cardinality 4222222222222",
        "glpat-" + "your-token-goes-here-123",
        "sk-proj-" + "YOUR_API_KEY_FROM_THE_DASHBOARD_OF_OPENAI_2027",
        "sk-" + "1234567890abcdef" * 2,
        'MARKER = "-----BEGIN RSA ' + 'PRIVATE KEY-----"',
        "-----BEGIN " + "PRIVATE KEY-----\n...\n-----END " + "PRIVATE KEY-----",
        "git@github.com:acme/shop.git postgres://app:pw@db.example.org/shop",
        "getty@tty1.service\n+@pytest.mark.slow\ny = x@w.transpose()",
        "order 5403926876 of 2026-03-01, 10.200.300.4000, +1000000000, phone: 2026-03-01",
        "000-12-3456 666-12-3456 123-00-4567 A-123-45-6789 123-45-6789-01 123456789",
    ],
)
def test_look_alike_passes(text: str) -> None:
    assert _found(text) == {}


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (f'{{"card_number": "{LONG_CARD}"}}', "card"),
        ("6212 3456 7890 1234 569", "card"),
        ("Please block card no 4222222222222", "card"),
        ("my credit card number is 675984103431?", "card"),
        (f'{{"value": {CARD}.0}}', "card"),
        ('{"value": 4.111111111111111E15}', "card"),
        ("BE68-5390-0754-7034", "iban"),
        ("Reach me at +44 20 7946 0958.", "phone"),
        ("(602) 272-9781", "phone"),
        ('{"phone_number": "0490 75 40 81"}', "phone"),
        ("It is 125-17-4954.", "ssn"),
        ('{"ssn": 125174954}', "ssn"),
    ],
)
def test_value_is_found(text: str, kind: str) -> None:
    assert _found(text) == {kind: 1}


@pytest.mark.parametrize("digits", [16, 19])
@pytest.mark.parametrize("card", [f'"payment": {CARD}', f'"note": "card {LONG_CARD}"'])
def test_card_is_found_among_ids(digits: int, card: str) -> None:
    chance = random.Random(1)
    ids = "".join(f'"trace": {chance.randrange(10**digits):0{digits}},\n' for _ in range(300))
    assert _found(ids) == {}
    assert _found(ids + card) == {"card": 1}


def test_long_list_of_ids_is_no_finding() -> None:
    chance = random.Random(2)
    assert _found(json.dumps([chance.getrandbits(53) for _ in range(5000)])) == {}


@pytest.mark.slow
def test_at_most_one_list_of_ids_in_a_hundred_is_found() -> None:
    lists = policy.id_lists(200)
    assert lists.found["UUIDs"] == 0
    assert [name for name in lists.texts if lists.share(name) > 0.01] == []


def test_pattern_named_like_a_newer_kind_keeps_its_meaning() -> None:
    checks = Checks(["pattern phone EXT-[0-9]+", "check > phone=reject"])
    found = summary(checks.line_for(b"box").find(b"", b"EXT-17, or +44 20 7946 0958"))
    assert found == {"phone": 1}


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


TABLE = f"order;card;name\r\n7;{CARD};Müller???\r\n"


@pytest.mark.parametrize(
    "part",
    [
        {"raw": _base64(TABLE.encode()), "mediaType": "text/csv"},
        {"file": {"bytes": _base64(TABLE.encode("utf-16"))}},
        {"resource": {"blob": _base64(TABLE.encode("cp1252"))}},
        {"data": base64.urlsafe_b64encode(TABLE.encode()).decode().rstrip("=")},
        {"data": base64.encodebytes(b"x" * 40 + TABLE.encode()).decode()},
        {"text": f"![table](data:text/csv;base64,{_base64(TABLE.encode())})"},
        {"arguments": json.dumps({"file": _base64(CARD.encode())})},
        {"raw": _base64(b"%PDF-1.4\n\xe2\xe3\0\1 BT (Paid by " + CARD.encode() + b") Tj\0")},
    ],
)
def test_card_in_an_attachment_is_found(part: object) -> None:
    message = json.dumps({"parts": [part]})
    escaped = message.replace("/", "\\/").replace("+", "\\u002B")
    assert _found(message) == _found(escaped) == {"card": 1}


def test_picture_passes_and_attached_program_does_not() -> None:
    check = Checks(["check > email=reject card=reject program=reject"]).line_for(b"box")
    picture = json.dumps({"raw": _base64(b"\x89PNG" + random.Random(3).randbytes(300_000))})
    program = json.dumps({"raw": _base64(b"#!/bin/sh\necho hello\n")}).encode()
    assert check.find(b"", picture.encode()) == []
    assert summary(check.find(b"", program)) == {"program": 1}
    assert summary(check.find_in_value(program, "the result")) == {"program": 1}


def test_card_across_a_soft_line_break_is_found() -> None:
    mail = quopri.encodestring(f"{'word ' * 14}{CARD}".encode())
    assert (CARD.encode() in mail, DETECTOR.find(mail)) == (False, {"card": 1})


@pytest.mark.parametrize("zero", [0xFF10, 0x660, 0x6F0, 0x966])
def test_card_in_the_digits_of_another_script(zero: int) -> None:
    table = {ord("0") + digit: zero + digit for digit in range(10)} | {ord(" "): 0x3000}
    card = "4539 1488 0343 6467".translate(table)
    assert _found(card) == _found(json.dumps({"text": card})) == {"card": 1}
    assert _found("4539 1488 0343 6468".translate(table)) == {}
