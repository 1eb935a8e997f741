"""Coverage-guided fuzzing with atheris: `python -m tests.fuzz TARGET FOLDER [FLAGS OF LIBFUZZER]`.

The run continues after a failure. `FOLDER/findings` gets the shortest input and the traceback for each line that has failed.
"""

import signal
import sys
import traceback
from functools import partial
from importlib import import_module
from pathlib import Path
from random import Random
from types import ModuleType

import atheris

from tests.fuzz.mutations import mutated

FLAGS = (
    "-max_total_time=600",
    "-rss_limit_mb=1024",
    "-timeout=60",
    "-max_len=4096",
    "-print_final_stats=1",
)
INPUT_S_MAX = 5  # of processor time. `-timeout` ends the whole run, and is only for loops in C


def _on_timeout(*_: object) -> None:
    raise TimeoutError(f"the input takes more than {INPUT_S_MAX} s")


def _check(target: ModuleType, findings: Path, data: bytes) -> None:
    signal.setitimer(signal.ITIMER_VIRTUAL, INPUT_S_MAX)
    try:
        target.check(data)
    except Exception as failure:  # noqa: BLE001  # each one is a finding
        place = traceback.extract_tb(failure.__traceback__)[-1]
        path = findings / f"{type(failure).__name__}-{Path(place.filename).stem}-{place.lineno}"
        if not path.exists() or len(data) < path.stat().st_size:
            path.write_bytes(data)
            path.with_suffix(".txt").write_text(
                f"{data!r}\n{traceback.format_exc()}", errors="replace"
            )
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def _mutate(target: ModuleType, data: bytes, size_max: int, seed: int) -> bytes:
    return (
        bytes(atheris.Mutate(data, size_max))
        if seed % 3 == 0
        else mutated(data, target.SEEDS, Random(seed))[:size_max]
    )


def main(name: str, folder: str, *flags: str) -> None:
    with atheris.instrument_imports(include=["broker_node", "mq9", "cronsim"]):
        target = import_module(f"tests.fuzz.targets.{name}")
        for seed in target.SEEDS:  # some modules are imported at their first use
            target.check(seed)
    corpus, findings = Path(folder, "corpus"), Path(folder, "findings")
    corpus.mkdir(parents=True, exist_ok=True)
    findings.mkdir(exist_ok=True)
    for number, seed in enumerate(target.SEEDS):
        (corpus / f"seed-{number}").write_bytes(seed)
    signal.signal(signal.SIGVTALRM, _on_timeout)
    arguments = [name, *FLAGS, f"-artifact_prefix={findings}/", *flags, str(corpus)]
    atheris.Setup(
        arguments, partial(_check, target, findings), custom_mutator=partial(_mutate, target)
    )
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])
