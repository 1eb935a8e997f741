"""Writes vectors/sealed.json: `python -m sdk.conformance.sealed_vectors`. Its keys protect nothing, and stay the same.

The tests also use these functions to play a broker that alters what it stores.
"""

import base64
import json
from pathlib import Path
from typing import Any, Final

from mq9.client.data import envelope
from mq9.client.data.keys import PRIVATE, Keyring, new_key, read_keys

PATH: Final = Path(__file__).parent / "vectors" / "sealed.json"
ID: Final = "0123456789abcdef0123456789abcdef"

RFC_9180: Final = {
    "source": "RFC 9180 (R. Barnes, K. Bhargavan, B. Lipp, C. Wood; IETF Trust 2022), appendix A.3.1, sequence number 0",
    "skRm": "f3ce7fdae57e1a310d87f1ebbde6f328be0a99cdbcadf4d6589cf29de4b8ffd2",
    "pkRm": "04fe8c19ce0905191ebc298a9245792531f26f0cece2460639e8bc39cb7f706a826a779b4cf969b8a0e539c7f62fb3d30ad6aa8f80e30f1d128a"
    "afd68a2ce72ea0",
    "enc": "04a92719c6195d5085104f469a8b9814d5838ff72b60501e2c4466e5e67b325ac98536d7b61a1af4b78e5b7f951c0900be863c403ce65c9bfcb93"
    "82657222d18c4",
    "info": "4f6465206f6e2061204772656369616e2055726e",
    "aad": "436f756e742d30",
    "ct": "5ad590bb8baa577f8619db35a36311226a896e7342a6d836d8b7bcd2f20b6c7f9076ac232e3ab2523f39513434",
    "pt": "4265617574792069732074727574682c20747275746820626561757479",
}
# The name in the line of each key. `translator` has rotated its key, and the list of agents does not have `stranger`.
NAMES: Final = {
    "planner": "planner",
    "old": "translator",
    "new": "translator",
    "third": "Third Agent",
    "stranger": "stranger",
}


class Forger:
    """Makes envelopes with any content. `lines` are the private lines by the keys of NAMES."""

    def __init__(self, lines: dict[str, str]) -> None:
        self.lines = lines
        self.keys = {name: read_keys(line, PRIVATE)[0] for name, line in lines.items()}

    def content(
        self,
        body: bytes,
        by: str = "planner",
        for_: str = "new",
        head: bytes | None = None,
        **fields: Any,
    ) -> bytes:
        """What HPKE encrypts. `fields` change the head."""
        head = (
            head
            or json.dumps(
                {"id": ID, "time": 1766561000123, "to": "box", "kind": "message", **fields}
            ).encode()
        )
        return self.signed(self.keys[by].public + len(head).to_bytes(2) + head + body, by, for_)

    def signed(self, rest: bytes, by: str = "planner", for_: str = "new") -> bytes:
        return envelope.signature(Keyring(self.lines[by], ""), self.keys[for_], rest) + rest

    def stored(self, payload: bytes, for_: str = "new", **headers: str) -> dict[str, Any]:
        """The fields of a message in a reply."""
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        return {
            "headers": {"mq9-sealed": f"1 {self.keys[for_].id}", **names},
            "payload": base64.b64encode(payload).decode(),
        }

    def encrypted(self, content: bytes, for_: str = "new", **headers: str) -> dict[str, Any]:
        return self.stored(envelope.encrypt(self.keys[for_], content), for_, **headers)

    def message(
        self, body: bytes, by: str = "planner", for_: str = "new", **fields: Any
    ) -> dict[str, Any]:
        return self.encrypted(self.content(body, by, for_, **fields), for_)

    def value(self, value: Any, by: str, for_: str, **fields: Any) -> dict[str, str]:
        """A sealed value of a task."""
        message = self.message(json.dumps(value).encode(), by, for_, **fields)
        return {"$sealed": f"{message['headers']['mq9-sealed']} {message['payload']}"}


def _flipped(data: bytes, index: int) -> bytes:
    changed = bytearray(data)
    changed[index] ^= 1
    return bytes(changed)


def _valid(forger: Forger) -> list[dict[str, Any]]:
    """Messages for `translator` in the mailbox `box`, with what the program gets."""
    typed = forger.encrypted(
        forger.content(b"5"), mq9_type="json", mq9_context='{"messages":[{"text":"x"}],"omitted":1}'
    )
    other_case = forger.message(b"hi")
    other_case["headers"] = {"Mq9-Sealed": other_case["headers"]["mq9-sealed"]}
    rows = (
        ("text", forger.message("héllo ✓".encode()), "héllo ✓", "planner"),
        ("an object", forger.message(b'{"a": [1, null]}'), {"a": [1, None]}, "planner"),
        ("a number", forger.message(b"5", type="json"), 5, "planner"),
        ("text that looks like JSON", forger.message(b"[1]", type="text"), "[1]", "planner"),
        ("bytes", forger.message(b"\x00\xff"), {"$bytes": "AP8="}, "planner"),
        ("empty", forger.message(b""), "", "planner"),
        ("for the older key", forger.message(b"hi", for_="old"), "hi", "planner"),
        ("a name with a space", forger.message(b"hi", by="third"), "hi", "Third Agent"),
        ("an unknown field in the head", forger.message(b"hi", later=[1]), "hi", "planner"),
        ("an answer", forger.message(b"yes", kind="answer", re=ID), "yes", "planner"),
        ("the broker adds a type and context", typed, "5", "planner"),
        ("another case of the header", other_case, "hi", "planner"),
    )
    return [
        {"name": name, **message, "value": value, "sender": sender, "sealed_id": ID}
        for name, message, value, sender in rows
    ]


def _altered(forger: Forger) -> list[dict[str, Any]]:
    """Messages in the mailbox `box` that `translator` must not open."""
    content, keys = forger.content(b"pay 100"), forger.keys
    good = envelope.encrypt(keys["new"], content)
    other = envelope.encrypt(keys["new"], content)
    rows = {
        "empty": forger.stored(b""),
        "too short": forger.stored(good[:70]),
        "plain text with the header": forger.stored(b"pay 100, " * 50),
        "enc is not on the curve": forger.stored(_flipped(good, 64)),
        "enc of another message": forger.stored(other[:65] + good[65:]),
        "a bit of the ciphertext": forger.stored(_flipped(good, 200)),
        "the last byte is missing": forger.stored(good[:-1]),
        "an unknown version": forger.stored(good, mq9_sealed=f"2 {keys['new'].id}"),
        "the header names the other key": forger.stored(good, "old"),
        "for another recipient": forger.message(b"pay 100", for_="third"),
        "a recipient passes it on": forger.encrypted(forger.content(b"pay 100", for_="third")),
        "an unknown sender": forger.message(b"pay 100", by="stranger"),
        "the key of another sender": forger.encrypted(forger.signed(content[64:], by="third")),
        "a signature of zeros": forger.encrypted(bytes(64) + content[64:]),
        "a bit of the body": forger.encrypted(_flipped(content, -1)),
        "the content ends in the signature": forger.encrypted(content[:40]),
        "the head is longer than the content": forger.encrypted(
            forger.signed(content[64:192] + b"\xff\xff" + content[194:-7])
        ),
        "the head is not JSON": forger.encrypted(forger.content(b"pay 100", head=b"{")),
        "sent to another address": forger.message(b"pay 100", to="other"),
        "a result as a message": forger.message(b"100", kind="result", re=ID),
    }
    return [{"name": name, **message} for name, message in rows.items()]


def main() -> None:
    """Write the file."""
    lines = json.loads(PATH.read_text())["keys"] if PATH.exists() else {}
    forger = Forger(lines or {key: new_key(name).private_line() for key, name in NAMES.items()})
    vectors = {
        "rfc9180": RFC_9180,
        "keys": forger.lines,
        "key_ids": {name: key.id for name, key in forger.keys.items()},
        "agents": [key.public_line() for name, key in forger.keys.items() if name != "stranger"],
        "messages": _valid(forger),
        "altered": _altered(forger),
    }
    PATH.write_text(json.dumps(vectors, indent=1) + "\n")


if __name__ == "__main__":
    main()
