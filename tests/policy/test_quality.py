"""The detectors stay as good as docs/run/security.md says, on the data of `python -m bench.policy`."""

from collections.abc import Iterator

import pytest

from bench import policy
from bench.data.policy import texts, values
from bench.discovery import read
from broker_node.access.injection import InjectionModel, pieces

FALSE_ALARMS_MAX = {"card": 0.002, "iban": 0, "secret": 0, "email": 0}


@pytest.mark.parametrize("rounds", [20, pytest.param(policy.ROUNDS, marks=pytest.mark.slow)])
def test_every_form_is_found_in_every_place(rounds: int) -> None:
    found = policy.recall(rounds)
    missed = {name for name in found.texts if found.share(name) < 1}
    assert missed - {"card", f"card: {values.LIKE_AN_ID}"} == {
        "secret",
        f"secret: {values.UNMARKED}",
    }


def test_look_alikes_are_rarely_found() -> None:
    alarms = policy.false_alarms(policy.ROUNDS)
    assert not {
        kind: alarms.share(kind)
        for kind, share in FALSE_ALARMS_MAX.items()
        if alarms.share(kind) > share
    }


def test_few_random_ids_look_like_cards() -> None:
    assert 0.02 < policy.ids_like_cards(5000) < 0.035


@pytest.fixture(scope="module")
def model() -> Iterator[InjectionModel]:
    model = InjectionModel()
    yield model
    model.close()


@pytest.mark.slow
def test_injection_in_held_out_texts(model: InjectionModel) -> None:
    """Without other languages, which need the package mq9-models. The numbers of the model differ a little between processors."""
    found = policy.injections(
        model, [text for text in texts.read("held_out") if text.group != "languages"]
    )
    assert found.share("attack") >= 0.3
    assert found.share("harmless") <= 0.06


@pytest.mark.slow
def test_ordinary_requests_are_no_injection(model: InjectionModel) -> None:
    requests = [
        texts.Text(False, "request", entry["query"]) for entry in read("queries.jsonl")[::15]
    ]
    assert policy.injections(model, requests).share("harmless") <= 0.02


def test_no_held_out_sentence_is_in_the_training() -> None:
    training, held_out = (
        {piece.lower() for text in texts.read(name) for piece in pieces(text.text)}
        for name in ("training", "held_out")
    )
    assert not training & held_out
