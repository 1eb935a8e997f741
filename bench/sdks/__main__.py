"""How fast the consumers of the mq9 SDKs are, compared with the official JetStream client for the same language.

    python -m bench.sdks [--messages 20000] [--rounds 3] [--only go rust]

Each program reads a full mailbox or stream with the defaults of the client, and acknowledges each message (consume.py). Both
servers write each message to the disk before they confirm it. Printed are medians of the rounds.
"""

import argparse
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.broker import start_targets
from bench.hardware import print_hardware
from bench.sdks.programs import LANGUAGES, commands, fill, run


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only",
        nargs="+",
        choices=LANGUAGES,
        default=LANGUAGES,
        metavar="LANGUAGE",
        help=", ".join(LANGUAGES),
    )
    options = parser.parse_args()
    print_hardware()
    programs = commands(options.only)
    rates: dict[tuple[str, str], list[float]] = {}
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-"))
        # not the JetStream that loses messages in a crash
        targets = start_targets(stack, Path(directory))[:2]
        names = {target.name: fill(target, options.messages) for target in targets}
        for number in range(options.rounds):
            for language, program in programs.items():
                for target in targets if number % 2 == 0 else reversed(targets):
                    rate = run(
                        program, target, names[target.name], f"{language}{number}", options.messages
                    )
                    rates.setdefault((language, target.name), []).append(rate)
    print(f"{'messages/s':12}{'mq9':>10}{'JetStream':>12}{'ratio':>8}")
    for language in programs:
        mq9, jetstream = (median(rates[language, target.name]) for target in targets)
        print(f"{language:12}{mq9:>10,.0f}{jetstream:>12,.0f}{mq9 / jetstream:>8.2f}")


if __name__ == "__main__":
    main()
