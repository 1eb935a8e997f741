"""The S3 client of backups and the archive: renews credentials, and retries requests.

boto3 does neither for us. It reads a credentials file once, and it counts attempts, whose pauses
change between its versions. Only the first request imports boto3, which would delay a start.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from os.path import expanduser
from pathlib import Path
from threading import Lock
from typing import Any, Final, NamedTuple

from mq9.common.base.backoff import pause_after
from mq9.common.base.clock import Clock, SystemClock
from mq9.common.net import s3

_RENEW_S: Final = 60.0
_FIRST_PAUSE_S: Final = 0.1
_PAUSE_S_MAX: Final = 5.0
# A store that has never replied probably has a wrong address, which a person wants to know soon.
_FIRST_CONTACT_S: Final = 15.0
_TRANSIENT_STATUSES: Final = (408, 429)
_NOT_IMPLEMENTED: Final = 501
# S3 defines these errors with the status 400 or 403, although the request itself is right.
_TRANSIENT_CODES: Final = ("RequestTimeout", "BadDigest", "Throttling", "ThrottlingException")
_CREDENTIAL_CODES: Final = (
    "ExpiredToken",
    "InvalidToken",
    "TokenRefreshRequired",
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "RequestTimeTooSkewed",
)


class TransferError(Exception):
    """The store has stopped answering, or has not sent the requested bytes."""


class Patience(NamedTuple):
    """How long a request may take. The defaults are those of a backup."""

    connect_s: float = 60.0  # also the limit for sending a piece of the content
    silence_s: float = 60.0  # without a byte of the reply
    outage_s: float = 120.0  # a request is retried for this time
    attempts: int | None = None  # replaces `outage_s`, for a caller that retries by itself


class S3Client:
    """A client that several threads can share."""

    def __init__(
        self,
        patience: Patience | None = None,
        clock: Clock | None = None,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._sleep = sleep
        self._patience = patience or Patience()
        self._clock = clock or SystemClock()
        self._lock = Lock()
        self._client: Any = None
        self._created_s = 0.0
        self._versions: dict[Path, object] = {}  # of the AWS files, when `_client` has read them
        self._attempts_max = self._patience.attempts
        self._has_replied = False
        self._has_accepted_key = False
        self._has_given_up = False  # The requests of other threads then fail without a retry.

    def call(self, operation: str, **parameters: Any) -> Any:
        """Call a method of boto3's client, as `run` does."""
        return self.run(lambda client: getattr(client, operation)(**parameters))

    def run[T](self, job: Callable[[Any], T]) -> T:
        """Pass boto3's client to a job that may be repeated.

        Raises the error of the job, or TransferError after an outage that has lasted too long.
        """
        attempts, outage_start_s = 0, 0.0
        while True:
            client, started_s = None, self._clock.monotonic_s()
            try:
                client = self._current()
                result = job(client)
            except Exception as failure:  # This module must load without the classes of boto3.
                attempts += 1
                if attempts == 1:
                    # A long attempt has made progress, except during its final silence.
                    silent_since_s = self._clock.monotonic_s() - self._patience.silence_s
                    outage_start_s = max(started_s, silent_since_s)
                if not self._may_retry(client, failure, attempts):
                    raise
                if self._attempts_max is None:
                    self._check_outage(outage_start_s, failure)
                self._sleep(pause_after(attempts, _FIRST_PAUSE_S, _PAUSE_S_MAX))
            else:
                self._has_replied = self._has_accepted_key = True
                return result

    def _may_retry(self, client: Any, failure: Exception, attempts: int) -> bool:
        status = status_of(failure)
        self._has_replied |= bool(status)
        self._has_accepted_key |= status == 404
        with self._lock:
            # Credentials from other sources than these files can have changed too.
            if self._have_files_changed() or self._is_old():
                self._client = None
            is_replaced = client is not self._client
        if self._attempts_max is not None and attempts >= self._attempts_max:
            return False
        # The program that renews a key can be late, whereas a key that never worked is wrong.
        awaits_renewal = self._has_accepted_key and (
            is_about_credentials(failure) or _lacks_key(failure)
        )
        may_have_new_key = is_replaced and status in (400, 401, 403)
        return is_transient(failure) or awaits_renewal or may_have_new_key

    def _check_outage(self, start_s: float, failure: Exception) -> None:
        limit_s = self._patience.outage_s
        if not self._has_replied and not _is_timeout(failure):
            limit_s = min(limit_s, _FIRST_CONTACT_S)
        if self._clock.monotonic_s() - start_s >= limit_s:
            self._has_given_up = True
        if self._has_given_up:
            raise TransferError(f"the transfer has made no progress for {limit_s:g} s: {failure}")

    def _current(self) -> Any:
        with self._lock:
            if self._client is None or (self._is_old() and self._have_files_changed()):
                self._renew()
            return self._client

    def _renew(self) -> None:
        from botocore.session import Session  # noqa: PLC0415  # of the extra `s3`

        self._client = None  # If this fails, the next attempt reads the files again.
        setting = Session().get_config_variable
        files = (Path(expanduser(setting(name))) for name in ("credentials_file", "config_file"))  # noqa: PTH111  # needs no home
        self._versions = {path: _version_of(path) for path in files}
        self._attempts_max = self._patience.attempts or setting("max_attempts")
        self._client = s3.create_client(
            connect_timeout=self._patience.connect_s,
            read_timeout=self._patience.silence_s,
            retries={"total_max_attempts": 1},
        )
        self._created_s = self._clock.monotonic_s()

    def _is_old(self) -> bool:
        return self._clock.monotonic_s() >= self._created_s + _RENEW_S

    def _have_files_changed(self) -> bool:
        """A missing or empty file does not count, because another program may be writing it."""
        return any(_version_of(path) not in (known, None) for path, known in self._versions.items())


def _version_of(path: Path) -> object:
    """Return a value that changes with a file; None if it is missing or empty."""
    with suppress(OSError):
        status = path.stat()
        if status.st_size:
            return status.st_ino, status.st_size, status.st_mtime_ns
    return None


def status_of(failure: Exception) -> int:
    """Return the HTTP status of a failed request; 0 if the store has not replied."""
    return int(_reply_of(failure).get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def code_of(failure: Exception) -> str:
    """Return the error code of the store; empty if it has not replied."""
    return str(_reply_of(failure).get("Error", {}).get("Code", ""))


def _reply_of(failure: Exception) -> dict[str, Any]:
    return getattr(failure, "response", None) or {}


def is_about_credentials(failure: Exception) -> bool:
    """Return whether the store rejects all requests with this key, whichever object they name."""
    return status_of(failure) == 401 or code_of(failure) in _CREDENTIAL_CODES


def is_transient(failure: Exception) -> bool:
    """Return whether the cause is the network, or a store that is down or busy."""
    from botocore import exceptions  # noqa: PLC0415  # of the extra `s3`

    status = status_of(failure)
    if status >= 500:
        return status != _NOT_IMPLEMENTED
    if status:
        return status in _TRANSIENT_STATUSES or code_of(failure) in _TRANSIENT_CODES
    of_network = (
        exceptions.ConnectionError,
        exceptions.HTTPClientError,
        exceptions.IncompleteReadError,
    )
    return isinstance(failure, of_network)


def _lacks_key(failure: Exception) -> bool:
    """Return whether a file with credentials is incomplete, or their service has failed."""
    from botocore import exceptions  # noqa: PLC0415  # of the extra `s3`

    causes = (
        exceptions.ConfigParseError,
        exceptions.CredentialRetrievalError,
        exceptions.NoCredentialsError,
        exceptions.PartialCredentialsError,
        exceptions.ProfileNotFound,
    )
    return isinstance(failure, causes)


def _is_timeout(failure: Exception) -> bool:
    from botocore import exceptions  # noqa: PLC0415  # of the extra `s3`

    return isinstance(failure, (exceptions.ConnectTimeoutError, exceptions.ReadTimeoutError))
