"""Clients of S3-compatible stores, for the archive and for backups. No other module creates one.

The standard AWS variables and files contain the credentials, the endpoint and the proxy.

By default, boto3 sends an upload in chunks with a checksum behind them. Some S3-compatible stores
save the chunks with their sizes and the checksum as the content of the object. Therefore, these
clients send the content as it is, with the header Content-MD5. All stores know this header, and
buckets with an object lock require it or a newer one.
"""

import hashlib
import io
from base64 import b64encode
from typing import Any, BinaryIO, Final

SCHEME: Final = "s3://"
FRAMING_BYTES_MAX: Final = 1024  # that the chunks of an archived block add to its content
_LINE_BYTES_MAX: Final = 200  # the size of a chunk, or the checksum behind the last one
_READ_BYTES: Final = 1 << 20


def create_client(**options: Any) -> Any:
    """A client with the present content of the AWS variables and files.

    `options` are those of botocore's `Config`.

    Raises ImportError if boto3 is not installed. The import needs 0.3 s, and a client 0.2 s.
    """
    import boto3  # noqa: PLC0415  # of the extra `s3`
    from botocore.config import Config  # noqa: PLC0415

    checksums = {
        "request_checksum_calculation": "when_required",
        "response_checksum_validation": "when_required",
    }
    # a session remembers credentials of files
    client = boto3.Session().client("s3", config=Config(**checksums, **options))
    for operation in ("PutObject", "UploadPart"):
        client.meta.events.register(f"before-call.s3.{operation}", _add_md5)
    return client


def split(url: str) -> tuple[str, str]:
    """The bucket and the key in `s3://BUCKET/KEY`."""
    bucket, _, key = url.removeprefix(SCHEME).partition("/")
    return bucket, key


def _add_md5(params: dict[str, Any], **_: Any) -> None:
    """Let the store compare the content that it receives with the one that is sent."""
    if params["context"].get("endpoint_properties", {}).get("backend") == "S3Express":
        return  # the directory buckets of AWS reject the header
    body = params["body"]
    if isinstance(body, (bytes, bytearray)):
        body = io.BytesIO(body)
    position = body.tell()
    digest = hashlib.md5(usedforsecurity=False)
    while data := body.read(_READ_BYTES):
        digest.update(data)
    body.seek(position)
    params["headers"]["Content-MD5"] = b64encode(digest.digest()).decode()


def remove_framing(source: BinaryIO, sink: BinaryIO) -> bool:
    """Copy an object that a store has saved with the chunks of its upload, without them.

    False: it has another form.

    Releases that used the default of boto3 have created such objects. Each part of a multi-part
    upload has its own chunks.
    """
    while line := source.readline(_LINE_BYTES_MAX):
        size = _chunk_size(line)
        if size == 0:
            while (line := source.readline(_LINE_BYTES_MAX)) not in {b"\r\n", b""}:
                if not line.startswith(b"x-amz-"):
                    return False
            continue
        while size > 0:
            data = source.read(min(size, _READ_BYTES))
            if not data:
                return False
            sink.write(data)
            size -= len(data)
        if size < 0 or source.read(2) != b"\r\n":
            return False
    return True


def _chunk_size(line: bytes) -> int:
    """The hexadecimal number in the first line of a chunk; -1 if it is something else."""
    try:
        return int(line[:-2], 16) if line.endswith(b"\r\n") else -1
    except ValueError:
        return -1
