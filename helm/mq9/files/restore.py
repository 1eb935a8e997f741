"""Fills the volume of the first broker from a backup. An init container of each broker runs this program in the image of mq9.

Arguments: the name of the first pod, the URL of the backup, and more options of `mq9 restore`. Only a new release gets the data:
a first broker that has lost its volume gets newer data from the other brokers.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from broker_node.maintenance.restore_merge import has_data

MQ9: Final = [sys.executable, "-m", "mq9.cli"]
RETRY_S: Final = 2


def say(text: str) -> None:
    """Add a line to the log of the container."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def has_cluster_data() -> bool:
    """Whether a broker has slots. Waits for the meta service, which starts at the same time."""
    while True:
        done = subprocess.run(  # noqa: S603  # a constant
            [*MQ9, "cluster", "status", "--json"], capture_output=True, text=True, check=False
        )
        status = json.loads(done.stdout or "{}")
        if "brokers" in status:
            return any(
                broker["leads"] or broker["follows"] or broker["not_in_sync"]
                for broker in status["brokers"]
            )
        say(f"waiting for the meta service: {status.get('error') or done.stderr.strip()}")
        time.sleep(RETRY_S)


def main() -> None:
    """Exit with 0 if the broker can start."""
    first, url, *options = sys.argv[1:]
    directory = os.environ["MQ9_DATA_DIR"]
    if os.environ["POD_NAME"] != first:
        say(f"{first} restores the backup")
    elif has_data(Path(directory)):
        say("nothing is restored, because this volume has data")
        if "--take-archive" in options:  # The broker has refused to start without it.
            Path(directory, "archive.original").unlink(missing_ok=True)
    elif os.environ.get("MQ9_META") and has_cluster_data():
        say(
            "nothing is restored, because the cluster has data. A restore needs new volumes for all brokers and meta nodes"
        )
    else:
        say(f"restoring {url}")
        os.execv(MQ9[0], [*MQ9, "restore", "--merge", *options, url, directory])  # noqa: S606  # a constant


if __name__ == "__main__":
    main()
