"""The English embedding model on huggingface.co: where its client stores the file, and how to download it.

`python -m mq9.registry.hub` downloads the file before a broker needs it, and prints its path. The variables of the client
apply: `HF_HUB_CACHE` selects the folder, and `HF_HUB_OFFLINE=1` forbids downloads. This module imports nothing of mq9,
because the Dockerfile runs it before it installs mq9.
"""

from __future__ import annotations

import logging
import sys
import threading
from pathlib import Path
from typing import Final

# the rest of this package takes 0.5 s and 14 MB, so only a download imports it
from huggingface_hub import constants

log = logging.getLogger("mq9.registry")

REPOSITORY: Final = "Xenova/all-MiniLM-L6-v2"
REVISION: Final = "751bff37182d3f1213fa05d7196b954e230abad9"
NAME: Final = "onnx/model_quantized.onnx"  # 23 MB
SHA256: Final = "afdb6f1a0e45b715d0bb9b11772f032c399babd23bfc31fed1c170afc848bdb1"

ADVICE: Final = """\
agents are found by keywords until the download works. Without internet access, copy the cache of another machine, and set \
HF_HUB_CACHE to this folder and HF_HUB_OFFLINE to 1 (docs/start/install.md)"""


def download() -> Path:
    """Download the file if it is not in the cache. Raises many kinds of exceptions."""
    from huggingface_hub import hf_hub_download  # noqa: PLC0415  see above

    # it has a log format of its own, and we log the result
    logging.getLogger("huggingface_hub").setLevel(logging.ERROR)
    # the other way to download can replace the SIGINT handler of the process
    constants.HF_HUB_DISABLE_XET = True
    # it would make another request, and report which tools run on this machine
    constants.HF_HUB_DISABLE_TELEMETRY = True
    return Path(hf_hub_download(REPOSITORY, NAME, revision=REVISION))


class Download:
    """Downloads the file in a thread of its own, so that a slow network does not block the broker or its end."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._reason = ""

    @property
    def has_failed(self) -> bool:
        """Whether an attempt has ended without the file."""
        return bool(self._reason)

    def path(self) -> Path | None:
        """The file, or None if it is not in the cache. Then the download begins."""
        path = Path(
            constants.HF_HUB_CACHE,
            f"models--{REPOSITORY.replace('/', '--')}",
            "snapshots",
            REVISION,
            NAME,
        )
        if not path.exists() and (self._thread is None or not self._thread.is_alive()):
            self._thread = threading.Thread(target=self._run, name="mq9-download", daemon=True)
            self._thread.start()
        return path if path.exists() else None

    def _run(self) -> None:
        log.info("downloading the search model from %s (23 MB)", constants.ENDPOINT)
        try:
            download()
        except Exception as failure:  # noqa: BLE001  the client and its HTTP library have many exception classes
            reason = str(failure.__cause__ or failure).partition("\n")[0] or type(failure).__name__
            if reason != self._reason:  # the broker tries again every ten minutes
                self._reason = reason
                log.warning("the search model cannot be downloaded: %s; %s", reason, ADVICE)


if __name__ == "__main__":
    sys.stdout.write(f"{download()}\n")
