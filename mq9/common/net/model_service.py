"""The HTTP client for OpenAI-compatible services: for embeddings, the judge and the guard.

Calls block, and are thread-safe. No redirect is followed, because only the host that the operator
has named may get the key. A request to a model changes nothing, so it can be repeated. Each outcome
goes to model_health.py, which finds the cause of a failure.

A URL keeps its query, and an ending `/embeddings` or `/chat/completions`. If it has Azure's
`api-version`, and the bearer token gets 401, the key goes into the header `api-key`. A connection
that was idle for 4 seconds is not used again, because the service may close it, or a firewall
forget it.

A broken connection and the statuses 408, 409 and 5xx get up to three attempts. After 429, or 503 as
for a full queue of Ollama, the client retries until its timeout, and obeys `retry-after-ms` and
`Retry-After`. `insufficient_quota` is final.
"""

import http.client
import random
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qs, urlsplit

import msgspec
import urllib3

from mq9.common.base.backoff import pause_after
from mq9.common.base.clock import Clock
from mq9.common.files.json_depth import shallow
from mq9.common.net.model_health import ServiceError, ServiceHealth
from mq9.common.net.retry_after import retry_after_s

_ATTEMPTS_MAX: Final = 3  # An overloaded service gets more, until the deadline.
_PAUSE_FIRST_S: Final = 0.1
_PAUSE_S_MAX: Final = 4.0
# Firewalls forget idle connections without notice, and vLLM closes them after 5 seconds.
IDLE_S_MAX: Final = 4.0
_READ_BYTES: Final = 64 * 1024
_DETAIL_CHARS: Final = 200
_TRANSIENT: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.CONFLICT)


class _Connections:
    """Keeps connections for a short time. A pool of urllib3 knows no age, so each has one."""

    def __init__(self, url: str, clock: Clock) -> None:
        self._url = url
        self._clock = clock
        self._lock = threading.Lock()
        # Each has the time of its expiry, and the oldest comes first. This one checks the URL.
        self._idle = deque([(clock.monotonic_s(), urllib3.connection_from_url(url))])
        self._is_closed = False

    @contextmanager
    def borrow(self) -> Iterator[urllib3.HTTPConnectionPool]:
        with self._lock:
            if self._is_closed:
                raise ServiceError("the client is closed")
            self._close_expired()
            pool = self._idle.pop()[1] if self._idle else urllib3.connection_from_url(self._url)
        try:
            yield pool
        finally:
            with self._lock:
                self._idle.append((self._clock.monotonic_s() + IDLE_S_MAX, pool))
                self._close_expired()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._close_expired()

    def _close_expired(self) -> None:
        while self._idle and (self._is_closed or self._idle[0][0] <= self._clock.monotonic_s()):
            self._idle.popleft()[1].close()


class ModelService:
    """One operation of a service, such as `/embeddings`."""

    def __init__(
        self, url: str, operation: str, key: str, clock: Clock, health: ServiceHealth
    ) -> None:
        """`url` may include the operation, and a query. Raises ValueError if it is no HTTP URL."""
        parts = urlsplit(url.strip())
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError("not an http(s) address such as http://127.0.0.1:8080/v1")
        self.host = parts.hostname
        path = parts.path.rstrip("/").removesuffix(operation) + operation
        self._target = f"{path}?{parts.query}" if parts.query else path
        self._connections = _Connections(url.strip(), clock)
        self._health = health
        self._clock = clock
        self._closed = threading.Event()
        self._key = key = key.strip().removeprefix("\ufeff")
        # The ways to present the key. The one that has worked comes first.
        self._logins = [{"Authorization": f"Bearer {key}"} if key else {}]
        if key and "api-version" in parse_qs(parts.query):
            # Azure takes an access token as a bearer token, but a key in a header of its own.
            self._logins.append({"api-key": key})

    def post[T](
        self,
        body: object,
        read: Callable[[bytes], T],
        timeout_s: float,
        reply_bytes_max: int,
        *,
        is_probe: bool = False,
    ) -> T:
        """Send a JSON value, and `read` the reply. Raises ServiceError after the last attempt.

        A probe does not wait for the end of an overload.
        """
        content, deadline_s = msgspec.json.encode(body), self._clock.monotonic_s() + timeout_s
        failures, was_delayed = 0, False
        while True:
            started_s = self._health.on_attempt()
            try:
                result = _result_of(read, self._attempt(content, deadline_s, reply_bytes_max))
            except ServiceError as failure:
                self._health.on_failure(failure)
                failures, was_delayed = failures + 1, failure.is_overload
                backoff_s = pause_after(failures, _PAUSE_FIRST_S, _PAUSE_S_MAX)
                pause_s = failure.retry_after_s + backoff_s * random.uniform(0.5, 1)
                has_attempt = failure.is_transient and failures < _ATTEMPTS_MAX
                has_time = self._clock.monotonic_s() + pause_s < deadline_s
                outlasts_overload = failure.is_overload and not is_probe
                may_retry = has_time and (has_attempt or outlasts_overload)
                if not may_retry or self._closed.wait(pause_s):
                    raise
            else:
                self._health.on_success(started_s, was_delayed=was_delayed)
                return result

    def close(self) -> None:
        """Close the connections, and end the pauses of retries."""
        self._closed.set()
        self._connections.close()

    def _attempt(self, content: bytes, deadline_s: float, reply_bytes_max: int) -> bytes:
        if not (self._key.isascii() and self._key.isprintable()):
            raise ServiceError("the key has characters that are not printable ASCII")
        logins = self._logins
        try:
            return self._exchange(logins[0], content, deadline_s, reply_bytes_max)
        except ServiceError as failure:
            if failure.status != HTTPStatus.UNAUTHORIZED or len(logins) == 1:
                raise
        self._logins = logins[::-1]
        return self._exchange(logins[1], content, deadline_s, reply_bytes_max)

    def _exchange(
        self, login: dict[str, str], content: bytes, deadline_s: float, reply_bytes_max: int
    ) -> bytes:
        try:
            with self._connections.borrow() as pool:
                response = pool.urlopen(
                    "POST",
                    self._target,
                    content,
                    {"Content-Type": "application/json", "Accept": "application/json", **login},
                    retries=False,
                    redirect=False,
                    timeout=urllib3.Timeout(total=self._remaining_s(deadline_s)),
                    preload_content=False,
                )
                reply = self._read(response, deadline_s, reply_bytes_max)
        except (urllib3.exceptions.HTTPError, OSError) as cause:
            failure = ServiceError(f"no response: {type(cause).__name__}")
            failure.detail = self._without_key(str(cause))
            failure.is_transient = True
            failure.is_timeout = isinstance(cause, urllib3.exceptions.ReadTimeoutError)
            raise failure from None
        if response.status != HTTPStatus.OK:
            raise self._failure_of(response, reply)
        return reply

    def _read(self, response: urllib3.BaseHTTPResponse, deadline_s: float, bytes_max: int) -> bytes:
        """Read the body. The timeout of the socket starts again with each byte, unlike ours."""
        reply = bytearray()
        try:
            while chunk := response.read1(_READ_BYTES, decode_content=True):
                reply += chunk
                if len(reply) > bytes_max:
                    raise ServiceError(f"the response is larger than {bytes_max} bytes")
                self._remaining_s(deadline_s)
        finally:
            response.close()  # After a complete body, the connection is back in the pool.
            response.release_conn()
        return bytes(reply)

    def _remaining_s(self, deadline_s: float) -> float:
        remaining_s = deadline_s - self._clock.monotonic_s()
        if remaining_s <= 0:
            failure = ServiceError("no complete response within the timeout")
            failure.is_timeout = failure.is_transient = True
            raise failure
        return remaining_s

    def _failure_of(self, response: urllib3.BaseHTTPResponse, reply: bytes) -> ServiceError:
        status = response.status
        failure = ServiceError(f"status {status} {http.client.responses.get(status, '')}")
        failure.status = status
        failure.is_transient = status in _TRANSIENT or status >= HTTPStatus.INTERNAL_SERVER_ERROR
        failure.retry_after_s = retry_after_s(
            response.headers.items(), self._clock.real_ms() / 1000
        )
        with suppress(KeyError, ValueError):  # OpenAI and Azure have this more exact header.
            failure.retry_after_s = max(0.0, float(response.headers["retry-after-ms"]) / 1000)
        with suppress(msgspec.DecodeError, ValueError, LookupError, TypeError):
            failure.code = str(msgspec.json.decode(shallow(reply))["error"]["code"])
        if status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            failure.detail = self._without_key(reply.decode(errors="replace"))
        return failure

    def _without_key(self, text: str) -> str:
        return (text.replace(self._key, "***") if self._key else text)[:_DETAIL_CHARS]


def _result_of[T](read: Callable[[bytes], T], reply: bytes) -> T:
    try:
        return read(reply)
    except (msgspec.MsgspecError, ValueError) as cause:
        failure = ServiceError("the reply is not the expected JSON")
        failure.detail = str(cause)
        raise failure from None
