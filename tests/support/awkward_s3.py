"""An S3-compatible store over HTTPS that behaves like the simplest ones, and fails on request.

It saves each upload as it arrives, so chunks and trailers become content. Deleting a missing object is an error. It checks only
the name of the access key, and no signatures.
"""

import base64
import hashlib
import re
import ssl
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qs, unquote, urlsplit

from tests.support.certificates import Authority
from tests.support.s3 import BUCKET, CREDENTIALS

HANG: Final = 0  # as a status: no reply
CUT: Final = 1  # as a status: half of the content, and then nothing
BREAK: Final = 2  # as a status: half of the content, and then the connection ends
PASS: Final = 3  # as a status: no fault, so that a later request gets the next one
LIST_PAGE: Final = 1000  # as in S3


class AwkwardStore:
    """The state of the store, which a test can read and change."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}  # by "BUCKET/KEY"
        self.requests: list[str] = []  # "METHOD BUCKET/KEY"
        self.parts_max = 10_000
        self.may_list = True  # otherwise, a missing object is as forbidden as a secret one
        self.access_keys = {CREDENTIALS["AWS_ACCESS_KEY_ID"]}  # all others are rejected
        self.has_object_lock = False  # uploads need a checksum, and nothing can be deleted
        self.hidden_reads = 0  # so many reads of existing objects do not find them
        self.changes_content = False
        self.sends_chunks = False  # in reply to GET, and so no Content-Length
        self.is_closing = threading.Event()
        self._faults: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        self.parts: defaultdict[str, dict[int, bytes]] = defaultdict(dict)  # of unfinished uploads

    def fail(self, method: str, status: int, code: str = "", times: int = 1) -> None:
        """Reply to the next requests with an error, HANG, CUT, BREAK or PASS."""
        self._faults[method] += [(status, code)] * times

    def next_fault(self, method: str) -> tuple[int, str] | None:
        return self._faults[method].pop(0) if self._faults[method] else None


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    store: AwkwardStore

    def setup(self) -> None:
        self.request.do_handshake()
        super().setup()

    def log_message(self, format: str, *arguments: object) -> None:  # noqa: A002  # the name in the base class
        pass

    def handle_one_request(self) -> None:
        try:
            super().handle_one_request()
        except OSError:  # the client has given up
            self.close_connection = True

    def __getattr__(self, name: str) -> Any:
        if name.startswith("do_"):
            return self._serve
        raise AttributeError(name)

    def _serve(self) -> None:
        url = urlsplit(self.path)
        self._name = unquote(url.path[1:])
        self._query = parse_qs(url.query, keep_blank_values=True)
        body = self._body()
        self.store.requests.append(f"{self.command} {self._name}")
        fault = self.store.next_fault(self.command)
        self._fault = PASS if fault is None else fault[0]
        if self._fault == HANG:
            self.store.is_closing.wait()
            self.close_connection = True
        elif fault is not None and self._fault not in {CUT, BREAK, PASS}:
            self._error(*fault)
        elif self._access_key() not in self.store.access_keys:
            self._error(403, "InvalidAccessKeyId")
        elif "list-type" in self._query:
            self._list_folders()
        elif not self._name.startswith(f"{BUCKET}/"):
            self._error(404, "NoSuchBucket")
        else:
            getattr(self, f"_on_{self.command.lower()}")(body, is_cut=self._fault != PASS)

    def _list_folders(self) -> None:
        prefix = self._query["prefix"][0]
        keys = [name.removeprefix(f"{BUCKET}/") for name in self.store.objects]
        pattern = re.compile(f"{re.escape(prefix)}[^/]*/")
        folders = sorted({found[0] for key in keys if (found := pattern.match(key))})
        start = int(self._query.get("continuation-token", ["0"])[0])
        end = start + LIST_PAGE
        page = "".join(
            f"<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>"
            for folder in folders[start:end]
        )
        if end < len(folders):
            page += "<IsTruncated>true</IsTruncated>"
            page += f"<NextContinuationToken>{end}</NextContinuationToken>"
        self._reply(200, f"<ListBucketResult>{page}</ListBucketResult>".encode())

    def _access_key(self) -> str:
        credential = self.headers.get("Authorization", "").partition("Credential=")[2]
        return credential.partition("/")[0]

    def _body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size))
            self.rfile.readline()
        self.rfile.readline()
        return b"".join(chunks)

    def _on_put(self, body: bytes, **_: object) -> None:
        digest = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        if self.store.has_object_lock and "Content-MD5" not in self.headers:
            self._error(400, "InvalidRequest")
        elif self.headers.get("Content-MD5", digest) != digest:
            self._error(400, "BadDigest")
        elif int(self._query.get("partNumber", ["1"])[0]) > self.store.parts_max:
            self._error(400, "InvalidArgument")
        else:
            if "partNumber" in self._query:
                self.store.parts[self._name][int(self._query["partNumber"][0])] = body
            else:
                self.store.objects[self._name] = body[::-1] if self.store.changes_content else body
            self._reply(200, ETag='"etag"')

    def _on_post(self, body: bytes, **_: object) -> None:
        if "uploads" in self._query:
            self._reply(
                200,
                b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>",
            )
            return
        parts = self.store.parts.pop(self._name)
        numbers = [int(number) for number in re.findall(rb"<PartNumber>(\d+)", body)]
        self.store.objects[self._name] = b"".join(parts[number] for number in numbers)
        self._reply(
            200, b"<CompleteMultipartUploadResult><ETag>etag</ETag></CompleteMultipartUploadResult>"
        )

    def _on_get(self, _: bytes, *, is_cut: bool) -> None:
        data = self.store.objects.get(self._name)
        if data is not None and self.store.hidden_reads:
            self.store.hidden_reads -= 1
            data = None
        if data is None:
            self._error(*((404, "NoSuchKey") if self.store.may_list else (403, "AccessDenied")))
            return
        span = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if span is None:
            self._reply(200, data, is_cut=is_cut, ETag='"etag"')
            return
        first, last = int(span[1]), min(int(span[2] or len(data) - 1), len(data) - 1)
        self._reply(
            206,
            data[first : last + 1],
            is_cut=is_cut,
            ETag='"etag"',
            Content_Range=f"bytes {first}-{last}/{len(data)}",
        )

    _on_head = _on_get

    def _on_delete(self, _: bytes, **__: object) -> None:
        if "uploadId" in self._query:
            self.store.parts.pop(self._name, None)
            self._reply(204)
        elif self.store.has_object_lock:
            self._error(403, "AccessDenied")
        elif self.store.objects.pop(self._name, None) is None:
            self._error(404, "NoSuchKey")
        else:
            self._reply(204)

    def _error(self, status: int, code: str) -> None:
        self._reply(
            status, f"<Error><Code>{code}</Code><Message>on request</Message></Error>".encode()
        )

    def _reply(
        self, status: int, body: bytes = b"", *, is_cut: bool = False, **headers: str
    ) -> None:
        self.send_response(status)
        if self.store.sends_chunks and self.command == "GET" and body:
            headers["Transfer_Encoding"] = "chunked"
            body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
        else:
            headers["Content_Length"] = str(len(body))
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        if self.command == "HEAD":
            return
        self.wfile.write(body[: len(body) // 2] if is_cut else body)
        if is_cut:
            if self._fault == CUT:
                self.store.is_closing.wait()
            self.close_connection = True


class _Server(ThreadingHTTPServer):
    def handle_error(self, request: object, client_address: object) -> None:
        """A client that closes its connection is no error of the store."""


@contextmanager
def awkward_store(directory: Path) -> Iterator[tuple[AwkwardStore, dict[str, str]]]:
    """Start a store with an empty bucket. Yields it with the environment variables for its clients."""
    pair = Authority(directory).issue("s3")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    store = AwkwardStore()
    server = _Server(("127.0.0.1", 0), type("Handler", (_Handler,), {"store": store}))
    server.socket = context.wrap_socket(
        server.socket, server_side=True, do_handshake_on_connect=False
    )
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    try:
        yield (
            store,
            {
                **CREDENTIALS,
                "AWS_ENDPOINT_URL": f"https://127.0.0.1:{server.server_port}",
                "AWS_CA_BUNDLE": str(pair.ca),
            },
        )
    finally:
        store.is_closing.set()
        server.shutdown()
        thread.join()
        server.server_close()
