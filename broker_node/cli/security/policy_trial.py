"""Applies a `check` line on this machine, as the broker would, and tells where each match is.

A `Trial` turns each `Item` into a `Result`. It applies the detectors and patterns of the line,
then its topics, and then the score for prompt injection. The last two need the search model. It
asks no guard.
"""

from collections.abc import Generator
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from broker_node.policy.checks import (
    INJECTION,
    PARTIAL,
    Action,
    Check,
    Finding,
    is_sealed_message,
    searched_headers,
)
from broker_node.policy.judge_questions import scored_prose
from broker_node.policy.locations import Location, locate_matches, locate_sentence
from mq9.cli.common import output
from mq9.errors import error

if TYPE_CHECKING:
    from broker_node.access.injection import InjectionModel
    from broker_node.access.topics import TopicModel
    from broker_node.registry.multilingual import LocalModel


class Item(NamedTuple):
    """Something that a line reads. Its form decides which kinds apply, as in the broker."""

    source: str  # for example a file, or `task ID, step 3`
    form: Literal["message", "value", "text", "reason"]  # a text is live output, or a file
    payload: bytes
    header: bytes = b""


class Result(NamedTuple):
    """What a line does with an item."""

    item: Item
    findings: list[Finding]
    locations: list[Location]
    injection_score: float | None = None

    @property
    def action(self) -> Action | None:
        """The strictest action of the findings, or None if the item is accepted."""
        action = max((each.action for each in self.findings), default=None)
        # Only a message can wait in quarantine.
        if action is Action.QUARANTINE and self.item.form != "message":
            return Action.REJECT
        return action

    def matches(self, *, with_text: bool) -> list[dict[str, Any]]:
        """Return an object for each match. A kind that concerns the whole item has no position."""
        located = sorted(self.locations, key=lambda each: (each.line, each.column))
        matches = []
        for each in located:
            match: dict[str, Any] = {"kind": each.kind, "line": each.line, "column": each.column}
            if each.remark:
                match["remark"] = each.remark
            if with_text:
                match["text"] = each.excerpt
            matches.append(match)
        unlocated = {each.kind for each in self.findings} - {each.kind for each in located}
        return matches + [{"kind": kind} for kind in sorted(unlocated)]

    def rows(self, *, with_text: bool) -> list[str]:
        """Return the matches as lines in the format of compilers, which editors can open."""
        rows = []
        for match in self.matches(with_text=with_text):
            position = f":{match['line']}:{match['column']}" if "line" in match else ""
            remark = f" ({match['remark']})" if "remark" in match else ""
            text = f": {match['text']}" if "text" in match else ""
            rows.append(f"{self.item.source}{position}: {match['kind']}{remark}{text}")
        return rows


class Trial:
    """Applies one line. It imports and loads the model only if the line needs it."""

    def __init__(self, check: Check) -> None:
        self._check = check

    def apply(self, item: Item) -> Result:
        """Apply the `check` line to an item, and return the findings with their locations.

        Raises UNAVAILABLE if the line has topics and the model is missing.
        """
        check = self._check
        payload = item.payload
        if item.form == "message":
            findings = check.find(item.header, payload)
        elif item.form == "value":
            findings = check.find_in_value(payload, item.source)
        else:
            findings = check.find_in_text(payload, item.source)
        locations = []
        if findings:
            in_headers = locate_matches(check.detector, searched_headers(item.header))
            locations = locate_matches(check.detector, payload)
            locations += [each._replace(remark="in the headers") for each in in_headers]
        result = Result(item, findings, locations)

        if check.topics and item.form != "reason":
            self._add_topics(result)
        if INJECTION in check.actions and item.form == "message":
            result = result._replace(injection_score=self._add_injection(result))
        return result

    def _add_topics(self, result: Result) -> None:
        """Add the findings and the locations of the topics to the lists of `result`."""
        from broker_node.registry.embedding import EmbeddingFailed  # noqa: PLC0415  # see the class

        check = self._check
        payload = result.item.payload
        try:
            steps = self._topics.read(payload, check.examples, check.topics)
            found, is_complete = _run_to_end(steps)
        except EmbeddingFailed as failure:
            reason = f"topics need the search model (docs/start/install.md): {failure}"
            raise error("UNAVAILABLE", reason=reason) from None
        verdict = frozenset(found if is_complete else [*found, PARTIAL])
        result.findings.extend(check.find_in_verdict(verdict, "the payload"))
        for topic, sentences in found.items():
            result.locations.extend(locate_sentence(topic, each, payload) for each in sentences)

    def _add_injection(self, result: Result) -> float | None:
        """Score the item for prompt injection, add any finding, and return the score or None."""
        from broker_node.access.injection import THRESHOLD  # noqa: PLC0415  # see the class
        from broker_node.registry.embedding import EmbeddingFailed  # noqa: PLC0415

        item = result.item
        texts, is_complete = scored_prose(item.payload)
        if not (is_complete or is_sealed_message(item.header, item.payload)):
            result.findings.append(self._check.unscored_rest())
        if not texts:
            return None
        try:
            score = max(map(self._injection.score, texts))
        except EmbeddingFailed as failure:
            output.note(f"no score for prompt injection: {failure}")
            result.findings.extend(self._check.unchecked([INJECTION]))
            return None
        if score >= THRESHOLD:
            result.findings.extend(self._check.found(INJECTION))
        return score

    @cached_property
    def _model(self) -> LocalModel:
        from broker_node.registry.multilingual import LocalModel  # noqa: PLC0415  # see the class

        return LocalModel()

    @cached_property
    def _topics(self) -> TopicModel:
        from broker_node.access.topics import TopicModel  # noqa: PLC0415  # see the class

        return TopicModel(self._model)

    @cached_property
    def _injection(self) -> InjectionModel:
        from broker_node.access.injection import InjectionModel  # noqa: PLC0415  # see the class

        return InjectionModel(self._model)


def _run_to_end[T](steps: Generator[None, None, T]) -> T:
    """Run all steps, and return their result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
