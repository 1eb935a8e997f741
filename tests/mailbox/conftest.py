"""Fixtures for tests of mailboxes."""

from collections.abc import Iterator
from uuid import uuid4

import pytest

from tests.support.s3 import BUCKET, s3_server


@pytest.fixture(scope="module")
def s3_environment() -> Iterator[None]:
    """An S3 server. The environment contains its address and credentials."""
    with pytest.MonkeyPatch.context() as environment, s3_server() as variables:
        for name, value in variables.items():
            environment.setenv(name, value)
        yield


@pytest.fixture
def s3_url(s3_environment: None) -> str:
    """The URL of an empty prefix in an S3 server."""
    return f"s3://{BUCKET}/{uuid4()}"
