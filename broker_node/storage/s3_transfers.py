"""Moves the files of a backup to and from a bucket, in bounded memory and time.

Uploads do not use the transfer manager of boto3, which keeps one key for a whole file, and cannot
send the beginning of a stream last.
Downloads do not use it either, because s3transfer 0.19 deadlocks above 80 MiB if it writes to a
stream and validates no checksums: the first range keeps its place in a window of ten ranges until
it has scheduled all others.

Importing this module raises ImportError without the extra `s3`.
"""

from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from typing import Any, Final

from boto3.exceptions import Boto3Error
from botocore.exceptions import BotoCoreError, ClientError, IncompleteReadError

from mq9.common.net.s3_client import Patience, S3Client, TransferError, code_of, status_of

_RANGE_BYTES: Final = 8 << 20  # as in boto3
_RANGES_MAX: Final = 8  # that are requested or in memory at the same time
_READ_BYTES: Final = 256 << 10  # as in boto3
_PART_BYTES_MIN: Final = 8 << 20  # as in boto3
_PARTS_OF_S3: Final = 10_000
_PARTS_OF_ALL_STORES: Final = 1000  # the limit of Scaleway
_SIZE_MARGIN: Final = 1.25  # The size of a stream is an estimate.
_PARTS_IN_FLIGHT_MAX: Final = 4
_BYTES_IN_FLIGHT_MAX: Final = 128 << 20  # but at least one part
# It is short, because the report of a failed backup waits for the clean-up.
_FOR_CLEAN_UP: Final = Patience(connect_s=5.0, silence_s=5.0, attempts=1)

FAILURES: Final = (BotoCoreError, ClientError, Boto3Error, TransferError)


class StreamUpload:
    """An object that is uploaded while it is produced. The methods raise one of FAILURES.

    Its first part stays in memory until `finish` gets the bytes with which the object begins.
    """

    def __init__(self, client: S3Client, bucket: str, key: str, part_bytes: int) -> None:
        self._client = client
        self._object = {"Bucket": bucket, "Key": key}
        self._part_bytes = part_bytes
        self._in_flight_max = min(_PARTS_IN_FLIGHT_MAX, max(1, _BYTES_IN_FLIGHT_MAX // part_bytes))
        self._upload_id = ""  # of an unfinished upload; an object with one part needs none
        self._first_part = self._part = bytearray()
        self._parts: list[Future[dict[str, Any]]] = []  # from the second one on
        self._threads = ThreadPoolExecutor(_PARTS_IN_FLIGHT_MAX, "mq9-upload")

    def write(self, data: bytes) -> None:
        """Append to the object, and wait if the store is behind."""
        # Some stores need all parts but the last one to have the same size.
        while len(data) > (bytes_left := self._part_bytes - len(self._part)):
            self._part += data[:bytes_left]
            data = data[bytes_left:]
            self._end_part()
        self._part += data

    def finish(self, header: bytes) -> None:
        """Replace the first bytes with `header`, and create the object."""
        self._first_part[: len(header)] = header
        if not self._upload_id:
            self._client.call("put_object", **self._object, Body=self._first_part)
            return
        self._end_part()
        parts = [self._send(1, self._first_part), *(part.result() for part in self._parts)]
        try:
            self._client.call(
                "complete_multipart_upload",
                **self._object,
                UploadId=self._upload_id,
                MultipartUpload={"Parts": parts},
            )
        except ClientError as failure:
            # An attempt without a reply can have succeeded. The caller reads the object back.
            if code_of(failure) != "NoSuchUpload":
                raise
        self._upload_id = ""

    def close(self) -> None:
        """Ask the store to drop the parts of an unfinished upload. Raises nothing."""
        self._threads.shutdown(cancel_futures=True)
        self._first_part = self._part = bytearray()
        if self._upload_id:
            with suppress(*FAILURES):
                S3Client(_FOR_CLEAN_UP).call(
                    "abort_multipart_upload", **self._object, UploadId=self._upload_id
                )

    def _end_part(self) -> None:
        if self._part is self._first_part:
            self._upload_id = self._client.call("create_multipart_upload", **self._object)[
                "UploadId"
            ]
        else:
            if len(self._parts) >= self._in_flight_max:
                self._parts[-self._in_flight_max].result()
            # Copies of one size reuse the same memory, whereas grown bytearrays fragment the heap.
            content = bytes(self._part)
            self._parts.append(self._threads.submit(self._send, len(self._parts) + 2, content))
        self._part = bytearray()

    def _send(self, number: int, content: bytes | bytearray) -> dict[str, Any]:
        reply = self._client.call(
            "upload_part", **self._object, UploadId=self._upload_id, PartNumber=number, Body=content
        )
        return {"PartNumber": number, "ETag": reply["ETag"]}


def _fill(content: memoryview, body: Any) -> None:
    """Fill `content` from the body of a reply. Raises IncompleteReadError if that ends early."""
    filled = 0
    while filled < len(content):
        chunk = body.read(min(_READ_BYTES, len(content) - filled))
        if not chunk:
            raise IncompleteReadError(actual_bytes=filled, expected_bytes=len(content))
        content[filled : filled + len(chunk)] = chunk
        filled += len(chunk)


class Bucket:
    """The objects of one bucket. The methods raise one of FAILURES, or OSError for a local file.

    An attempt ends after `silence_s` without a byte. A request is retried for twice that time.
    """

    def __init__(self, name: str, silence_s: float) -> None:
        self._name = name
        self._client = S3Client(Patience(silence_s, silence_s, outage_s=2 * silence_s))

    def upload(self, path: Path, key: str, advance: Callable[[int], None] = lambda _: None) -> None:
        """Store a file. After a failure, ask the store to drop the parts that it has."""
        with (
            path.open("rb") as file,
            closing(self.begin_upload(key, path.stat().st_size)) as upload,
        ):
            while data := file.read(_READ_BYTES):
                upload.write(data)
                advance(len(data))
            upload.finish(b"")

    def begin_upload(self, key: str, estimated_bytes: int) -> StreamUpload:
        return StreamUpload(self._client, self._name, key, self.part_bytes(key, estimated_bytes))

    def part_bytes(self, key: str, estimated_bytes: int) -> int:
        """Return the smallest size of parts that the store permits, because they are in memory."""
        planned_bytes = int(estimated_bytes * _SIZE_MARGIN)
        if planned_bytes <= _PART_BYTES_MIN * _PARTS_OF_ALL_STORES:
            return _PART_BYTES_MIN
        return max(_PART_BYTES_MIN, planned_bytes // self._parts_max(key))

    def _parts_max(self, key: str) -> int:
        """Try the highest part number of S3 in an upload of its own: no request tells the limit."""
        upload = {"Bucket": self._name, "Key": key}
        upload["UploadId"] = self._client.call("create_multipart_upload", **upload)["UploadId"]
        try:
            self._client.call("upload_part", **upload, PartNumber=_PARTS_OF_S3, Body=b"\0")
        except ClientError:
            return _PARTS_OF_ALL_STORES
        finally:
            with suppress(*FAILURES):
                self._client.call("abort_multipart_upload", **upload)
        return _PARTS_OF_S3

    def download(self, key: str, write: Callable[[bytes], object]) -> None:
        """Pass the content of an object to `write`, in order.

        The ranges use a fixed set of buffers. If each thread allocated its own, glibc would keep
        the freed ones in that thread's arena, and memory would rise during a long download.
        """
        first = bytearray(_RANGE_BYTES)
        content, size = self._read_range(key, 0, first)
        write(bytes(content))
        starts = range(_RANGE_BYTES, size, _RANGE_BYTES)
        buffers = [first, *(bytearray(_RANGE_BYTES) for _ in starts[1:_RANGES_MAX])]
        window: deque[Future[tuple[memoryview, int]]] = deque()
        with ThreadPoolExecutor(_RANGES_MAX, "mq9-download") as threads:
            for start, buffer in zip(starts, cycle(buffers)):
                if len(window) == len(buffers):  # The oldest range still has this buffer.
                    write(bytes(window.popleft().result()[0]))
                window.append(threads.submit(self._read_range, key, start, buffer))
            while window:
                write(bytes(window.popleft().result()[0]))

    def folders(self, prefix: str) -> list[str]:
        """Return the names that follow `prefix` in keys, up to the next slash."""

        def read_pages(client: Any) -> list[dict[str, Any]]:
            paginator = client.get_paginator("list_objects_v2")
            return list(paginator.paginate(Bucket=self._name, Prefix=prefix, Delimiter="/"))

        pages = self._client.run(read_pages)
        return [
            folder["Prefix"].removeprefix(prefix).rstrip("/")
            for page in pages
            for folder in page.get("CommonPrefixes", ())
        ]

    def discard(self, keys: Iterable[str], unless_exists: str | None = None) -> None:
        """Delete objects in order, until the store refuses one or is silent. Raises nothing."""
        with suppress(*FAILURES):
            client = S3Client(_FOR_CLEAN_UP)
            if unless_exists is not None and self._may_exist(client, unless_exists):
                return
            for key in keys:
                client.run(partial(self._delete, key))

    def _delete(self, key: str, client: Any) -> None:
        with suppress(client.exceptions.NoSuchKey):
            client.delete_object(Bucket=self._name, Key=key)

    def _may_exist(self, client: S3Client, key: str) -> bool:
        try:
            client.call("head_object", Bucket=self._name, Key=key)
        except ClientError as failure:
            # Without the permission to list, a missing object is reported as forbidden.
            return status_of(failure) not in {403, 404}
        return True

    def _read_range(self, key: str, start: int, buffer: bytearray) -> tuple[memoryview, int]:
        """Read the range at `start` into `buffer`. Return its content and the size of the reply."""
        return self._client.run(partial(self._request_range, key, start, buffer))

    def _request_range(
        self, key: str, start: int, buffer: bytearray, client: Any
    ) -> tuple[memoryview, int]:
        # The first request names no range, which would be an error for an empty object. So the
        # size of its reply is that of the object.
        span = {"Range": f"bytes={start}-{start + _RANGE_BYTES - 1}"} if start else {}
        reply = client.get_object(Bucket=self._name, Key=key, **span)
        with closing(reply["Body"]) as body:
            size = reply.get("ContentLength")
            if size is None:  # A proxy may pass the content on in chunks, without its length.
                size = self._size_of(key)
                if "ContentRange" in reply:
                    size = min(size - start, _RANGE_BYTES)
            if span and size > _RANGE_BYTES:
                raise TransferError(f"the store does not return byte ranges of {key}")
            content = memoryview(buffer)[:size]
            _fill(content, body)
        return content, size

    def _size_of(self, key: str) -> int:
        size: int | None = self._client.call("head_object", Bucket=self._name, Key=key).get(
            "ContentLength"
        )
        if size is None:
            raise TransferError(f"the store does not report the size of {key}")
        return size
