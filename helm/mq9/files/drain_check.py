"""Fails if brokers that an upgrade removes are not drained. A hook of the chart runs this program in the image of mq9.

Arguments: the command with which the operator runs mq9 in the cluster, and the names of these brokers.
"""

import json
import subprocess
import sys
from typing import Final

STATUS: Final = [sys.executable, "-m", "mq9.cli", "cluster", "status", "--json"]


def main() -> None:
    """Exit with the remedy if a broker has slots, or can still get some."""
    command, *leaving = sys.argv[1:]
    done = subprocess.run(STATUS, stdout=subprocess.PIPE, text=True, check=False)  # noqa: S603  # a constant
    if not done.stdout:
        sys.exit(
            "The meta service does not say whether the brokers are drained, so nothing was changed. "
            "If they are drained, --no-hooks skips this check."
        )
    remedies = [
        f"{broker['id']} has {slots} slots{'' if broker['draining'] else ' and is not drained'}. Run:\n"
        f"    {command} cluster drain --wait {broker['id']}"
        for broker in json.loads(done.stdout)["brokers"]
        if broker["id"] in leaving
        and (
            (slots := broker["leads"] + broker["follows"] + broker["not_in_sync"])
            or not broker["draining"]
        )
    ]
    if remedies:
        sys.exit("\n".join([*remedies, "Then repeat the upgrade. Nothing was changed."]))


if __name__ == "__main__":
    main()
