"""How much of the needed text a conversation context contains, and what a context costs.

    python -m bench.context [--embedding none] [--locomo PATH] [--half dev] [--no-costs]

All figures come from a broker in this process, without sockets and without fsync.

The first table has the share of the needed turns that arrive, as the mean over all questions; `+-`
is its standard error. A turn has arrived if the context contains 80 % of its word triples. The
conversations in bench/data/context are model-labelled. `--locomo` adds the data set LoCoMo, which
is not a part of mq9: data/locomo10.zip of github.com/snap-research/locomo, or the folder with its
JSON files. The weights of the ranking were chosen with its first five conversations (`--half dev`)
and with the model-labelled ones. By default, the other five are measured.

The second table contains processor times.
"""

import argparse
import json
import re
import statistics
import tempfile
import time
import uuid
import zipfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from itertools import count, cycle, groupby, islice, takewhile, zip_longest
from pathlib import Path
from typing import Any, NamedTuple

from bench.hardware import print_hardware
from broker_node.registry.embedder import make_embedder
from broker_node.registry.relevance import embed
from mq9.common.config.settings import Settings
from mq9.testing.broker import InProcessBroker, header_block
from mq9.testing.clock import ManualClock

DATA = Path(__file__).parent / "data" / "context"
BUDGET = 4096
FOLLOW_UP_DISTANCE = 3
REPEATS = 30


class Turn(NamedTuple):
    """One message of a conversation."""

    to: str
    text: str
    day: int = 0
    name: str = ""
    needs: tuple[str, ...] = ()  # the names of earlier turns; empty: this turn is no test


class Question(NamedTuple):
    """A question about a conversation, and the texts of the turns that answer it."""

    text: str
    evidence: list[str]


class Session:
    """A conversation on a broker."""

    def __init__(self, broker: InProcessBroker) -> None:
        self._broker = broker
        self._client = broker.client()
        self._histories = broker.broker.partition.contexts.histories
        self._address = f"talk.{uuid.uuid4().hex}"
        for name in (self._address, "reader"):
            self._client.command("MAILBOX.CREATE", {"name": name})

    @property
    def memory_bytes(self) -> int:
        return self._histories.memory.used

    def close(self) -> None:
        self._client.command(f"MAILBOX.REMOVE.{self._address}")

    def send(self, to: str, text: str) -> None:
        self._client.command("MAILBOX.CREATE", {"name": to})
        reply = self._client.send(to, text.encode(), session=self._address)
        assert not reply["error"], reply

    def run_task(self, request: str, result: str) -> None:
        """Submit a task, and complete it after three progress reports."""
        self._client.command("MAILBOX.CREATE", {"name": "partner"})
        opened = self._client.send("partner", request.encode(), task="new", session=self._address)
        fetch = {"group_name": "workers", "deliver": "earliest", "config": {"fence": True}}
        [message] = self._client.command("MSG.FETCH.partner", fetch)["messages"]
        reports = [{"event": report} for report in ("Thinking", "Searching", "Writing")]
        for update in (*reports, {"state": "completed", "result": result}):
            command = f"TASK.UPDATE.partner.{opened['task']}"
            reply = self._client.command(command, {"fence": message["fence"], **update})
            assert not reply["error"], reply

    def send_with_context(self, text: str, budget: int = BUDGET) -> int:
        """Return the id of the new message, when the broker has no more work for it."""
        header = header_block(session=self._address, context=budget, tags="question")
        reply = self._client.publish("MSG.SEND.reader", text.encode(), header)
        self._broker.loop.run_until(
            lambda: bool(self._client.received) and not self._histories.is_embedding
        )
        return int(self._client.decode(reply)["msg_id"])

    def context_for(self, text: str, budget: int = BUDGET) -> list[str]:
        """Return the texts of a context. The question does not stay in the session."""
        query = {"from_id": self.send_with_context(text, budget), "limit": 1}
        [message] = self._client.command("MSG.QUERY.reader", query)["messages"]
        copies = self._client.command(f"MSG.QUERY.{self._address}", {"tags": ["question"]})
        for copy in copies["messages"]:
            self._client.command(f"MSG.DELETE.{self._address}.{copy['msg_id']}")
        return [each["text"] for each in json.loads(message["headers"]["mq9-context"])["messages"]]


def arrived_share(evidence: list[str], texts: list[str]) -> float:
    """Return the share of the evidence that the texts contain."""

    def triples(text: str) -> set[tuple[str, ...]]:
        words = re.findall(r"[a-z0-9]+", text.lower().replace("\\n", " "))
        return set(zip(words, words[1:], words[2:], strict=False)) or {tuple(words)}

    arrived = {triple for text in texts for triple in triples(text)}
    needed = map(triples, evidence)
    return statistics.mean(len(each & arrived) >= 0.8 * len(each) for each in needed)


# --- The model-labelled conversations -------------------------------------------------------------


def read_topics(path: Path) -> list[list[Turn]]:
    """Return the topics of a conversation: see the README of the data."""

    def parse(line: str) -> Turn:
        head, _, text = line.partition(" | ")
        to, *labels = head.split()
        names = {
            label[0]: [f"{path.stem}.{name}" for name in label[1:].split(",")] for label in labels
        }
        return Turn(to, text, name="".join(names.get("=", ())), needs=tuple(names.get("<", ())))

    topics = path.read_text(encoding="utf-8").split("\n\n")
    return [[parse(line) for line in topic.splitlines()] for topic in topics]


def conversations() -> dict[str, list[Turn]]:
    """Return the conversations by their names. `mixed` has all of them, topic by topic."""
    topics = {path.stem: read_topics(path) for path in sorted(DATA.glob("*.txt"))}
    mixed = [topic for turn in zip_longest(*topics.values(), fillvalue=[]) for topic in turn]
    return {
        name: [turn for topic in each for turn in topic]
        for name, each in {**topics, "mixed": mixed}.items()
    }


def replay(broker: InProcessBroker, turns: list[Turn], budget: int) -> Iterator[tuple[bool, float]]:
    """Send the turns. Yield for each test whether it is a follow-up, and its arrived share."""
    positions = {turn.name: position for position, turn in enumerate(turns)}
    with closing(Session(broker)) as session:
        for position, turn in enumerate(turns):
            if turn.needs:
                needed = [positions[name] for name in turn.needs]
                evidence = [turns[each].text for each in needed]
                share = arrived_share(evidence, session.context_for(turn.text, budget))
                yield min(needed) >= position - FOLLOW_UP_DISTANCE, share
            session.send(turn.to, turn.text)


def measure_labelled(broker: InProcessBroker) -> Iterator[tuple[str, list[float]]]:
    """Yield the title and the shares of each row."""
    by_name = conversations()
    mixed = by_name.pop("mixed")
    results = [result for turns in by_name.values() for result in replay(broker, turns, 1024)]
    yield "follow-ups, 1 KiB", [share for is_follow_up, share in results if is_follow_up]
    yield "older facts, 1 KiB", [share for is_follow_up, share in results if not is_follow_up]
    yield "both in one long conversation", [share for _, share in replay(broker, mixed, BUDGET)]


# --- LoCoMo ---------------------------------------------------------------------------------------

Conversation = tuple[list[Turn], list[Question]]


def read_locomo(path: Path) -> list[Conversation]:
    """Return the conversations in the archive or folder, in the order of their numbers."""
    if path.is_dir():
        files = [each.read_bytes() for each in sorted(path.glob("*.json"))]
    else:
        with zipfile.ZipFile(path) as archive:
            names = [name for name in sorted(archive.namelist()) if re.search(r"/\d+\.json$", name)]
            files = [archive.read(name) for name in names]
    return [parse_locomo(json.loads(each)) for each in files]


def parse_locomo(data: dict[str, Any]) -> Conversation:
    """The questions of category 5 are left out, because the conversation has no answer to them."""
    days = takewhile(bool, (data.get(f"session_{number}", []) for number in count(1)))
    other = {data["speaker_a"]: data["speaker_b"], data["speaker_b"]: data["speaker_a"]}
    turns = [
        Turn(other[turn["speaker"]].lower(), turn["text"], number, turn["dia_id"])
        for number, day in enumerate(days)
        for turn in day
    ]
    texts = {turn.name: turn.text for turn in turns}
    questions = []
    for each in data["qa"]:
        names = set(re.findall(r"D\d+:\d+", str(each.get("evidence")))) & texts.keys()
        if names and each.get("category") != 5:
            questions.append(Question(each["question"], [texts[name] for name in names]))
    return turns, questions


def send_turns(session: Session, turns: list[Turn]) -> None:
    for turn in turns:
        session.send(turn.to, turn.text)


def send_days(session: Session, turns: list[Turn]) -> None:
    for _, day in groupby(turns, lambda turn: turn.day):
        session.send("reader", "\n".join(turn.text for turn in day))


def send_tasks(session: Session, turns: list[Turn]) -> None:
    texts = [turn.text for turn in turns]
    for request, result in zip_longest(texts[::2], texts[1::2], fillvalue="Bye"):
        session.run_task(request, result)


def measure_locomo(
    broker: InProcessBroker, data: list[Conversation]
) -> Iterator[tuple[str, list[float]]]:
    """Yield the title and the shares of each row. The first row has all questions, others half."""

    def shares(
        send: Callable[[Session, list[Turn]], None], sessions: Iterable[Conversation]
    ) -> list[float]:
        found: list[float] = []
        for turns, questions in sessions:
            with closing(Session(broker)) as session:
                send(session, turns)
                session.context_for("Hello")  # The first context starts the indexing.
                found += (
                    arrived_share(each.evidence, session.context_for(each.text))
                    for each in questions
                )
        return found

    halved = [(turns, questions[::2]) for turns, questions in data]
    all_turns = [turn for turns, _ in halved for turn in turns]
    all_questions = [question for _, questions in halved for question in questions]
    yield "LoCoMo: short turns", shares(send_turns, data)
    yield "LoCoMo: one long message for each day", shares(send_days, halved)
    yield "LoCoMo: tasks with three progress reports", shares(send_tasks, halved)
    yield (
        f"LoCoMo: {len(all_turns):,} messages in one conversation",
        shares(send_turns, [(all_turns, all_questions)]),
    )


# --- The tables -----------------------------------------------------------------------------------


def print_quality(embedding: str, locomo: list[Conversation]) -> None:
    print(f"| traffic | questions | arrived with `--embedding {embedding}` |\n| --- | --- | --- |")
    with tempfile.TemporaryDirectory() as directory:
        broker = InProcessBroker(directory, sync=False, embedding=embedding)
        rows = [*measure_labelled(broker), *(measure_locomo(broker, locomo) if locomo else ())]
        broker.close()
    for title, shares in rows:
        mean, deviation = 100 * statistics.mean(shares), 100 * statistics.stdev(shares)
        print(f"| {title} | {len(shares)} | {mean:.1f} % +-{deviation / len(shares) ** 0.5:.1f} |")


def measure_costs(broker: InProcessBroker, message_count: int) -> str:
    """Return the cells of one row. Each measured message stays, so the next one embeds it."""
    turns = cycle(conversations()["mixed"])
    texts = (f"{turn.text} ({number})" for number, turn in enumerate(turns))
    with closing(Session(broker)) as session:

        def cost_ms() -> tuple[float, float]:
            start_s, start_loop_s = time.process_time(), time.thread_time()
            session.send_with_context(next(texts))
            total_s, loop_s = time.process_time() - start_s, time.thread_time() - start_loop_s
            return 1000 * total_s, 1000 * loop_s

        for text in islice(texts, message_count):
            session.send("reader", text)
        first_ms, _ = cost_ms()
        costs = [cost_ms() for _ in range(REPEATS)]
        total_ms = statistics.median(total for total, _ in costs)
        loop_ms = statistics.median(loop for _, loop in costs)
        memory_mib = session.memory_bytes / 2**20
    return f"{total_ms:.1f} ms | {loop_ms:.1f} ms | {first_ms / 1000:.1f} s | {memory_mib:.2f} MiB"


def print_costs(embedding: str) -> None:
    print("\n| messages | model | SEND | of it in the event loop | indexing | memory |")
    print("| --- " * 6 + "|")
    for model in dict.fromkeys((embedding, "none")):
        with tempfile.TemporaryDirectory() as directory:
            broker = InProcessBroker(directory, sync=False, embedding=model)
            measure_costs(broker, 1)  # loads the model
            for message_count in (100, 1000, 10_000):
                print(f"| {message_count:,} | {model} | {measure_costs(broker, message_count)} |")
            broker.close()


def require_model(embedding: str) -> None:
    """End the program if the model does not work, because the broker would silently use words."""
    embedder = make_embedder(Settings(embedding=embedding), ManualClock())
    if embedder is None:
        return
    with closing(embedder):
        if embed(embedder, "Hello", []) is None:
            raise SystemExit("the embedding model does not work: see docs/start/install.md")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--embedding", default=Settings().embedding, help="as for the broker")
    parser.add_argument("--locomo", type=Path, metavar="PATH", help="also measure with LoCoMo")
    parser.add_argument("--half", choices=("dev", "test"), default="test", help="of LoCoMo")
    parser.add_argument("--no-costs", action="store_true", help="print only the first table")
    arguments = parser.parse_args()
    locomo = read_locomo(arguments.locomo) if arguments.locomo else []
    if arguments.locomo and len(locomo) != 10:
        parser.error(f"{arguments.locomo} does not contain the ten conversations of LoCoMo")
    require_model(arguments.embedding)
    print_hardware()
    print_quality(arguments.embedding, locomo[:5] if arguments.half == "dev" else locomo[5:])
    if not arguments.no_costs:
        print_costs(arguments.embedding)


if __name__ == "__main__":
    main()
