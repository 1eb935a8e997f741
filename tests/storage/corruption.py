"""Corrupts files, as a disk does."""

from pathlib import Path


def overwrite(path: Path, offset: int, content: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)


def flip(path: Path, offset: int, bit: int = 0) -> None:
    overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1 << bit]))


def flip_text(path: Path, text: bytes) -> None:
    """Change one bit in the first occurrence of `text`."""
    flip(path, path.read_bytes().index(text))
