"""Reads the content of a message or a result as a stream, whether it is inline or an object of the
mailbox.

Programs with and without `async` get the same messages, so one class serves both. It requests a few
parts at a time, and only when the program needs them. So nothing runs in the background, and a
stream that the program leaves needs no clean-up.
"""

import asyncio
import io
import os
import secrets
import shutil
import stat
import tempfile
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, BinaryIO, Final, Protocol, Self

from mq9.client.data.reference import PartChecker, Reference, too_large
from mq9.client.runtime.background import running_loop
from mq9.client.runtime.blocking import FinishedBytes, also_blocking, finished, run_in_background
from mq9.errors import Mq9Error, error

# The client holds at most this much in memory without an explicit request.
LOADED_BYTES_MAX: Final = 256 * 1024 * 1024
_FILE_CHUNK_BYTES: Final = 256 * 1024  # of a local file; reading them hardly delays an event loop
_SNAPSHOT_MEMORY_BYTES: Final = 1024 * 1024  # A larger snapshot is a temporary file.


class ObjectSource(Protocol):
    """What a download needs of a client."""

    is_sync: bool

    @property
    def urls(self) -> list[str]:
        """The servers that have the objects."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of its connection."""

    def would_deadlock(self) -> bool:
        """Whether the connection needs the thread of the caller."""

    async def get_parts(self, reference: Reference, first: int) -> list[bytes]:
        """Return the next few parts, as the broker has them."""


class Download:
    """The parts of one object."""

    def __init__(self, store: ObjectSource, reference: Reference) -> None:
        self.store = store
        self.reference = reference
        self._checker = PartChecker(reference)
        self._corruption: Mq9Error | None = None

    async def read(self) -> bytes:
        """Return more of the content; nothing at its end.

        After an error of the connection, the next call continues.
        """
        content = b""
        while not content and self._checker.count < self.reference.parts:
            if self._corruption is not None:
                raise self._corruption
            parts = await self.store.get_parts(self.reference, self._checker.count)
            try:
                content = b"".join(map(self._checker.add, parts))
            except Mq9Error as failure:
                self._corruption = failure
                raise
        return content

    def read_sync(self) -> bytes:
        """Read as `read` does, in a thread that may block."""
        if self.store.would_deadlock():
            raise error(
                "INVALID_REQUEST",
                reason="this would block the client: use `async for` or `await content.aread()`",
            )
        return run_in_background(self.read())


def may_block(store: ObjectSource | None) -> bool:
    """Whether the caller has no event loop, and can wait for a download from this store.

    A program that calls `run_until_complete` has not started the loop of its client yet.
    """
    loop = None if store is None else store.loop
    return running_loop() is None and (loop is None or loop.is_running() or loop.is_closed())


class _Source(io.RawIOBase):
    """Inline bytes, a local file or a download, as the raw stream of a `Content`."""

    def __init__(self, source: bytes | Path | Download) -> None:
        self.rest = memoryview(source if isinstance(source, bytes) else b"")
        self.download = None if isinstance(source, bytes | Path) else source
        self.file: IO[bytes] | None = None
        self.size = len(self.rest) if self.download is None else self.download.reference.size
        if isinstance(source, Path):
            self.file = source.open("rb")
            self.size = os.fstat(self.file.fileno()).st_size

    def take_snapshot(self) -> None:
        """Replace a local file by a private copy, unless it is huge or no regular file."""
        original = self.file
        if original is None or self.size > LOADED_BYTES_MAX:
            return
        if not stat.S_ISREG(os.fstat(original.fileno()).st_mode):
            return
        copy = tempfile.SpooledTemporaryFile(_SNAPSHOT_MEMORY_BYTES)  # noqa: SIM115  # see `close`
        with original:
            try:
                shutil.copyfileobj(original, copy)
                self.file, self.size = copy, copy.tell()
                copy.seek(0)
            except OSError:  # The directory for temporary files can be read-only or full.
                with suppress(OSError):
                    copy.close()
                original.seek(0)
                self.file = io.BytesIO(original.read())

    def close(self) -> None:
        if self.file is not None:
            self.file.close()
        super().close()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self.rest and self.download is not None:
            self.rest = memoryview(self.download.read_sync())
        elif self.file is not None:
            self.rest = memoryview(self.file.read(min(len(buffer), _FILE_CHUNK_BYTES)))
        count = min(len(buffer), len(self.rest))
        buffer[:count], self.rest = self.rest[:count], self.rest[count:]
        return count


class Content(io.BufferedReader):
    """The content of a message or a result, with `size` bytes. Read it in one of two ways:

        async for chunk in message.open(): ...          or `await message.open().aread()`
        with message.open() as file: file.read(4096)    a binary file that waits, and cannot seek

    Instead of the last bytes, it raises DATA_DAMAGED if the size or the SHA-256 is wrong.
    """

    def __init__(self, source: bytes | Path | Download, *, is_snapshot: bool = False) -> None:
        self._source = _Source(source)
        if is_snapshot:
            self._source.take_snapshot()
        self.size = self._source.size
        super().__init__(self._source)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        source = self._source
        if source.rest:
            chunk, source.rest = bytes(source.rest), memoryview(b"")
            yield chunk
        while source.file is not None and (chunk := source.file.read(_FILE_CHUNK_BYTES)):
            yield chunk
        while source.download is not None and (chunk := await source.download.read()):
            yield chunk

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def blocks_caller(self) -> bool:
        download = self._source.download
        return may_block(None if download is None else download.store)

    @also_blocking(FinishedBytes)
    async def aread(self) -> bytes:
        """Read and return all of the content."""
        return b"".join([chunk async for chunk in self])

    @also_blocking(FinishedBytes)
    async def load(self, hint: str) -> bytes:
        """All of the content, for the client itself.

        Above the limit, raises PAYLOAD_TOO_LARGE with the hint.
        """
        if self.size > LOADED_BYTES_MAX:
            raise too_large(
                f"{self.size} bytes, and the client loads up to {LOADED_BYTES_MAX}; {hint}"
            )
        return await self.aread()

    def save(self, path: str | os.PathLike[str]) -> Awaitable[None]:
        """Write the content to a file, which appears only when it is complete.

        With `async`, await the result.
        """
        download = self._source.download
        if download is not None and not download.store.is_sync and running_loop() is not None:
            return self.asave(path)
        with _replacing(path) as file:
            while chunk := self.read1(1 << 21):
                file.write(chunk)
            _flush(file)
        return finished()

    @also_blocking(finished)
    async def asave(self, path: str | os.PathLike[str]) -> None:
        """Write the content to a file as `save` does, without blocking the event loop for long."""
        with _replacing(path) as file:
            async for chunk in self:
                await asyncio.to_thread(file.write, chunk)
            await asyncio.to_thread(_flush, file)


def _flush(file: BinaryIO) -> None:
    """Write a file to disk. It must survive a crash, because the message is acknowledged next."""
    file.flush()
    # A pipe or a device has nothing to store.
    if os.path.isfile(file.name):  # noqa: PTH113  # The name is text.
        os.fsync(file.fileno())


@contextmanager
def _replacing(path: str | os.PathLike[str]) -> Iterator[BinaryIO]:
    """A temporary file that replaces `path` at the end of the block.

    A device or a pipe is written directly.
    """
    target = Path(path)
    if target.exists() and not target.is_file():  # For a directory, this raises the right error.
        with target.open("wb") as file:
            yield file
        return
    target = target.resolve()  # This keeps a symbolic link.
    temporary = target.with_name(f".mq9-{secrets.token_hex(8)}.part")
    try:
        temporary.touch(target.stat().st_mode & 0o777 if target.exists() else 0o666, exist_ok=False)
    except OSError as failure:
        raise OSError(failure.errno, failure.strerror, os.fspath(path)) from None
    try:
        with temporary.open("wb") as file:
            yield file
        temporary.replace(target)
    finally:
        temporary.unlink(missing_ok=True)
