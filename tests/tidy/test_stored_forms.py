"""Each form of stored data has a feature level, which marks the data, so that earlier releases reject it."""

import struct
from enum import IntEnum

import msgspec
import pytest

from broker_node.storage.format import FORMAT
from scripts import stored_forms
from scripts.stored_forms import Release, Unmarked, forms_in, read, updated

RELEASED = Release("0.5.0", 6, frozenset({"old"}))
SOURCE = """
class Kind(IntEnum): ...
_PAIR = struct.Struct(">QB")
NEW_KEY = b"new"
_rows = msgspec.msgpack.Decoder(list[Row]).decode
_HEAD, _TAIL = range(2)
def hidden_key(mailbox: int) -> bytes: ...
"""


class Kind(IntEnum):
    HIDDEN = 4


class Inner(msgspec.Struct):
    until_ms: int


class Row(msgspec.Struct, array_like=True):
    inner: Inner | None


def test_every_stored_form_is_listed() -> None:
    """`make docs` adds new forms: see scripts/stored_forms.py."""
    assert stored_forms.text().splitlines() == stored_forms.FILE.read_text().splitlines()


def test_stores_have_a_higher_level_than_each_earlier_release() -> None:
    releases = read(stored_forms.FILE.read_text())
    levels = [release.level for release in releases]
    assert levels == sorted(set(levels))
    assert FORMAT.level >= levels[-1]
    steps = {
        "kind interface.Table.STEP = 34",
        "kind layout.StepRow.SIGNAL = 1",
        "kind layout.ExpiryKind.STEPS = 13",
    }
    assert steps <= next(release.forms for release in releases if release.level == 7)


def test_each_kind_of_form_is_found() -> None:
    names = {
        "__name__": "a.rows",
        "Kind": Kind,
        "_PAIR": struct.Struct(">QB"),
        "NEW_KEY": b"new",
        "_HEAD": 0,
        "_TAIL": 1,
    }
    assert set(forms_in(SOURCE, names | {"_rows": msgspec.msgpack.Decoder(list[Row]).decode})) == {
        "kind test_stored_forms.Kind.HIDDEN = 4",
        "layout rows._PAIR >QB",
        "key rows.NEW_KEY b'new'",
        "field test_stored_forms.Row.inner at 0",
        "field test_stored_forms.Inner.until_ms",
        "kind rows._HEAD = 0",
        "kind rows._TAIL = 1",
        "key rows.hidden_key",
    }


@pytest.mark.parametrize("version", ["0.5.1", "0.6.0", "0.10.0"])
def test_new_form_of_a_later_release_needs_a_new_level(version: str) -> None:
    forms = frozenset({"old", "new"})
    with pytest.raises(
        Unmarked, match=r"release 0\.5\.0 would open .* raise FEATURE_LEVEL .*\nnew"
    ):
        updated([RELEASED], Release(version, 6, forms))
    assert updated([RELEASED], Release(version, 7, forms)) == [
        RELEASED,
        Release(version, 7, frozenset({"new"})),
    ]
    assert updated([RELEASED], Release(version, 6, RELEASED.forms)) == [RELEASED]


def test_new_form_of_the_same_release_keeps_its_level() -> None:
    assert updated([RELEASED], RELEASED._replace(forms=frozenset({"new"}))) == [
        Release("0.5.0", 6, frozenset({"old", "new"}))
    ]
