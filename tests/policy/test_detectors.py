"""What each kind finds, in text as people and programs write it."""

import gzip
import io
import json
import random
import tarfile
import zipfile
from urllib.parse import urlencode

import pytest

from broker_node.access.rules.identities import new_api_key
from broker_node.policy.checks import Checks, summary
from broker_node.policy.detectors import Detector
from mq9.common.config.limits import (
    INJECTION_CHARS_MAX,
    POLICY_CANDIDATES_MAX,
    POLICY_SEARCH_BYTES_MAX,
)
from mq9.policy.texts import prose
from tests.policy.samples import AWS_KEY, CARD, IBAN, PRIVATE_KEY

DETECTOR = Detector(
    frozenset({"card", "iban", "secret", "email", "name"}), {"name": "(?i)müller", "unused": "a"}
)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (CARD, {"card": 1}),
        (f"Pay with {CARD}.", {"card": 1}),
        (f"No.{CARD},{CARD};card_{CARD}", {"card": 3}),
        ("4111 1111 1111 1111 12/27", {"card": 1}),
        ("4111-1111-1111-1111 123", {"card": 1}),
        ("4111\u00a01111\u202f1111\u20111111", {"card": 1}),
        ("3782 822463 10005 and 378282246310005", {"card": 2}),
        (
            "5555555555554444 2223003122003222 6011111111111117 3566002020360505 30569309025904",
            {"card": 5},
        ),
        ("Order 4471 4111 1111 1111 1111", {"card": 1}),
        ("4111  1111  1111  1111, 4111 - 1111 - 1111 - 1111, 4111.1111.1111.1111", {"card": 3}),
        ("4111111111111112", {}),
        (f"0.{CARD} {CARD}.5 9{CARD} {CARD}00 a{CARD}", {}),
        ("1111111111111117", {}),  # the checksum is right, and no issuer has this beginning
        ("4006381333932", {}),  # an article number with the checksum of a card
        (IBAN, {"iban": 1}),
        (f"iban:{IBAN.lower()}, GB29 NWBK 6016 1331 9268 19 BIC", {"iban": 2}),
        ("NO93 8601 1117 947 and FR14-2004-1010-0505-0001-3M02-606", {"iban": 2}),
        ("DE95 4111 1111 1111 1111 00", {"iban": 1}),  # and no card
        ("IBAN" + IBAN, {"iban": 1}),
        (IBAN[:-1] + "1", {}),
        (IBAN + "0", {}),
        (f"export KEY={AWS_KEY}", {"secret": 1}),
        ("ghp_" + "a1B2" * 9 + " sk-proj-" + "x1-_" * 12, {"secret": 2}),
        pytest.param(PRIVATE_KEY, {"secret": 1}, id="private key"),
        pytest.param(new_api_key("anna")[0], {"secret": 1}, id="API key"),
        ("answer to box~" + "k3" * 13, {"secret": 1}),
        ("-----BEGIN PUBLIC KEY----- task-" + "a" * 40 + " ghp_" + "x" * 36, {}),
        ("notes~a-copy-of-the-first-version", {}),
        (
            f"box~{'k3' * 13}. Or mq9://host/my_box~{'aB3-' * 10}xYz, $mq9.AI.TASK.GET.box~{'k3' * 13}.a",
            {"secret": 3},
        ),
        ("orders~a-token-of-my-choice-2027", {"secret": 1}),
        (
            "vendors~main-3f9a1c7e5b2d8f4a6c0e.js app~3f9a1c7e5b2d8f4a6c0e1d2f.chunk.css a~3f9a1c7e5b2d8f4a6c0e1d2f~b",
            {},
        ),
        ("https://example.org/9b1c~thumbnail-large-v2_1080x1080?Signature=Qx7~" + "aB3d" * 8, {}),
        (f"north;0,{CARD};12,{CARD} % (0,{CARD}) x=-3,{CARD};{CARD},5", {}),
        (f'0,{CARD}\r\n7,{CARD};x\r\nnorth,"1,{CARD}"', {}),
        (
            f"id,card\n0,{CARD}\n1,{CARD}\n2,{CARD},123\nanna,42,{CARD}\nb,Main Street 1,{CARD}",
            {"card": 5},
        ),
        (
            f"[1,{CARD}] 9.50,{CARD} 2027-01-15,{CARD} 10:30,{CARD} x 1,{CARD},123 {CARD},123",
            {"card": 6},
        ),
        (
            f"\x1b[1;32m{CARD}\x1b[0m \x1b[38:5:9m{IBAN}\x1b(B\x1b[m{AWS_KEY}",
            {"card": 1, "iban": 1, "secret": 1},
        ),
        (f"\x1b[01;31m\x1b[K{AWS_KEY[:4]}\x1b[m\x1b[K{AWS_KEY[4:]}", {"secret": 1}),  # grep
        (f"Card\x1b[20G{CARD}\x1b[40Gvalid", {"card": 1}),
        (
            f"\x1b]8;;https://example.org/{AWS_KEY}\x1b\\{CARD[:8]}\x1b]8;;\x07{CARD[8:]}",
            {"card": 1, "secret": 1},
        ),
        (
            " ".join(f"{esc}[1m{CARD}{esc}[0m" for esc in ("\\x1b", "\\033", "\\e", "^[", "#033")),
            {"card": 5},
        ),
        ("".join(f"{each}\b{each}" for each in CARD), {"card": 1}),
        ("4111\xad1111\u200b11111111 4111&nbsp;1111&nbsp;1111&nbsp;1111", {"card": 2}),
        (f"0.\x1b[1m{CARD}\x1b[0m \x1b[36m0,{CARD}\x1b[0m", {}),
        ("Anna <anna.b+x@mail.example.org>", {"email": 1}),
        ("josé@example.es", {"email": 1}),
        ("@anna, mq9@1.2, logo@2x.png", {}),
        ("Herr MÜLLER", {"name": 1}),
    ],
)
def test_findings_in_every_form_of_a_text(text: str, found: dict[str, int]) -> None:
    as_json = json.dumps({"text": f"first\n{text}\tlast"})
    forms = {
        "UTF-8": text.encode(),
        "byte-order mark": text.encode("utf-8-sig"),
        "UTF-16": text.encode("utf-16"),
        "after bytes that are no text": b"\0\1\xff\xfe\n" + text.encode("cp1252", "ignore"),
        "JSON": as_json.encode(),
        "JSON from PowerShell": as_json.encode("utf-16"),
        "JSON lines": f'{{"a": 1}}\r\n{as_json}\r\n'.encode(),
        "JSON in JSON": json.dumps({"arguments": as_json}).encode(),
        "in a log": f"INFO body={as_json}".encode(),
        "in a form": urlencode({"a": text, "b": "x y"}).encode(),
        "only escapes": ('"' + "".join(f"\\u{ord(each):04x}" for each in text) + '"').encode(),
    }
    if "\u202f" in text:
        del forms["after bytes that are no text"]
    assert {name: DETECTOR.find(payload) for name, payload in forms.items()} == dict.fromkeys(
        forms, found
    )


def test_numbers_of_programs_are_no_findings() -> None:
    generator = random.Random(1)
    vectors = json.dumps([generator.uniform(-5, 5) for _ in range(5000)])
    times = json.dumps([20261225000000 + number for number in range(1000)])
    table = vectors.replace(", ", ";").replace(".", ",")
    files = json.dumps([f"vendors~main-{generator.randbytes(10).hex()}.js" for _ in range(1000)])
    assert DETECTOR.find(table.encode()) == DETECTOR.find(files.encode()) == {}
    assert DETECTOR.find(vectors.encode()) == DETECTOR.find(times.encode()) == {}


def test_too_many_candidates_are_a_finding() -> None:
    wrong = b"4111111111111112 "
    assert DETECTOR.find(wrong * POLICY_CANDIDATES_MAX) == {}
    assert DETECTOR.find(wrong * POLICY_CANDIDATES_MAX + CARD.encode()) == {"card": 1}
    assert DETECTOR.find(f"{CARD} ".encode() * 10_000) == {"card": POLICY_CANDIDATES_MAX}


def test_pattern_that_stops_other_libraries() -> None:
    assert Detector(frozenset({"x"}), {"x": "(a+)+$"}).find(b"a" * 100_000 + b"!") == {}


def test_any_bytes_can_be_searched() -> None:
    generator = random.Random(2)
    parts = [
        b"\\",
        b"\\u",
        b"d83d",
        b'"',
        b"{",
        b"\xff\xfe",
        b"\0",
        b"\xc3",
        b"4111",
        b" ",
        b"a",
        b"\xef\xbb\xbf",
        b":",
    ]
    for _ in range(3000):
        payload = b"".join(generator.choices(parts, k=generator.randrange(12)))
        assert set(DETECTOR.find(payload)) <= {"card"}
        assert len("".join(prose(payload).texts).encode()) <= 3 * len(payload)


def _kinds(line: str, payload: bytes, header: bytes = b"") -> dict[str, int]:
    check = Checks([f"check > {line}"]).line_for(b"box")
    assert check is not None
    return summary(check.find(header, payload))


@pytest.mark.parametrize("filler", ["x", "ä", "\\u00e4"])
@pytest.mark.parametrize("shift", range(6))
def test_large_message_is_searched_up_to_the_limit(filler: str, shift: int) -> None:
    """The limit can be in the middle of a character or of an escape."""
    payload = f'["{" " * shift}\\n4111\u00a01111\u00a01111\u00a01111 {filler * POLICY_SEARCH_BYTES_MAX} {IBAN}"]'.encode()
    assert _kinds("card=reject iban=reject", payload) == {"card": 1, "partial": 1}


@pytest.mark.parametrize(
    ("line", "plain", "sealed"),
    [
        ("card=reject email=tag", "reject", "tag"),
        ("secret=quarantine into=review", "quarantine", "tag"),
        ("card=tag program=reject", "reject", "tag"),
        ("card=reject partial=tag", "tag", "tag"),
        ("partial=reject", "reject", "reject"),
    ],
)
def test_text_that_is_too_long_gets_the_action_of_its_line(
    line: str, plain: str, sealed: str
) -> None:
    check, payload = (
        Checks([f"check > {line}"]).line_for(b"box"),
        b"\4" + b" " * POLICY_SEARCH_BYTES_MAX,
    )
    assert check is not None
    findings = check.find(b"", payload) + check.find(b"NATS/1.0\r\nmq9-sealed: 1\r\n\r\n", payload)
    assert [(each.kind, str(each.action)) for each in findings] == [
        ("partial", plain),
        ("partial", sealed),
    ]
    assert check.find(b"", payload[1:]) == []


def test_kinds_of_files() -> None:
    line = "program=tag archive=tag not-json=tag"
    zipped, tar = io.BytesIO(), io.BytesIO()
    with zipfile.ZipFile(zipped, "w") as archive:
        archive.writestr("a", "b")
    with tarfile.open(fileobj=tar, mode="w") as other:
        other.addfile(tarfile.TarInfo("a"))
    for payload in (zipped.getvalue(), tar.getvalue(), gzip.compress(b"a")):
        assert _kinds(line, payload) == {"archive": 1, "not-json": 1}
    for payload in (b"\x7fELF\2\1", b"MZ\x90\0\3", b"#!/bin/sh\n"):
        assert _kinds(line, payload) == {"program": 1, "not-json": 1}
    for payload in (b"MZ is a name", b"", b"{'a': 1}", b'{"a": 1} x', b'"\xff"', b"[" * 100_000):
        assert _kinds(line, payload) == {"not-json": 1}
    for payload in (b' {"a": [1]}\r\n', b"\xef\xbb\xbf[]", b"3"):
        assert _kinds(line, payload) == {}


def test_header_does_not_make_a_text_sealed() -> None:
    header = b"NATS/1.0\r\nmq9-sealed: 1 0123456789abcdef\r\n\r\n"
    line = "sealed=tag unsealed=tag card=tag"
    assert _kinds(line, b"\4" + bytes(400), header) == {"sealed": 1}
    assert _kinds(line, b"\4" + bytes(400)) == _kinds(line, b"text", header) == {"unsealed": 1}
    assert _kinds(line, b"\4 " + CARD.encode(), header) == {"sealed": 1, "card": 1}


def test_headers_are_searched_except_ids_and_addresses() -> None:
    technical = f"NATS/1.0\r\nmq9-msg-id: {CARD}\r\nMQ9-Session: talk~{'k3' * 13}\r\n"
    assert _kinds("card=tag secret=tag", b"x", f"{technical}\r\n".encode()) == {}
    own = f"{technical}mq9-key: {CARD}\r\nAuthorization: {AWS_KEY}\r\n\r\n".encode()
    assert _kinds("card=tag secret=tag", CARD.encode(), own) == {"card": 2, "secret": 1}


def test_the_model_reads_texts_and_the_strings_of_json() -> None:
    mail = b'{"mail": {"subject": "Gr\\u00fc\\u00dfe", "n": 1, "parts": ["a \\"b\\""]}}'
    assert prose(mail) == (['Grüße\na "b"'], True)
    assert prose(b"\x1b[1mSay\x1b[0m hello") == (["Say hello"], True)
    assert prose(b'[note] Say "hello"') == (['[note] Say "hello"'], True)
    assert prose(b" " * 5000 + b"word " * 1000) == ([("word " * 1000)[:INJECTION_CHARS_MAX]], False)
    assert prose(b'{"size": 3}') == prose(b"12 34") == prose(b"\x89PNG\r\n\x1a\n\0\0") == ([], True)
