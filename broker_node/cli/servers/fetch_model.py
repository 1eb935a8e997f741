"""Downloads the search model before `make run` starts the broker. A terminal shows the progress.

    python -m broker_node.cli.servers.fetch_model [FLAGS OF THE SERVER]

It does nothing if these flags, the environment or the settings file select no such model. A failed
or stalled download is only a warning, because the broker also works with keywords.
"""

import argparse
import logging
import os
import sys
import time
from collections.abc import Sequence
from typing import Final

from broker_node.registry import hub, model_runtime
from mq9.common.config.settings import resolve
from mq9.common.process.program import end_on_interrupt
from mq9.errors import Mq9Error

_POLL_S: Final = 0.1


def needs_model(server_flags: Sequence[str]) -> bool:
    """Whether `mq9 server` would use the model. False if it only prints its help or an error."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--embedding")
    parser.add_argument("--config", default="")
    parser.add_argument("-h", "--help", action="store_true")
    try:
        options, _ = parser.parse_known_args(server_flags)
        settings = resolve({"embedding": options.embedding}, os.environ, options.config)
    except argparse.ArgumentError, Mq9Error:
        return False
    is_selected = settings.embedding in model_runtime.EMBEDDINGS
    return is_selected and model_runtime.is_installed() and not options.help


def main() -> None:
    """Return when the model is in the cache, or its download has failed."""
    end_on_interrupt()
    if not needs_model(sys.argv[1:]):
        return
    hub.log.addHandler(logging.StreamHandler())
    hub.log.setLevel(logging.INFO)
    download = hub.Download()  # its library draws the progress bar
    # A stalled download sends no event. Only a call of `path` notices that no bytes arrive.
    while not download.has_failed and download.path() is None:
        time.sleep(_POLL_S)


if __name__ == "__main__":
    main()
