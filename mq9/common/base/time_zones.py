"""Time zones with the newest rules on this machine.

`ZoneInfo(name)` prefers the files of the operating system, even if the package tzdata is newer.
Either can be the older one, and governments change their rules every year.
"""

import re
import zoneinfo
from contextlib import suppress
from functools import cache
from importlib.resources import files
from pathlib import Path
from typing import Final

_VERSION: Final = re.compile(r"\d{4}[a-z]+")  # Such as 2025b. Later ones sort after earlier ones.
_VERSION_FILES: Final = ("tzdata.zi", "+VERSION")  # of Linux, and of macOS


@cache
def time_zone(name: str) -> zoneinfo.ZoneInfo:
    """Return the zone with this IANA name. Raises the same exceptions as `ZoneInfo`."""
    preferred_by_python = zoneinfo.ZoneInfo(name)  # This also refuses a name that is a path.
    try:
        package = files("tzdata.zoneinfo")
    except ModuleNotFoundError:  # Only a server always has it.
        return preferred_by_python
    packaged = package.joinpath(name)
    package_version = _version_in(Path(str(package)))
    if not packaged.is_file() or _system_version(name) >= package_version:
        return preferred_by_python
    with packaged.open("rb") as file:
        return zoneinfo.ZoneInfo.from_file(file, key=name)


def _system_version(name: str) -> str:
    """Return the version of the folder from which `ZoneInfo` reads this zone."""
    for folder in map(Path, zoneinfo.TZPATH):
        if (folder / name).is_file():
            return _version_in(folder)
    return ""


def _version_in(folder: Path) -> str:
    """Return the version of a time zone database, or "" if it names none, which counts as old."""
    for file_name in _VERSION_FILES:
        with suppress(OSError), (folder / file_name).open(encoding="latin-1") as file:
            if found := _VERSION.search(file.readline()):
                return found[0]
    return ""
