"""The S3-compatible store of the archive: reads, writes and deletes objects on its own threads.

An upload is complete only when the store has returned the same content, because the broker then
deletes its own copy. Every request ends: it has a time limit for the connection, for the time
without a byte, and for the whole content.
"""

import io
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from queue import SimpleQueue
from threading import Thread
from typing import Final

from broker_node.base.holdings import holds
from mq9.common.base.backoff import next_pause
from mq9.common.base.clock import Clock
from mq9.common.base.extras import install_command
from mq9.common.config.limits import (
    ARCHIVE_DOWNLOADS_MAX,
    ARCHIVE_RETRY_S_MAX,
    ARCHIVE_UPLOADS_WAITING_MAX,
)
from mq9.common.net import s3
from mq9.common.net.s3_client import (
    Patience,
    S3Client,
    code_of,
    is_about_credentials,
    is_transient,
    status_of,
)
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.archive")

_READ_S: Final = 10  # without a byte
_CONTENT_S: Final = 60  # for the whole content of an object
_ATTEMPTS: Final = 2  # a client waits for a download, and can retry itself
_READER_CONNECT_S: Final = 3
_WRITER_CONNECT_S: Final = 20  # also the limit for sending the content
# The pauses before the attempts to read a new object, which some stores show only later.
_VISIBLE_AFTER_S: Final = (0.0, 0.2, 1.0, 3.0)
_REFUSALS_S: Final = 3600.0  # the log reports refused deletions at most this often
_READ_BYTES: Final = 1 << 16

Job = Callable[[S3Client], bytes]
OnEnd = Callable[[Mq9Error | None, bytes], None]


class _ThreadPool:
    """Threads with one queue. They start with the first job, and never delay the process's end."""

    def __init__(self, name: str, count: int, run: Callable[[Job, OnEnd], None]) -> None:
        self._name = name
        self._count = count
        self._run = run
        self._jobs: SimpleQueue[tuple[Job, OnEnd] | None] = SimpleQueue()
        self._is_started = False

    def submit(self, job: Job, done: OnEnd) -> None:
        self._jobs.put((job, done))
        if not self._is_started:
            self._is_started = True
            for _ in range(self._count):
                Thread(target=self._work, name=self._name, daemon=True).start()

    def close(self) -> None:
        """End the threads after their jobs. The caller does not wait for them."""
        for _ in range(self._count):
            self._jobs.put(None)

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None:
            self._run(*item)


@holds(for_requests="uploads_waiting")
class S3Objects:
    """An `ObjectStore` (archive.py). All public methods run on the thread of the event loop."""

    def __init__(
        self, url: str, clock: Clock, call_soon_threadsafe: Callable[[Callable[[], None]], object]
    ) -> None:
        """Create the client of the store at `url`, which is `s3://BUCKET/PREFIX`.

        Raises INVALID_REQUEST if boto3 is not installed.
        """
        if find_spec("boto3") is None:
            raise error(
                "INVALID_REQUEST",
                reason=f"--archive needs more packages: `{install_command('s3')}`",
            )
        self.url = url.rstrip("/")
        self.problem = ""  # the last failure; empty while the store works
        self.uploads_waiting = 0
        self.downloads = 0  # since the start
        self.failures = 0  # since the start
        self._clock = clock
        self._call_soon = call_soon_threadsafe
        self._pause_s = 0.0  # before the next upload after a failure
        self._ready_at_s = 0.0
        self._is_reported = False  # the log contains the problem
        self._next_report_s = 0.0
        self._next_refusal_s = 0.0
        self._is_closed = False
        readers = S3Client(Patience(_READER_CONNECT_S, _READ_S, attempts=_ATTEMPTS), clock)
        writer = S3Client(Patience(_WRITER_CONNECT_S, _READ_S, attempts=_ATTEMPTS), clock)
        self._readers = _ThreadPool(
            "mq9-archive-read", ARCHIVE_DOWNLOADS_MAX, partial(self._run, readers)
        )
        self._writer = _ThreadPool("mq9-archive-write", 1, partial(self._run, writer))

    def is_ready(self) -> bool:
        return (
            self.uploads_waiting < ARCHIVE_UPLOADS_WAITING_MAX
            and self._clock.monotonic_s() >= self._ready_at_s
        )

    def read(self, url: str, size: int, done: OnEnd) -> None:
        def on_end(failure: Mq9Error | None, data: bytes) -> None:
            if failure is None:
                self.downloads += 1
            done(failure, data)

        self._readers.submit(partial(_read, url, size), on_end)

    def write(self, url: str, data: bytes, done: Callable[[Mq9Error | None], None]) -> None:
        self._change(partial(_write, url, data), lambda failure, _: done(failure))

    def delete(self, urls: Sequence[str], done: Callable[[set[str], set[str]], None]) -> None:
        deleted: set[str] = set()
        refused: dict[str, str] = {}  # the reasons by URL

        def on_end(_failure: Mq9Error | None, _data: bytes) -> None:
            now_s = self._clock.monotonic_s()
            if refused and now_s >= self._next_refusal_s:
                url, reason = next(iter(refused.items()))
                log.warning(
                    "the archive refuses to delete objects, for example %s: %s", url, reason
                )
                self._next_refusal_s = now_s + _REFUSALS_S
            done(deleted, set(refused))

        self._change(partial(_delete, urls, deleted, refused), on_end)

    def _change(self, job: Job, done: OnEnd) -> None:
        """Queue an upload or a deletion. After a failure, `is_ready` is False for a while."""

        def on_end(failure: Mq9Error | None, data: bytes) -> None:
            self.uploads_waiting -= 1
            if failure is None:
                self._pause_s = 0.0
            else:
                self._pause_s = next_pause(self._pause_s, 1.0, ARCHIVE_RETRY_S_MAX)
                self._ready_at_s = self._clock.monotonic_s() + self._pause_s
            done(failure, data)

        self.uploads_waiting += 1
        self._writer.submit(job, on_end)

    def close(self) -> None:
        """Stop the threads. Unfinished requests have no effect on the data of the broker."""
        self._is_closed = True
        self._readers.close()
        self._writer.close()

    def _run(self, client: S3Client, job: Job, done: OnEnd) -> None:
        """Do a job on the present thread."""
        if self._is_closed:
            return
        problem, data = "", b""
        try:
            data = job(client)
        except Exception as failure:  # noqa: BLE001
            # boto3 raises many kinds. The thread must go on, and the request needs a reply.
            problem = f"{type(failure).__name__}: {failure}"
        if not self._is_closed:
            self._call_soon(partial(self._finish, problem, data, done))

    def _finish(self, problem: str, data: bytes, done: OnEnd) -> None:
        """Report the result of a job on the thread of the event loop."""
        if self._is_closed:
            return
        now_s = self._clock.monotonic_s()
        if problem and not self._is_reported and now_s >= self._next_report_s:
            log.warning("the archive %s cannot be used, will retry: %s", self.url, problem)
            self._is_reported = True
            # If only some requests fail, the log must not fill up.
            self._next_report_s = now_s + ARCHIVE_RETRY_S_MAX
        elif self._is_reported and not problem:
            log.info("the archive %s works again", self.url)
            self._is_reported = False
        self.problem = problem
        failure = None
        if problem:
            self.failures += 1
            # Clients do not learn the reason, because it may contain addresses and names.
            failure = error("UNAVAILABLE", reason="the archive cannot be reached, retry")
        done(failure, data)


# --- Jobs, which run on the threads ---------------------------------------------------------------


def _read(url: str, size: int, client: S3Client) -> bytes:
    """Return the content of an object that should have `size` bytes, or b"" if it is missing."""
    try:
        data = _download(url, size + s3.FRAMING_BYTES_MAX, client)
    except Exception as failure:  # This module must load without the classes of boto3.
        if code_of(failure) == "NoSuchKey":
            return b""
        if status_of(failure) != 403:
            raise
        raise PermissionError(f"{url} is forbidden, or it does not exist: {failure}") from failure
    content = io.BytesIO()
    if len(data) > size and s3.remove_framing(io.BytesIO(data), content):
        return content.getvalue()
    return data


def _write(url: str, data: bytes, client: S3Client) -> bytes:
    """Upload an object, and raise an error unless the same content can be read back."""
    bucket, key = s3.split(url)
    client.call("put_object", Bucket=bucket, Key=key, Body=data)
    problem: Exception | None = None
    for pause_s in _VISIBLE_AFTER_S:
        time.sleep(pause_s)
        try:
            if _download(url, len(data) + 1, client) == data:
                return b""
            problem = OSError(f"{url} has other content than the broker has sent")
        except Exception as failure:  # This module must load without the classes of boto3.
            # Without the permission to list, a missing object is reported as forbidden.
            if status_of(failure) not in {403, 404}:
                raise
            problem = failure
    assert problem is not None
    raise problem


def _delete(
    urls: Sequence[str], deleted: set[str], refused: dict[str, str], client: S3Client
) -> bytes:
    """Delete objects one by one: not all S3-compatible stores can delete several at once."""
    for url in urls:
        bucket, key = s3.split(url)
        try:
            client.call("delete_object", Bucket=bucket, Key=key)
        except Exception as failure:  # This module must load without the classes of boto3.
            status = status_of(failure)
            may_work_later = is_transient(failure) or is_about_credentials(failure)
            if not status or may_work_later or code_of(failure) == "NoSuchBucket":
                raise
            if status != 404:  # Some stores reply 404 for an object that is gone already.
                refused[url] = str(failure)
                continue
        deleted.add(url)
    return b""


def _download(url: str, size_max: int, client: S3Client) -> bytes:
    """Return the content of an object, or its first `size_max` bytes."""
    bucket, key = s3.split(url)
    end_s = time.monotonic() + _CONTENT_S
    chunks: list[bytes] = []
    with client.call("get_object", Bucket=bucket, Key=key)["Body"] as body:
        # `read1` returns what has arrived so far, but old versions of urllib3 do not have it.
        read = getattr(body, "read1", body.read)
        while size_max > 0 and (chunk := read(min(size_max, _READ_BYTES))):
            if time.monotonic() > end_s:
                raise TimeoutError(f"{url} arrives too slowly")
            chunks.append(chunk)
            size_max -= len(chunk)
    return b"".join(chunks)
