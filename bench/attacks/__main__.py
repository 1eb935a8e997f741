"""How long other clients wait while one program attacks the broker.

    python -m bench.attacks [--seconds 3] [--only WORD] [--code DIRECTORY]

The attacks are those of `tests` that protect clients from each other, but here the broker and the attacker are processes
with the whole machine. Meanwhile another user logs in, sends, fetches and searches, again and again. The table shows its longest
time for each, in milliseconds, and `inf` if the broker did not serve it. The last columns need a place in what all clients share:
a wait with a new group in a mailbox of both users and space in memory, and a place in a group of Kafka clients. In the first line
there is no attack: it shows what the machine and its disk contribute. On Linux, the times do not include waiting for a processor
that other programs use.

The first login of a user includes the hash of its password, which takes long by design. The column `hash` has the shortest such
login before the attack. The column `login` does not include this time, and so shows the delay.

DIRECTORY is a checkout of another commit, whose broker is attacked instead.
"""

import argparse
import tempfile
from pathlib import Path

from bench.attacks import ATTACKS
from bench.attacks.runner import COLUMNS, USERS, measure
from bench.attacks.target import PASSWORD
from bench.attacks.tenants import tenant_lines, tenant_of
from bench.hardware import print_hardware
from broker_node.access.rules.passwords import hash_password
from mq9.access.tenants import GROUP_PREFIX


def _document(hashes: list[str], *, has_tenants: bool) -> str:
    groups = [
        f" groups={GROUP_PREFIX}{tenant_of(number)}" if has_tenants else ""
        for number in range(USERS)
    ]
    users = [
        f"user user{number}{groups[number]} password={each}" for number, each in enumerate(hashes)
    ]
    grants = ["anyone may send, receive, manage, publish, subscribe >"]
    grants += [
        f"anyone may receive, manage {where}"
        for where in ("$mailboxes", "$agents", "$agents.>", "$js.>")
    ]
    grants.append("anyone may publish, subscribe $KV.>")
    return "\n".join((*users, *(tenant_lines() if has_tenants else grants)))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="of each attack")
    parser.add_argument("--code", default="", help="a checkout of another commit")
    parser.add_argument("--only", default="", help="a part of the names of the attacks to run")
    options = parser.parse_args()
    print_hardware()
    hashes = [hash_password(PASSWORD) for _ in range(USERS)]
    print(f"{'longest time of another client, ms':40}" + "".join(f"{name:>10}" for name in COLUMNS))
    for name in ATTACKS:
        if options.only in name:
            with tempfile.TemporaryDirectory(prefix="mq9-attack-") as directory:
                longest = measure(
                    name,
                    Path(directory),
                    _document(hashes, has_tenants="tenant" in name),
                    options.seconds,
                    options.code,
                )
            print(f"{name:40}" + "".join(f"{longest[each]:10.0f}" for each in COLUMNS), flush=True)


if __name__ == "__main__":
    main()
