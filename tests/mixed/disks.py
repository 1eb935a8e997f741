"""A separate file system for each broker. A fault can change its size while the broker runs."""

import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final, Self

from tests.mixed.corruption import copy_directory

LARGE_BYTES: Final = 4 << 30  # only the used part needs memory
RESERVE_BYTES: Final = 32 << 20


class Disks:
    """Entering raises OSError without the right to mount. At the end, the files move to ordinary directories."""

    def __init__(self, directory: Path, names: Iterable[str]) -> None:
        self._places = {name: directory / f"{name}.disk" for name in names}

    def __enter__(self) -> Self:
        for place in self._places.values():
            place.mkdir()
            _mount("-t", "tmpfs", "-o", f"size={LARGE_BYTES}", "tmpfs", str(place))
        return self

    def __exit__(self, *_: object) -> None:
        for place in self._places.values():
            copy_directory(place, copy := place.with_suffix(".copy"))
            subprocess.run(["umount", "-l", str(place)], check=True)
            copy.replace(place)

    def data(self, name: str) -> Path:
        return self._places[name] / "data"

    def is_at_reserve(self, name: str) -> bool:
        return shutil.disk_usage(self._places[name]).free < RESERVE_BYTES

    def shrink(self, name: str, free_bytes: int) -> None:
        """Leave so much space above the reserve."""
        self._resize(name, shutil.disk_usage(self._places[name]).used + RESERVE_BYTES + free_bytes)

    def enlarge(self, name: str) -> None:
        self._resize(name, LARGE_BYTES)

    def _resize(self, name: str, size_bytes: int) -> None:
        _mount("-o", f"remount,size={size_bytes}", str(self._places[name]))


def _mount(*arguments: str) -> None:
    done = subprocess.run(["mount", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(done.stderr.strip())
