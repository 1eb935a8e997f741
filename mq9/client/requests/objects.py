"""Uploads files to the object store of a mailbox, and requests their parts.

data/reference.py has the format, and data/content.py reads. Each part is a request with its own
deadline and retries. Parts travel in rounds, and the *width* is the number of parts in a round. A
transfer begins with one part, and uses PARTS_IN_FLIGHT only while rounds are quick, so that lease
renewals and heartbeats still get through a slow link. This also bounds the memory.
"""

import asyncio
import base64
import hashlib
import inspect
import io
import os
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from copy import copy
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from mq9.client.data.content import Download
from mq9.client.data.files import File, cluster_of, is_stored
from mq9.client.data.message import Capability
from mq9.client.data.plain_sends import check_plain_call
from mq9.client.data.reference import (
    FILES,
    FOR_TASK,
    KEY_BYTES,
    OBJECT,
    Reference,
    encrypt_part,
    too_large,
)
from mq9.client.data.sealing import SEALED
from mq9.client.data.values import encode_with_files, is_file
from mq9.client.data.wire import SendOptions, json_body, reply_fields, send_headers, subject
from mq9.client.requests.agent_addresses import finds_agent
from mq9.client.runtime.background import running_loop
from mq9.client.transport.retry import NO_LIMIT, CallLimit, Repeat, once
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import OBJECT_BYTES_MAX
from mq9.errors import error
from mq9.protocol.address import public_address
from mq9.protocol.routing import ROUTE_ID

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient

PART_BYTES_MAX: Final = 512 * 1024  # in base64, it still fits into a reply of the usual size
PARTS_IN_FLIGHT: Final = internal_bound("client.objects.parts_in_flight", 4)  # they share a commit
# The least timeout of a part. It needs longer than other requests, and a failure loses the whole
# upload.
PART_TIMEOUT_S: Final = 30.0
FILES_MAX: Final = 32  # in one value; the limit of the broker
# If a full round would take longer than this, it would delay the renewals of leases.
SLOW_S: Final = 1.0

Put = Callable[[bytes, dict[str, str]], Awaitable[None]]  # stores one part with these headers


class FileReader:
    """Reads a binary file from its current position, without blocking the event loop."""

    def __init__(self, read: Callable[[int], Any]) -> None:
        self._read = read
        self._ahead = bytearray()
        self._has_ended = False

    async def has_more_than(self, count: int) -> bool:
        """Read ahead, and return whether more than `count` bytes are left.

        This can take several reads, because a pipe or a socket returns fewer bytes than requested.
        """
        while len(self._ahead) <= count and not self._has_ended:
            chunk = await asyncio.to_thread(
                self._read, max(count + 1 - len(self._ahead), io.DEFAULT_BUFFER_SIZE)
            )
            if inspect.isawaitable(chunk):
                chunk = await chunk
            if not isinstance(chunk, bytes | bytearray | memoryview):
                raise error(
                    "INVALID_REQUEST",
                    reason='the file must be binary and blocking: open it with "rb"',
                )
            self._ahead += chunk
            self._has_ended = not chunk
        return len(self._ahead) > count

    async def read(self, count: int) -> bytes:
        """Return the next `count` bytes, or fewer at the end."""
        await self.has_more_than(count)
        chunk = bytes(self._ahead[:count])
        del self._ahead[:count]
        return chunk


@asynccontextmanager
async def read_file(source: Any) -> AsyncIterator[FileReader]:
    """Yield a reader for a path, a `File` or a file object. A file object stays open."""
    if isinstance(source, File):
        if source.store is not None:
            download = Download(source.store, source.source)
            yield FileReader(lambda _: download.read())
            return
        content = source.source
        source = io.BytesIO(content) if isinstance(content, bytes | bytearray) else content
    if isinstance(source, os.PathLike):
        with await asyncio.to_thread(Path(source).open, "rb") as file:
            _check_size(os.fstat(file.fileno()).st_size)
            yield FileReader(file.read)
        return
    if isinstance(source, io.TextIOBase):
        raise error("INVALID_REQUEST", reason='the file must be binary: open it with "rb"')
    reader = FileReader(source.read)
    is_exhausted = not await reader.has_more_than(0)
    # An empty file is valid, but a position above 0 means that the content lies behind it.
    if is_exhausted and isinstance(source, io.IOBase) and source.seekable() and source.tell():
        raise error("INVALID_REQUEST", reason="the file is at its end: call `seek(0)` first")
    yield reader


class ObjectStore:
    """The objects of all mailboxes, for one client.

    `is_sync` says that the program has no `async`, even if its thread has an event loop.
    """

    def __init__(self, client: CommandClient) -> None:
        self.is_sync = False
        self._download_width = 1  # the parts that the link has last been able to take at once
        self._client = client
        self._connection = client.channel.connection
        self.urls: list[str] = self._connection.urls
        self._repeat: Repeat = once
        self._limit = NO_LIMIT

    def repeating(self, repeat: Repeat) -> ObjectStore:
        """Return a view of this store that sends each request through `repeat`."""
        view = copy(self)
        view._repeat = repeat  # noqa: SLF001  # It is of this class.
        return view

    def within(self, limit: CallLimit) -> ObjectStore:
        """Return a view of this store whose requests belong to a call with this limit."""
        view = copy(self)
        view._limit = limit  # noqa: SLF001  # It is of this class.
        return view

    @property
    def payload_max(self) -> int:
        return self._connection.payload_max

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop of the connection."""
        return self._connection.loop

    def would_deadlock(self) -> bool:
        """Whether the connection needs the thread of the caller."""
        return running_loop() is not None and running_loop() is self._connection.loop

    async def file_message(
        self,
        mail_address: str,
        source: Any,
        options: SendOptions,
        timeout_s: float | None,
        for_task: str = "",
    ) -> tuple[bytes, SendOptions]:
        """Return the payload and the options of the message for a file.

        A small file is the payload itself. A larger one is uploaded, and the payload refers to it.
        """
        headers = self._checked_headers(options)
        inline_max = self.payload_max // 2
        async with read_file(source) as reader:
            if not await reader.has_more_than(inline_max):
                return await reader.read(inline_max), {**options, "headers": headers}
            if isinstance(mail_address, Capability):
                mail_address, headers[ROUTE_ID] = await self._pin(mail_address, options, timeout_s)
            put = partial(self.put_part, mail_address, timeout_s=timeout_s, for_task=for_task)
            reference = await self.upload(
                mail_address, reader, put, is_sealed=options.get("seal_for") is not None
            )
        return reference.encoded(), {**options, "headers": {**headers, OBJECT: reference.header}}

    async def _pin(
        self, capability: Capability, options: SendOptions, timeout_s: float | None
    ) -> tuple[str, str]:
        """Choose the agent before the upload.

        Returns its address, and the route id that leads the message to the same agent.
        """
        route_id = options.get("msg_id") or self._client.next_id()
        routing = await self._repeat(
            partial(self._client.channel.route, capability, options, timeout_s, route_id)
        )
        return routing.mail_address, route_id

    def _checked_headers(self, options: SendOptions) -> dict[str, str]:
        """Return the program's headers. Wrong options fail here, before a long upload."""
        send_headers(options)
        check_plain_call(options)
        if (name := options.get("seal_for")) is not None:
            self._client.sealer.recipient(name)
        return {
            key: value
            for key, value in (options.get("headers") or {}).items()
            if key.lower() not in (OBJECT, FILES)
        }

    async def task_message(
        self,
        mail_address: str,
        value: Any,
        options: SendOptions,
        timeout_s: float | None,
        for_task: str = "",
    ) -> tuple[bytes, SendOptions]:
        """Do what `file_message` does for the input of a task: a file, or a value with files.

        `for_task` is the parent of the task.
        """
        # A peer cluster gets a stored file like any other, so a small one needs no upload.
        is_remote = "@" in mail_address and not isinstance(mail_address, Capability)
        if is_file(value) and (not is_stored(value) or is_remote):
            return await self.file_message(
                mail_address, value, options, timeout_s, for_task=for_task
            )
        headers = self._checked_headers(options)
        if isinstance(mail_address, Capability):
            mail_address, headers[ROUTE_ID] = await self._pin(mail_address, options, timeout_s)
        put = partial(self.put_part, mail_address, timeout_s=timeout_s, for_task=for_task)
        encoded, files = encode_with_files(value, "payload")
        payload, listed = await self.attach(
            mail_address, encoded, files, put, is_sealed=options.get("seal_for") is not None
        )
        return payload, {**options, "headers": {**headers, FILES: listed}}

    async def attach(
        self, mail_address: str, encoded: bytes, files: dict[str, Any], put: Put, *, is_sealed: bool
    ) -> tuple[bytes, str]:
        """Store the files that `encode_with_files` has found.

        Returns the JSON with their references, and the value of the header `mq9-files`.
        """
        if len(files) > FILES_MAX:
            raise error(
                "INVALID_REQUEST",
                reason=f"a value can contain {FILES_MAX} files, and this one has {len(files)}",
            )
        listed = {}
        for mark, source in files.items():
            file = source if isinstance(source, File) else File(source)
            # A stored file is reused only in the same cluster, and only if it is sealed like the
            # message: its key must not reach the broker, and a sealed task must not have a plain
            # file.
            if (
                file.store is not None
                and file.store.urls == self.urls
                and cluster_of(file.source.mailbox) == cluster_of(mail_address)
                and bool(file.source.key) == is_sealed
            ):
                reference = file.source
            else:
                async with read_file(file) as reader:
                    reference = await self.upload(mail_address, reader, put, is_sealed=is_sealed)
            reference = msgspec.structs.replace(
                reference, name=file.name, media_type=file.media_type
            )
            encoded = encoded.replace(f'"{mark}"'.encode(), reference.encoded())
            listed[reference.id] = f"{reference.header} {reference.mailbox}"
        return encoded, ",".join(listed.values())

    async def upload(
        self, mail_address: str, reader: FileReader, put: Put, *, is_sealed: bool, kind: str = ""
    ) -> Reference:
        """Store the content as a new object. Empty content is one empty part."""
        object_id = secrets.token_hex(16)
        key = secrets.token_bytes(KEY_BYTES) if is_sealed else b""
        part_bytes = max(1, min(PART_BYTES_MAX, self.payload_max // 2))
        digest = hashlib.sha256()
        size = 0
        count = 0  # of the parts that have been read
        width = 1
        while count == 0 or await reader.has_more_than(0):
            parts: list[tuple[bytes, dict[str, str]]] = []
            while len(parts) < width and (count == 0 or await reader.has_more_than(0)):
                content = await reader.read(part_bytes)
                digest.update(content)
                headers = {OBJECT: object_id, "mq9-part": str(count)}
                if is_sealed:
                    headers[SEALED] = "part"
                parts.append((encrypt_part(key, count, content), headers))
                size += len(content)
                count += 1
            _check_size(size)
            began_s = time.monotonic()
            await all_results(put(*part) for part in parts)
            width = _next_width(len(parts), began_s)
        mailbox = public_address(self._client.channel.destination(mail_address))
        return Reference(
            id=object_id,
            mailbox=str(mailbox),
            size=size,
            parts=count,
            sha256=digest.hexdigest(),
            type=kind,
            key=key,
        )

    async def put_part(
        self,
        mail_address: str,
        part: bytes,
        headers: dict[str, str],
        timeout_s: float | None = None,
        for_task: str = "",
    ) -> None:
        """Store one part, and wait until it is durable. `for_task` is the task that needs it."""
        if for_task:
            headers = {**headers, FOR_TASK: for_task}
        if timeout_s is None:
            timeout_s = self._timeout_s
        await self._repeat(partial(_put, self._client, mail_address, part, headers, timeout_s))

    async def get_parts(self, reference: Reference, first: int, count: int = 0) -> list[bytes]:
        """Return `count` parts from the number `first` on, as the broker has stored them.

        Without `count`, return as many as the link can take.
        """
        if not count:
            count = self._download_width if first else 1  # A download begins with one part.
        numbers = range(first, min(first + count, reference.parts))
        began_s = time.monotonic()
        parts = await all_results(self._get_part(reference, number) for number in numbers)
        self._download_width = _next_width(len(parts), began_s)
        return parts

    async def _get_part(self, reference: Reference, number: int) -> bytes:
        client, body = self._client, json_body({"id": reference.id, "part": number})
        target = subject("OBJECT.GET", reference.mailbox)
        reply = await self._repeat(
            lambda: client.channel.connection.call(
                client.channel.attempts(self._timeout_s), target, body, reply_fields
            )
        )
        try:
            return base64.b64decode(reply["data"], validate=True)
        except TypeError, ValueError:
            raise error(
                "DATA_DAMAGED", reason=f"part {number} of the content is not base64"
            ) from None

    @property
    def _timeout_s(self) -> float:
        return self._limit.reply_timeout_s(max(self._client.timeout_s, PART_TIMEOUT_S))


@finds_agent
async def _put(
    client: CommandClient, mail_address: str, part: bytes, headers: dict[str, str], timeout_s: float
) -> None:
    target = subject("OBJECT.PUT", client.channel.destination(mail_address))
    await client.channel.connection.call(
        client.channel.attempts(timeout_s), target, part, reply_fields, headers
    )


def _next_width(count: int, began_s: float) -> int:
    """Return the width of the next round, after `count` parts that began at `began_s`."""
    is_quick = time.monotonic() - began_s < count * SLOW_S / PARTS_IN_FLIGHT
    return PARTS_IN_FLIGHT if is_quick else 1


def _check_size(size: int) -> None:
    if size > OBJECT_BYTES_MAX:
        raise too_large(
            f"a file can have {OBJECT_BYTES_MAX} bytes, and this one has at least {size}"
        )


async def all_results[Result](calls: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run calls at the same time, and wait for all. Raises the first error in their order."""
    results: list[Result] = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results
