"""Text files with every mark, encoding and line end that editors write."""

from pathlib import Path

import pytest

from mq9.common.files.text_files import decode_text, lines_of, read_text
from mq9.errors import RequestError

TEXT = "Grüße, 翻译\n"


@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
)
def test_the_text_is_the_same_in_each_encoding(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == TEXT


def test_utf_16_of_big_endian_machines() -> None:
    assert decode_text(("\ufeff翻译").encode("utf-16-be")) == "翻译"


@pytest.mark.parametrize("data", [b"", b"\xef\xbb\xbf", b"\xff\xfe"])
def test_an_empty_file_is_an_empty_text(data: bytes) -> None:
    assert decode_text(data) == ""


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        ("one\ntwo\ndrei für\n".encode("cp1252"), "line 3 is not UTF-8; save the file as UTF-8"),
        ("one".encode("utf-16")[:-1], "line 1 is not UTF-16-LE; save the file as UTF-8"),
        ("\n\n翻译".encode("utf-8-sig")[:-1], "line 3 is not UTF-8; save the file as UTF-8"),
        (b"one\r\ntwo\0", "line 2 has a NUL character; if the file is a text, save it as UTF-8"),
    ],
)
def test_another_encoding_is_an_error_with_the_line(data: bytes, reason: str) -> None:
    with pytest.raises(ValueError) as failure:
        decode_text(data)
    assert str(failure.value) == reason


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_only_line_ends_end_a_line(end: str) -> None:
    lines = ["a\u2028b\u2029", "c\x0bd\x0ce\x1cf\x85", "", "g"]
    assert list(lines_of(end.join(lines))) == lines
    assert list(lines_of(end.join(lines) + end)) == lines


def test_appended_files_keep_no_mark() -> None:
    assert list(lines_of(decode_text("one\n".encode("utf-8-sig") * 2))) == ["one", "one"]


def test_an_error_names_the_file(tmp_path: Path) -> None:
    path = tmp_path / "access.txt"
    with pytest.raises(RequestError, match=f"cannot read {path}: No such file"):
        read_text(path)
    path.write_bytes(b"f\xfcr")
    with pytest.raises(RequestError, match=f"cannot read {path}: line 1 is not UTF-8"):
        read_text(path)
