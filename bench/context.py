"""How many of the needed earlier messages a context contains, and what a context costs.

    python -m bench.context [--embedding none] [--locomo FOLDER] [--no-costs]

The first table compares ways to select messages, with the functions of the broker. Each figure is the share of the needed
messages in the context, as the mean over all tests; `+-` is its standard error. The conversations in bench/data/context are
model-labelled. `mixed` is one session with all of them, topic by topic. `--locomo` adds the JSON files of the data set LoCoMo
(folder `locomo10_v2` in the archive of github.com/snap-research/locomo), which is not a part of mq9.

Of equal scores the later message wins, so every method takes the latest messages if it finds nothing.

The second table contains processor times of a broker in this process, without sockets and without fsync.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
import tempfile
import time
from collections.abc import Iterator
from itertools import count, cycle, islice, takewhile, zip_longest
from pathlib import Path
from typing import NamedTuple

from bench.hardware import print_hardware
from broker_node.mailbox.context.excerpts import (
    FRAME_BYTES,
    LATEST_SHARE,
    Excerpt,
    choose,
    excerpt_bytes_max,
)
from broker_node.registry.embedder import Embedder, make_embedder
from broker_node.registry.relevance import NEIGHBOUR_WEIGHT, embed, scores, words_of
from mq9.limits import CONTEXT_MESSAGES_MAX
from mq9.settings import Settings
from mq9.testing.broker import InProcessBroker, header_block
from mq9.testing.clock import ManualClock

DATA = Path(__file__).parent / "data" / "context"
FOLLOW_UP_DISTANCE = 3
REPEATS = 30
_TIME_MS = 1_766_561_000_123  # only its length counts


class Line(NamedTuple):
    """One message of a conversation."""

    to: str
    text: str
    name: str = ""
    needs: tuple[str, ...] = ()  # the names of earlier messages; empty: this message is no test
    is_stored: bool = True  # later tests can get it


class Method(NamedTuple):
    """A way to select messages."""

    has_words: bool
    has_meaning: bool
    latest_share: float = 0
    neighbour_weight: float = 0


METHODS = {
    "the latest messages": Method(has_words=False, has_meaning=False, latest_share=1),
    "common words (BM25)": Method(has_words=True, has_meaning=False),
    "similar meaning": Method(has_words=False, has_meaning=True),
    "words and meaning": Method(has_words=True, has_meaning=True),
    "and a quarter for the latest": Method(
        has_words=True, has_meaning=True, latest_share=LATEST_SHARE
    ),
    "and neighbours: **the broker**": Method(True, True, LATEST_SHARE, NEIGHBOUR_WEIGHT),
    "the broker without a model": Method(True, False, LATEST_SHARE, NEIGHBOUR_WEIGHT),
}


class Test(NamedTuple):
    """A new message, and what the broker knows about the earlier ones."""

    words: bytes
    vector: bytes
    earlier: list[tuple[int, bytes, bytes]]  # size, words and vector
    needed: set[int]  # positions in `earlier`

    @property
    def is_follow_up(self) -> bool:
        return min(self.needed) >= len(self.earlier) - FOLLOW_UP_DISTANCE

    def recall(self, method: Method, budget: int) -> float:
        """The share of the needed messages that the context contains."""
        sizes, words, vectors = zip(*self.earlier, strict=True)
        new = self.words if method.has_words else b"", self.vector if method.has_meaning else b""
        ranked = scores(*new, words, vectors, method.neighbour_weight)
        limited = [min(size, excerpt_bytes_max(budget)) for size in sizes]
        return len(
            self.needed.intersection(
                choose(limited, ranked, budget - FRAME_BYTES, method.latest_share)
            )
        ) / len(self.needed)


def read_topics(path: Path) -> list[list[Line]]:
    """The topics of a conversation: see the README of the data."""

    def parse(line: str) -> Line:
        head, _, text = line.partition(" | ")
        to, *labels = head.split()
        names = {
            label[0]: [f"{path.stem}.{name}" for name in label[1:].split(",")] for label in labels
        }
        return Line(to, text, "".join(names.get("=", ())), tuple(names.get("<", ())))

    return [
        [parse(line) for line in topic.splitlines()]
        for topic in path.read_text(encoding="utf-8").split("\n\n")
    ]


def conversations() -> dict[str, list[Line]]:
    """The conversations of the project by their names."""
    topics = {path.stem: read_topics(path) for path in sorted(DATA.glob("*.txt"))}
    mixed = [topic for turn in zip_longest(*topics.values(), fillvalue=[]) for topic in turn]
    return {
        name: [line for topic in each for line in topic]
        for name, each in {**topics, "mixed": mixed}.items()
    }


def read_locomo(path: Path) -> list[Line]:
    """One conversation, followed by its questions. Those of category 5 have no answer in the conversation."""
    data = json.loads(path.read_text(encoding="utf-8"))
    parts = takewhile(bool, (data.get(f"session_{number}") for number in count(1)))
    other = {data["speaker_a"]: data["speaker_b"], data["speaker_b"]: data["speaker_a"]}
    lines = [
        Line(other[turn["speaker"]].lower(), turn["text"], turn["dia_id"])
        for part in parts
        for turn in part
    ]
    names = {line.name for line in lines}
    for question in data["qa"]:
        needs = tuple(
            name for name in re.findall(r"D\d+:\d+", str(question.get("evidence"))) if name in names
        )
        if needs and question.get("category") != 5:
            lines.append(Line("", question["question"], needs=needs, is_stored=False))
    return lines


def tests_of(lines: list[Line], embedder: Embedder | None) -> Iterator[Test]:
    """Each test has the messages before it."""
    earlier: list[tuple[int, bytes, bytes]] = []
    positions: dict[str, int] = {}
    for line in lines:
        embedded = (
            embed(embedder, line.text if line.needs else "", [line.text] * line.is_stored)
            if embedder
            else None
        )
        if embedder and embedded is None:
            raise SystemExit(
                "the embedding model does not work: see docs/start/install.md, or use --embedding none"
            )
        if line.needs:
            yield Test(
                words_of(line.text),
                embedded.query if embedded else b"",
                list(earlier),
                {positions[n] for n in line.needs},
            )
        if line.is_stored:
            positions[line.name] = len(earlier)
            size = len(Excerpt(len(earlier) + 1, _TIME_MS, line.to, line.text).encode(1 << 20))
            earlier.append((size, words_of(line.text), embedded.texts[0] if embedded else b""))


def print_quality(columns: dict[str, tuple[list[Test], int]]) -> None:
    """`columns`: the tests and the budget, by title."""
    print(
        "| |",
        " | ".join(f"{title}, {budget // 1024} KiB" for title, (_, budget) in columns.items()),
        "|",
    )
    print("| --- " * (len(columns) + 1) + "|")
    print("| tests |", " | ".join(str(len(tests)) for tests, _ in columns.values()), "|")
    sizes = (
        statistics.mean(sum(each[0] for each in test.earlier) for test in tests)
        for tests, _ in columns.values()
    )
    print(
        "| mean size of all earlier messages |",
        " | ".join(f"{size / 1024:.0f} KiB" for size in sizes),
        "|",
    )
    for name, method in METHODS.items():
        results = (
            [100 * test.recall(method, budget) for test in tests]
            for tests, budget in columns.values()
        )
        cells = (
            f"{statistics.mean(each):.0f} % +-{statistics.stdev(each) / len(each) ** 0.5:.0f}"
            for each in results
        )
        print(f"| {name} |", " | ".join(cells), "|")


def measure_costs(lines: list[Line], messages: int, embedding: str) -> tuple[float, ...]:
    """Milliseconds of a SEND without a context, with one, and of the event loop for it; seconds for all vectors; KiB."""
    with tempfile.TemporaryDirectory() as directory:
        broker = InProcessBroker(directory, sync=False, embedding=embedding)
        client, histories = broker.client(), broker.broker.partition.contexts.histories
        texts = (f"{line.text} ({number})".encode() for number, line in enumerate(cycle(lines)))

        def send(session: str, **headers: int) -> tuple[float, float]:
            start_s, start_loop_s = time.process_time(), time.thread_time()
            reply = client.publish(
                "MSG.SEND.agent", next(texts), header_block(session=session, **headers)
            )
            broker.loop.run_until(lambda: bool(client.received))
            assert not client.decode(reply)["error"]
            return 1000 * (time.process_time() - start_s), 1000 * (
                time.thread_time() - start_loop_s
            )

        for name in ("agent", "talk", "other"):
            client.command("MAILBOX.CREATE", {"name": name})
        plain_ms = statistics.median(send("other")[0] for _ in range(REPEATS))
        send("other", context=4096)  # loads the model
        broker.loop.run_until(lambda: not histories.is_embedding)
        client.command("MAILBOX.REMOVE.other")
        client.send_run("talk", [(b"", text) for text in islice(texts, messages)])
        start_s = time.process_time()
        send("talk", context=4096)
        broker.loop.run_until(lambda: not histories.is_embedding)
        ready_s, memory_kib = time.process_time() - start_s, histories.memory.used / 1024
        total_ms, loop_ms = map(
            statistics.median,
            zip(*(send("talk", context=4096) for _ in range(REPEATS)), strict=True),
        )
        broker.close()
    return plain_ms, total_ms, loop_ms, ready_s, memory_kib


def print_costs(lines: list[Line], embedding: str) -> None:
    print(
        "\n| messages | model | SEND without context | with 4 KiB | of it in the event loop | first use | memory |"
    )
    print("| --- " * 7 + "|")
    for model in dict.fromkeys((embedding, "none")):
        for messages in (100, CONTEXT_MESSAGES_MAX):
            figures = "{:.2f} ms | {:.1f} ms | {:.1f} ms | {:.2f} s | {:.0f} KiB".format(
                *measure_costs(lines, messages, model)
            )
            print(f"| {messages} | {model} | {figures} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--embedding", default=Settings().embedding, help="as for the broker")
    parser.add_argument(
        "--locomo",
        type=Path,
        metavar="FOLDER",
        help="also measure with the conversations of LoCoMo",
    )
    parser.add_argument("--no-costs", action="store_true", help="print only the first table")
    arguments = parser.parse_args()
    print_hardware()
    if arguments.locomo and not any(arguments.locomo.glob("*.json")):
        parser.error(f"{arguments.locomo} contains no JSON files")
    embedder = make_embedder(Settings(embedding=arguments.embedding), ManualClock())
    lines = conversations()
    tests = {name: list(tests_of(each, embedder)) for name, each in lines.items()}
    mixed = tests.pop("mixed")
    single = [test for each in tests.values() for test in each]
    columns = {
        "follow-ups": ([test for test in single if test.is_follow_up], 1024),
        "older facts": ([test for test in single if not test.is_follow_up], 1024),
        "all": (single, 2048),
        "mixed": (mixed, 4096),
    }
    if arguments.locomo:
        public = [
            test
            for path in sorted(arguments.locomo.glob("*.json"))
            for test in tests_of(read_locomo(path), embedder)
        ]
        columns["LoCoMo"] = public, 4096
    print_quality(columns)
    if not arguments.no_costs:
        print_costs(lines["mixed"], arguments.embedding)


if __name__ == "__main__":
    main()
