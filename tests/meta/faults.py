"""What a disk can do to the directory of a meta node that does not run."""

import mmap
import random
import shutil
from pathlib import Path
from typing import Final

Files = dict[str, bytes]  # a copy of a directory

PAGE_BYTES: Final = mmap.PAGESIZE  # as in LMDB
FILE_FAULTS: Final = (
    "changed bit",
    "lost end",
    "zeroed page",
    "lost write",
    "misplaced write",
    "missing file",
    "old file",
)


def copy_of(directory: Path) -> Files:
    return {path.name: path.read_bytes() for path in sorted(directory.iterdir()) if path.is_file()}


def put_back(directory: Path, files: Files) -> None:
    """Replace the directory by a copy."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, content in files.items():
        (directory / name).write_bytes(content)


def corrupt_file(directory: Path, fault: str, old: Files, rng: random.Random) -> None:
    """Apply one of FILE_FAULTS to one file, most often to the data file. `old` is an earlier copy of the
    directory."""
    files = copy_of(directory)
    name = "data.mdb" if rng.random() < 0.8 else rng.choice(list(files))
    if fault == "missing file":
        (directory / name).unlink()
    else:
        (directory / name).write_bytes(_corrupted(files[name], fault, old.get(name, b""), rng))


def _corrupted(content: bytes, fault: str, old: bytes, rng: random.Random) -> bytes:
    pages, old_pages = _pages(content), _pages(old)
    place = rng.randrange(len(pages))
    if fault == "old file":
        return old
    if fault == "lost end":
        return content[: rng.choice([place * PAGE_BYTES, rng.randrange(len(content))])]
    if fault == "changed bit":
        page = bytearray(pages[place])
        # LMDB fills both ends first
        position = rng.choice([rng.randrange(len(page)), rng.randrange(160), -rng.randrange(160)])
        page[position % len(page)] ^= 1 << rng.randrange(8)
        pages[place] = bytes(page)
    elif fault == "zeroed page":
        pages[place] = bytes(len(pages[place]))
    elif fault == "misplaced write":
        pages[place] = rng.choice(pages)
    else:
        assert fault == "lost write"
        written = [
            number
            for number, (page, before) in enumerate(zip(pages, old_pages, strict=False))
            if page != before
        ]
        for number in rng.sample(written, min(len(written), rng.choice([1, 1, 3]))):
            pages[number] = old_pages[number]
    return b"".join(pages)


def _pages(content: bytes) -> list[bytes]:
    return [content[start : start + PAGE_BYTES] for start in range(0, len(content), PAGE_BYTES)]
