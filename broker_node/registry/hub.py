"""The English embedding model on huggingface.co: where its client stores the file, and how to
download it.

`python -m mq9.registry.hub` downloads the file before a broker needs it, and prints its path. The
variables of the client apply: `HF_HUB_CACHE` selects the folder, and `HF_HUB_OFFLINE=1` forbids
downloads. This module imports nothing of mq9, because the Dockerfile runs it before it installs
mq9.
"""

import logging
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

# the rest of this package takes 0.5 s and 14 MB, so only a download imports it
from huggingface_hub import constants

log = logging.getLogger("mq9.registry")

REPOSITORY: Final = "Xenova/all-MiniLM-L6-v2"
REVISION: Final = "751bff37182d3f1213fa05d7196b954e230abad9"
NAME: Final = "onnx/model_quantized.onnx"  # 23 MB
SHA256: Final = "afdb6f1a0e45b715d0bb9b11772f032c399babd23bfc31fed1c170afc848bdb1"

# A download that gets no chunk for this time has failed. The library would try for minutes.
STALLED_S: Final = 10.0
_CHUNK_BYTES: Final = 64 * 1024
# A huge timeout stands for none. httpcore2 2.19 passes it to epoll, whose limit is 24 days.
_TIMEOUT_S_MAX: Final = 86_400

ADVICE: Final = (
    "agents are found by keywords until the download works. Without internet access, copy the "
    "cache of another machine, and set HF_HUB_CACHE to this folder and HF_HUB_OFFLINE to 1 "
    "(docs/start/install.md)"
)


def download() -> Path:
    """Download the file if it is not in the cache. Raises many kinds of exceptions."""
    from huggingface_hub import hf_hub_download  # noqa: PLC0415  see above

    # it has a log format of its own, and we log the result
    logging.getLogger("huggingface_hub").setLevel(logging.ERROR)
    # the other way to download can replace the SIGINT handler of the process
    constants.HF_HUB_DISABLE_XET = True
    # it would make another request, and report which tools run on this machine
    constants.HF_HUB_DISABLE_TELEMETRY = True
    # the default of 10 MB would hide the progress of a slow download
    constants.DOWNLOAD_CHUNK_SIZE = _CHUNK_BYTES
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _TIMEOUT_S_MAX)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, _TIMEOUT_S_MAX)
    return Path(hf_hub_download(REPOSITORY, NAME, revision=REVISION))


def _load_library() -> None:
    """Import the client, and let it read its certificates.

    The daemon thread of a download must not do this: a process can crash if it exits while such a
    thread works in a native library.
    """
    with suppress(Exception):  # the download fails for the same reason, and reports it
        from huggingface_hub import get_session, hf_hub_download  # noqa: F401, PLC0415  see above

        get_session()


def _cache_folder() -> Path:
    return Path(constants.HF_HUB_CACHE, f"models--{REPOSITORY.replace('/', '--')}")


def _received_bytes() -> int:
    """Return the size of the unfinished downloads in the cache, also those of other processes."""
    size_bytes = 0
    with suppress(OSError):  # a download has just ended
        for part in _cache_folder().glob("blobs/*.incomplete"):
            size_bytes += part.stat().st_size
    return size_bytes


class Download:
    """Downloads the file in a thread of its own, so that a slow network does not block the broker
    or its end.

    Nothing can interrupt that thread. So `path` watches the size of its file, and reports a stalled
    attempt as failed. If the attempt still succeeds, a later call returns the file.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._thread: threading.Thread | None = None
        self._reason = ""
        self._received_bytes = 0
        self._progress_s = 0.0  # when the attempt began, or `_received_bytes` last changed

    @property
    def has_failed(self) -> bool:
        """Whether an attempt has stalled, or has ended without the file."""
        return bool(self._reason)

    def path(self) -> Path | None:
        """Return the file, or None if it is not in the cache.

        Then the download begins or continues.
        """
        # In this order: a thread that has ended with the file must not be started again.
        is_running = self._thread is not None and self._thread.is_alive()
        path = _cache_folder() / "snapshots" / REVISION / NAME
        if path.exists():
            return path
        if is_running:
            self._check_progress()
        else:
            _load_library()
            self._received_bytes, self._progress_s = _received_bytes(), self._now_s()
            self._thread = threading.Thread(target=self._run, name="mq9-download", daemon=True)
            self._thread.start()
        return None

    def _check_progress(self) -> None:
        received_bytes = _received_bytes()
        if received_bytes != self._received_bytes:
            self._received_bytes, self._progress_s = received_bytes, self._now_s()
        elif self._now_s() - self._progress_s >= STALLED_S:
            self._fail(f"the download has stalled for {STALLED_S:g} s")

    def _run(self) -> None:
        log.info("downloading the search model from %s (23 MB)", constants.ENDPOINT)
        try:
            download()
        except Exception as failure:  # noqa: BLE001  the client and its HTTP library have many exception classes
            reason = str(failure.__cause__ or failure).partition("\n")[0]
            self._fail(reason or type(failure).__name__)

    def _fail(self, reason: str) -> None:
        if reason != self._reason:  # the broker tries again every ten minutes
            log.warning("the search model cannot be downloaded: %s; %s", reason, ADVICE)
            self._reason = reason


if __name__ == "__main__":
    sys.stdout.write(f"{download()}\n")
