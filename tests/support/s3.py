"""An S3 server for tests (moto). It accepts all credentials."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Any, Final

BUCKET: Final = "backups"
CREDENTIALS: Final = {
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextmanager
def s3_server(address: str = "127.0.0.1") -> Iterator[dict[str, str]]:
    """Start a server with an empty bucket. Yields the environment variables for its clients.

    All servers of a process share moto's buckets, so a process can use only one at a time.
    """
    import boto3  # noqa: PLC0415  # as the next one: takes long, and most processes of a run do not need it
    from moto.server import ThreadedMotoServer  # noqa: PLC0415

    server = ThreadedMotoServer(address, 0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    url = f"http://{host}:{port}"
    try:
        with closing(HTTPConnection(host, port)) as connection:
            connection.request("POST", "/moto-api/reset")  # deletes the objects of earlier tests
            assert connection.getresponse().status == HTTPStatus.OK
        client: Any = boto3.client(
            "s3",
            endpoint_url=url,
            region_name="us-east-1",
            aws_access_key_id="test",
            aws_secret_access_key="test",
        )
        client.create_bucket(Bucket=BUCKET)
        client.close()
        yield {**CREDENTIALS, "AWS_ENDPOINT_URL": url}
    finally:
        server.stop()
