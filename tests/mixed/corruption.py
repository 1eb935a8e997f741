"""What a bad disk does to the files of a process that does not run.

Each function gets a file and an older copy of it, which shows the recent writes, and returns what it has done.
"""

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from broker_node.storage.journal import JOURNAL_FILE
from mq9.lmdb_format.lmdb_file import DATA_FILE

BLOCK_BYTES: Final = 4096
HEADER_BLOCKS: Final = 2  # LMDB and the journal have their headers there

Corruption = Callable[[Path, Path, Random], str]


def copy_directory(source: Path, target: Path) -> None:
    """The holes of sparse files stay holes."""
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", str(source), str(target)], check=True)


def move_directory(source: Path, target: Path) -> None:
    """The target can be on another file system."""
    copy_directory(source, target)
    shutil.rmtree(source)


def choose_files(directory: Path, rng: Random) -> list[Path]:
    """Sometimes all files. Otherwise one, and most often one with data."""
    files = sorted(path for path in directory.iterdir() if path.is_file() and path.stat().st_size)
    if rng.random() < 0.2:
        return files
    return rng.choices(
        files, [8 if path.name in (DATA_FILE, JOURNAL_FILE) else 1 for path in files]
    )


def _read(path: Path, block: int) -> bytes:
    if not path.exists():
        return b""
    with path.open("rb") as file:
        return os.pread(file.fileno(), BLOCK_BYTES, block * BLOCK_BYTES)


def _write(path: Path, position: int, data: bytes) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), data, position)


def _used_blocks(path: Path) -> dict[int, int]:
    """Hashes of the blocks that contain more than zeros, by their numbers."""
    if not path.exists():
        return {}
    with path.open("rb") as file:
        blocks = enumerate(iter(lambda: file.read(BLOCK_BYTES), b""))
        return {number: hash(data) for number, data in blocks if data != bytes(len(data))}


def _recent_blocks(path: Path, old: Path) -> list[int]:
    """Those that were written since the copy. If there are none, the first one."""
    before = _used_blocks(old)
    return [
        number for number, content in _used_blocks(path).items() if before.get(number) != content
    ] or [0]


def _choose_block(path: Path, old: Path, rng: Random) -> int:
    """A header, a recent write, or any block with content. Most blocks of a file are none of these, and are never read."""
    used = list(_used_blocks(path)) or [0]
    return rng.choice(
        rng.choices([used[:HEADER_BLOCKS], _recent_blocks(path, old), used], [1, 3, 2])[0]
    )


def changed_bit(path: Path, old: Path, rng: Random) -> str:
    block = _choose_block(path, old, rng)
    data = _read(path, block)
    place, bit = (
        rng.choice([place for place, byte in enumerate(data) if byte] or [0]),
        rng.randrange(8),
    )
    _write(path, block * BLOCK_BYTES + place, bytes([data[place] ^ 1 << bit]))
    return f"bit {bit} of byte {block * BLOCK_BYTES + place} is changed"


def lost_end(path: Path, old: Path, rng: Random) -> str:
    block, size = _choose_block(path, old, rng), path.stat().st_size
    end = block * BLOCK_BYTES + rng.choice((0, rng.randrange(len(_read(path, block)))))
    os.truncate(path, end)
    return f"{end} of {size} bytes are left"


def lost_write(path: Path, old: Path, rng: Random) -> str:
    """One recent write, or many of them, never reached the disk."""
    recent = _recent_blocks(path, old)
    lost = sorted(rng.sample(recent, rng.choice((1, rng.randint(1, len(recent))))))
    for block in lost:
        size = len(_read(path, block))
        _write(path, block * BLOCK_BYTES, _read(old, block)[:size].ljust(size, b"\0"))
    return f"{len(lost)} of {len(recent)} recent blocks have their old content, from block {lost[0]} on"


def misplaced_write(path: Path, old: Path, rng: Random) -> str:
    """A recent write has reached another block instead of its own."""
    source = rng.choice(_recent_blocks(path, old))
    target = rng.choice([block for block in _used_blocks(path) if block != source] or [source + 1])
    data = _read(path, source)
    _write(path, source * BLOCK_BYTES, _read(old, source)[: len(data)].ljust(len(data), b"\0"))
    _write(path, target * BLOCK_BYTES, data)
    return f"block {source} was written to block {target}"


def missing_file(path: Path, old: Path, rng: Random) -> str:
    path.unlink()
    return "it is deleted"


CORRUPTIONS: Final[tuple[Corruption, ...]] = (
    changed_bit,
    lost_end,
    lost_write,
    misplaced_write,
    missing_file,
)
