"""A file as a field of an input or a result. objects.py uploads it; docs/build/web.md is the
manual.

In the JSON, a reference stands for each file. A value of a program can look the same, so a reader
looks for references only if the header `mq9-files`, `result_files` of a task, or the head of an
envelope says that there are some.
"""

import os
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import msgspec

from mq9.client.data.content import Content, Download, ObjectSource, may_block
from mq9.client.data.reference import Reference, read_reference
from mq9.client.runtime.blocking import FinishedBytes, also_blocking
from mq9.errors import Mq9Error, error


class File:
    """`File(source, name="scan.pdf")` sends a path, bytes, a binary file object, or an upload of a
    web framework.

    The receiver gets a `File` too. It can read it, or pass it on in a subtask or a result without a
    download. The sender has chosen `name`: do not use it as a path.
    """

    def __init__(
        self, source: Any, *, name: str | None = None, media_type: str | None = None
    ) -> None:
        self.source: Any = Path(source) if isinstance(source, str) else source
        known = getattr(self.source, "filename", None) or getattr(self.source, "name", None)
        self.name = name or (Path(known).name if isinstance(known, str) else "")
        self.media_type: str = media_type or getattr(source, "content_type", None) or ""
        # The store of a received file, whose `source` is a reference.
        self.store: ObjectSource | None = None

    def __repr__(self) -> str:
        return f"File({self.name!r})"

    @property
    def size(self) -> int:
        """The number of bytes."""
        return self._stream().size

    def open(self) -> Content:
        """Return the content as a stream, for `async for` or as a binary file.

        For a path, it is a snapshot, so the program can overwrite the file. A pipe and a file above
        256 MiB are read in place.
        """
        if not isinstance(self.source, os.PathLike):
            return self._stream()
        return Content(Path(self.source), is_snapshot=True)

    def _stream(self) -> Content:
        """Return the content for a caller that uses it at once, and so needs no snapshot."""
        if self.store is not None:
            return Content(Download(self.store, self.source))
        if isinstance(self.source, os.PathLike):
            return Content(Path(self.source))
        if not isinstance(self.source, bytes):
            raise error(
                "INVALID_REQUEST",
                reason="this File only sends a file object: read the object itself",
            )
        return Content(self.source)

    def read(self) -> bytes:
        """Return all of the content, in a function without `async`."""
        return self._stream().read()

    def blocks_caller(self) -> bool:
        return may_block(self.store)

    @also_blocking(FinishedBytes)
    async def aread(self) -> bytes:
        """Read and return all of the content."""
        return await self._stream().aread()

    def save(self, path: str | os.PathLike[str]) -> Awaitable[None]:
        """Write the content to a file, which appears only when it is complete.

        With `async`, await the result.
        """
        return self._stream().save(path)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: Any, _handler: Any) -> Any:
        from pydantic_core import core_schema  # noqa: PLC0415  # Only pydantic calls this method.

        from mq9.client.data.values import file_mark  # noqa: PLC0415  # it imports this module

        writer = core_schema.plain_serializer_function_ser_schema(file_mark, when_used="json")
        return core_schema.is_instance_schema(cls, serialization=writer)


def stored_file(store: ObjectSource, reference: Reference) -> File:
    """Return the file that a reference stands for."""
    file = File(reference, name=reference.name, media_type=reference.media_type)
    file.store = store
    return file


def is_stored(value: Any) -> bool:
    """Whether the value is a file that a broker has already."""
    return isinstance(value, File) and value.store is not None


def with_files(value: Any, store: ObjectSource) -> Any:
    """Return a value from JSON, with a `File` for each reference."""
    if isinstance(value, list):
        return [with_files(item, store) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {"$object"}:
        try:
            return stored_file(store, read_reference(msgspec.json.encode(value)))
        except Mq9Error:  # a value of the program
            pass
    return {name: with_files(item, store) for name, item in value.items()}


def cluster_of(address: str) -> str:
    """Return the end of an address that names its cluster, such as `@eu`, or an empty text."""
    _, at, cluster = address.partition("@")
    return at + cluster.partition("~")[0]  # The owner token can precede or follow the cluster.


def name_cluster(value: Any, cluster: str) -> None:
    """Add `cluster` to the references in a result, which its agent has written for its own one."""
    if not cluster or not isinstance(value, list | dict):
        return
    reference = value.get("$object") if isinstance(value, dict) else None
    mailbox = reference.get("mailbox") if isinstance(reference, dict) else None
    if reference and isinstance(mailbox, str) and "@" not in mailbox:
        reference["mailbox"] = mailbox + cluster
    for item in value.values() if isinstance(value, dict) else value:
        name_cluster(item, cluster)
