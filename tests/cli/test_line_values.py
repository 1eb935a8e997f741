"""Which lines become payloads, for `mq9 task submit-many` and `mq9 send --lines`."""

from typing import Any

import click
import pytest

from mq9.cli.common.line_values import LineValues


def converted(text: str, kind: str | None = None) -> list[Any]:
    return LineValues("orders", kind).convert(text.encode().split(b"\n"))


@pytest.mark.parametrize(
    ("text", "kind", "values"),
    [
        (' {"a": "NaN"}\n\n \t\n[2] ', None, [b'{"a": "NaN"}', b"[2]"]),
        ("[urgent] call\n\n {name}\nNaN", None, [b"[urgent] call", b" {name}", b"NaN"]),
        ('1\n\nnull\n{"a": 2}', "json", [1, None, {"a": 2}]),
        ('{"a": 1}\n\n{"a":', "text", ['{"a": 1}', "", '{"a":']),
    ],
)
def test_lines_become_payloads(text: str, kind: str | None, values: list[Any]) -> None:
    assert converted(text, kind) == values


@pytest.mark.parametrize(
    ("text", "kind", "refusal"),
    [
        ('{"a": 1}\n\n{"a": 2, "amou', None, "line 3 of orders: the record is not valid"),
        ('{"a": 2, "amou', None, "line 1 of orders: the record is not valid"),
        ("{'a': 2}", None, "line 1 of orders: the record is not valid"),
        ('{"a": NaN}\n{"a": NaN}', None, "line 1 .* no NaN"),
        ("[1, -Infinity]", None, "line 1 .* no Infinity"),
        ('1\n{"a": NaN}', "json", "line 2 .* no NaN"),
        ("[1]\n[2", None, "line 2 of orders: it is not a JSON object or array, but line 1 is"),
        ('t": 1}\n{"a": 2}', None, "line 2 of orders: it is a JSON object .* line 1 is not"),
    ],
)
def test_damaged_record_never_becomes_a_text(text: str, kind: str | None, refusal: str) -> None:
    with pytest.raises(click.UsageError, match=refusal):
        converted(text, kind)
