"""What identifies a request, and what the journal has of its response. No IO.

The journal gets a digest of the request, and the status, content type and body of the response. It
gets no header and no URL, because both contain credentials.

httpx and httpx2 have the same interface, and mq9 depends on neither. So their objects are `Any`.
"""

import hashlib
import sys
from collections.abc import Mapping
from datetime import timedelta
from types import ModuleType
from typing import Any, Final, NamedTuple

import msgspec

_ERROR_CHARS_MAX: Final = 16_000
_SECRET_CHARS_MIN: Final = 8
# These describe the request. Any other header or parameter can be a credential.
_PLAIN_HEADERS: Final = frozenset(
    ("host", "accept", "accept-encoding", "connection", "content-type", "user-agent")
)
# These describe the bytes on the wire, and a stored body is decoded and whole.
_FRAMING_HEADERS: Final = frozenset(("content-encoding", "content-length", "transfer-encoding"))
# The SDKs of OpenAI and Anthropic then skip their pause before the next recorded try.
_REPLAYED_FAILURE_HEADERS: Final = {"retry-after-ms": "1"}


class RequestFailed(Exception):
    """The outcome of a request without a successful response. Journals contain this class name.

    Its arguments are the status, the content type and the body. If no response came, the status is
    0, and the content type is the name of the library's exception.
    """

    def __str__(self) -> str:
        match self.args:
            case (status, kind, body):
                return f"status {status}: {body[:200]}" if status else str(kind)
        return super().__str__()

    @property
    def status(self) -> int:
        return int(self.args[0])


class Identity(NamedTuple):
    """`key` stands for the whole request. `series` is the same for all turns with one model."""

    key: str
    series: str
    model: str


def identity_of(request: Any) -> Identity:
    """Identify a request whose body has been read. The host is left out, because it can move.

    A request is found by the digest of its method, path and canonical body, because a replay with
    the same responses builds the same requests. The headers can change with a deployment too.
    """
    body, model, is_stream = request.content, "", False
    try:
        decoded = msgspec.json.decode(body)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        # A form has a random boundary. A request without a body has its input in the query.
        boundary = request.headers.get("content-type", "").partition("boundary=")[2]
        body = body.replace(boundary.encode(), b"") if boundary else body or request.url.query
    else:
        body = msgspec.json.encode(decoded, order="sorted")
        if isinstance(decoded, dict):
            model, is_stream = str(decoded.get("model") or ""), bool(decoded.get("stream"))
    series = f"{request.method} {request.url.path} {model} {is_stream}"
    key = hashlib.sha256(series.encode(errors="replace") + b"\n" + body).hexdigest()[:32]
    return Identity(key, series, model)


def library_of(request: Any) -> ModuleType:
    """Return httpx or httpx2."""
    base = next(each for each in reversed(type(request).__mro__) if each is not object)
    return sys.modules[base.__module__.partition(".")[0]]


def stored_success(response: Any, body: bytes) -> dict[str, Any]:
    """Return the result of the step for a successful response."""
    stored = {"status": response.status_code, "type": response.headers.get("content-type", "")}
    try:
        return stored | {"text": body.decode()}
    except UnicodeDecodeError:
        return stored | {"base64": msgspec.to_builtins(body)}


def stored_failure(request: Any, response: Any, body: bytes) -> RequestFailed:
    """Return the error of the step for any other response, without credentials that it echoes."""
    text = body.decode(errors="replace")
    values = [
        *(value for name, value in request.headers.items() if name not in _PLAIN_HEADERS),
        *(value for _, value in request.url.params.multi_items()),
    ]
    words = {word for value in values for word in value.split() if len(word) >= _SECRET_CHARS_MIN}
    for word in sorted(words, key=len, reverse=True):
        text = text.replace(word, "***")
    content_type = response.headers.get("content-type", "")
    return RequestFailed(response.status_code, content_type, text[:_ERROR_CHARS_MAX])


def stored_transport_failure(failure: Exception) -> RequestFailed:
    """Return the error of the step for a request without a response. Its text can have the URL."""
    return RequestFailed(0, type(failure).__name__, "")


def response_from(request: Any, stored: Mapping[str, Any], live: Any) -> Any:
    """Return the response for a result of `stored_success`. `live` is None in a replay."""
    is_text = "text" in stored
    body = stored["text"].encode() if is_text else msgspec.convert(stored["base64"], bytes)
    headers = {"content-type": stored["type"]}
    return _response(request, stored["status"], headers, body, live)


def failed_response_from(request: Any, failure: RequestFailed, live: Any) -> Any:
    """Return the response for an error of `stored_failure`. `live` is None in a replay."""
    status, content_type, text = failure.args
    headers = {"content-type": content_type, **_REPLAYED_FAILURE_HEADERS}
    return _response(request, status, headers, text.encode(), live)


def transport_error_from(request: Any, failure: RequestFailed) -> Exception:
    """Return the library's exception for an error of `stored_transport_failure`."""
    library, name = library_of(request), failure.args[1]
    kind = getattr(library, name, None)
    if not (isinstance(kind, type) and issubclass(kind, library.RequestError)):
        kind = library.TransportError
    restored: Exception = kind(f"{name} in an earlier run of this task", request=request)
    return restored


def _response(request: Any, status: int, stored: dict[str, str], body: bytes, live: Any) -> Any:
    library = library_of(request)
    headers = stored.items() if live is None else live.headers.multi_items()
    response = library.Response(
        status,
        headers=[(name, value) for name, value in headers if name not in _FRAMING_HEADERS],
        stream=library.ByteStream(body),
        request=request,
    )
    response.elapsed = timedelta()
    return response
