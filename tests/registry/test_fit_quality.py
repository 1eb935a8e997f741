"""Which agents fit with the default model. `python -m bench.routing` measures all labelled requests."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from bench.local_registry import LocalRegistry
from bench.routing import (
    ABSENT,
    UNKNOWN,
    UNREGISTERED,
    chosen_by,
    diversions,
    fits_of,
    recipients,
    registry_of,
    set_exclusion,
    shares,
)
from bench.routing_fleets import ALL, HELD_OUT, Fleet, fleets
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import MiniLm
from broker_node.registry.fit.query import FitQuery
from broker_node.registry.multilingual import LocalModel
from broker_node.registry.records import EXCLUDED
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings

pytestmark = pytest.mark.slow

FRENCH = "Translates French contracts into English"
SHIPS = "Ships customer orders. Does not refund orders."
SMALL_FLEETS = [
    (
        {"shipping": SHIPS, "money": "Refunds customer orders"},
        {"refund an order": "money", "ship an order": "shipping"},
    ),
    (
        {
            "hr-bot": "HR assistant. Handles vacation requests, sick leave, payslips, onboarding and reference letters."
        },
        {
            "onboarding": "hr-bot",
            "send me my payslip": "hr-bot",
            "write a reference letter": "hr-bot",
            "write a poem": "",
        },
    ),
    (
        {"deploy-staging": "Deploys the application", "deploy-prod": "Deploys the application"},
        {"deploy to production": "deploy-prod", "deploy to staging": "deploy-staging"},
    ),
    (
        {
            "approver-1": "Approves expenses under 1000 euros",
            "approver-2": "Approves expenses over 1000 euros",
        },
        {
            "approve an expense over 1000 euros": "approver-2",
            "approve an expense under 1000 euros": "approver-1",
        },
    ),
    (
        {"weather": "Forecasts rain and temperature"},
        {"will it snow tomorrow": "weather", "book a flight to Rome": ""},
    ),
    ({"refunds": "Refunds an order"}, {"bake a pizza": "", "reimburse an order": "refunds"}),
    ({"translator": FRENCH}, {"water the plants": "", "translate a letter": "translator"}),
    (
        {"shipping": "Ships parcels from the warehouse"},
        {"refund an order": "", "order a pizza": ""},
    ),
    (
        {"translator": FRENCH, "payments": "Pays invoices and transfers money to suppliers"},
        {
            "translate a contract": "translator",
            "settle this bill from our vendor": "payments",
            "reset my password": "",
        },
    ),
    (
        {"translator": FRENCH, "anna": FRENCH, "back": "Translates English contracts into French"},
        {
            "translate a French contract into English": "anna translator",
            "translate into French": "back",
        },
    ),
    (
        {
            "refunds": "Refunds an order",
            "returns": "Refunds orders of customers",
            "cancel": "Cancels an order",
        },
        {"refund an order": "refunds returns"},
    ),
    (
        {"weather.berlin": "Forecasts rain", "weather.paris": "Forecasts rain"},
        {"rain in Paris": "weather.paris", "will it rain": "weather.berlin weather.paris"},
    ),
    ({"weather": "An assistant", "payments": "An assistant"}, {"rain forecast": "weather"}),
]


@pytest.fixture(scope="module")
def embedder() -> Iterator[Embedder]:
    with closing(Embedder(LocalModel(), None, SystemClock())) as shared:
        yield shared


def routes(embedder: Embedder, cards: dict[str, Any], texts: list[str]) -> dict[str, str]:
    with closing(LocalRegistry(Settings(), lambda *_: embedder)) as local:
        local.register_all([{"name": name, **card} for name, card in cards.items()], outstanding=8)
        local.wait_until_idle()
        return {
            text: " ".join(sorted(each.name for each in local.fit(FitQuery(text)).fitting))
            for text in texts
        }


def measured(selected: list[Fleet], embedder: Embedder | None) -> dict[str, float]:
    requests = [each for fleet in selected for each in fleet.requests]
    chosen = [each for fleet in selected for each in chosen_by(fits_of(fleet, embedder, None))]
    return shares(requests, chosen)


def titled(words: str) -> list[Fleet]:
    return [each for each in fleets(ALL) if words in each.title]


@pytest.mark.parametrize(("descriptions", "expected"), SMALL_FLEETS)
def test_small_fleet(
    embedder: Embedder, descriptions: dict[str, str], expected: dict[str, str]
) -> None:
    assert (
        routes(
            embedder,
            {name: {"description": text} for name, text in descriptions.items()},
            list(expected),
        )
        == expected
    )


def test_labelled_requests_and_names_of_skills(embedder: Embedder) -> None:
    fleet = next(fleets(HELD_OUT))
    result = measured([fleet._replace(requests=fleet.requests[::3])], embedder)
    assert result["right"] > 0.87
    assert result["wrong"] < 0.07
    assert result["unfit_delivered"] < 0.25
    expected = {
        skill["name"]: name for name, card in fleet.cards.items() for skill in card["skills"]
    }
    assert routes(embedder, fleet.cards, list(expected)) == expected


def test_agents_with_one_sentence_get_their_requests(embedder: Embedder) -> None:
    result = measured(titled("10 agents with one sentence"), embedder)
    assert result["right"] >= 0.68
    assert result["wrong"] <= 0.07
    assert result["unfit_delivered"] <= 0.22


def test_requests_of_an_absent_agent_do_not_go_elsewhere(embedder: Embedder) -> None:
    [fleet] = titled("HWU64")
    diverted = diversions(fleet._replace(requests=fleet.requests[::4]), embedder)
    for row in (ABSENT, UNREGISTERED):
        assert sum(diverted[row]) <= 0.02 * len(diverted[row]) < sum(diverted[UNKNOWN])


@pytest.mark.parametrize(
    ("text", "other", "description", "inherits"),
    [
        (
            "translate from French",
            "translator.v2",
            "Translates French texts and documents into English",
            True,
        ),
        ("translate into English", "back", "Translates English into French", False),
        ("cancel an order", "ordering", "Places orders", False),
        ("cancel an order", "refunds", "Refunds cancelled orders", False),
        ("cancel an order", "billing", "Cancels subscriptions", False),
    ],
)
def test_which_agent_beside_a_gone_one_inherits(
    embedder: Embedder, text: str, other: str, description: str, inherits: bool
) -> None:
    cards = {
        "translator": "Translates French into English",
        "cancelling": "Cancels orders",
        other: description,
    }
    fleet = Fleet("", {name: {"description": each} for name, each in cards.items()}, [])
    with registry_of(fleet, embedder) as local:
        [name] = recipients(local, text)
        set_exclusion(local, name, EXCLUDED)
        assert recipients(local, text) == ([other] if inherits else [])


def test_keywords_serve_requests_with_a_word_of_the_card() -> None:
    result = measured(titled("with a word of the card"), None)
    assert (result["right"] > 0.9, result["wrong"]) == (True, 0)


def test_english_model_compares_the_words_of_other_languages() -> None:
    cards = {
        "billing": "处理发票和付款问题",
        "weather": "查询天气预报",
        "de": "Bucht Flüge für dich",
    }
    expected = {
        "我的发票有问题": "billing",
        "删除生产数据库": None,
        "帮我写一首诗": None,
        "Schreibe ein Gedicht für mich": None,
    }
    fleet = Fleet(
        "", {name: {"description": text} for name, text in cards.items()}, [*expected.items()]
    )
    with closing(Embedder(MiniLm(), None, SystemClock())) as english:
        fits = fits_of(fleet, english, None)
    assert chosen_by(fits) == list(expected.values())
    assert all(each.mode == "keyword" and "mq9-models" in each.why_none_fits for each in fits)
