"""A small JSON file that helps a process after its restart, but that no process needs.

The file may be missing or corrupt, and a write may fail, for example on a full disk. None of
this is an error. A write is atomic but not synced, so it does not wait for the disk.
"""

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from mq9.common.files.text_files import read_bytes

log = logging.getLogger("mq9.cache_file")


class CacheFile[T]:
    """One value of the type `kind`. Without a path, nothing is stored. Use it on one thread."""

    def __init__(self, path: Path | None, kind: type[T], default: T) -> None:
        self._path = path
        self._has_warned = False
        self.value = default  # what the file contains
        if path is None:
            return
        try:
            self.value = msgspec.json.decode(read_bytes(path), type=kind)
        except FileNotFoundError:
            pass
        except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as failure:
            log.warning("the cache %s cannot be read, and is ignored: %s", path, failure)

    def store(self, value: T) -> None:
        """Write the value if the file has another one. After a failure, the next call retries."""
        if self._path is None or value == self.value:
            return
        draft = self._path.with_suffix(".new")
        try:
            draft.touch(mode=0o600)
            draft.write_bytes(msgspec.json.encode(value))
            draft.replace(self._path)
        except OSError as failure:
            with suppress(OSError):
                draft.unlink()
            if not self._has_warned:
                log.warning("the cache %s cannot be written: %s", self._path, failure)
            self._has_warned = True
            return
        self.value, self._has_warned = value, False
