"""How long other clients wait while one program attacks the broker.

    python -m bench.attacks [--seconds 3] [--only WORD] [--code DIRECTORY]

The attacks are those of `tests` that protect clients from each other, but here the broker and the attacker are processes
with the whole machine. Meanwhile another user logs in, sends, fetches and searches, again and again. The table shows its longest
time for each, in milliseconds, and `inf` if the broker did not serve it. The last columns need a place in what all clients share:
a wait with a new group in a mailbox of both users and room in memory, and a place in a group of Kafka clients. In the first line
there is no attack: it shows what the machine and its disk contribute. On Linux, the times do not include waiting for a processor
that other programs use.

DIRECTORY is a checkout of another commit, whose broker is attacked instead.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from bench.attacks import ATTACKS
from bench.attacks.runner import OPERATIONS, USERS, measure
from bench.attacks.target import PASSWORD
from mq9.access.passwords import hash_password


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each attack")
    parser.add_argument("--code", default="", help="a checkout of another commit")
    parser.add_argument("--only", default="", help="a part of the names of the attacks to run")
    options = parser.parse_args()
    users = [f"user user{number} password={hash_password(PASSWORD)}" for number in range(USERS)]
    grants = ["anyone may send, receive, manage, publish, subscribe >"]
    grants += [f"anyone may receive, manage {where}" for where in ("$mailboxes", "$agents", "$agents.>", "$js.>")]
    grants.append("anyone may publish, subscribe $KV.>")
    print(f"{'longest time of another client, ms':40}" + "".join(f"{name:>10}" for name in OPERATIONS))
    for name in ATTACKS:
        if options.only in name:
            with tempfile.TemporaryDirectory(prefix="mq9-attack-") as directory:
                longest = measure(name, Path(directory), "\n".join((*users, *grants)), options.seconds, options.code)
            print(f"{name:40}" + "".join(f"{longest[each]:10.0f}" for each in OPERATIONS), flush=True)


if __name__ == "__main__":
    main()
