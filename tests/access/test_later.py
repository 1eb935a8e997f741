"""Everything that acts later has the present rights of its user. The cases are generated from the activities of the broker."""

from collections.abc import Iterator
from itertools import cycle

import pytest

from tests.access.situations import SITUATIONS, lines_of
from tests.support.later import PLACES, BrokersWithUsers, Running, Situation, open_scene


def at_each_place(cases: list[tuple[str, tuple[object, ...]]]) -> list[object]:
    """`cases` are ids and arguments. `make test` runs each one at one place, and the places alternate."""
    return [
        pytest.param(
            place,
            *arguments,
            id=f"{place}-{name}",
            marks=() if place == quick_place else pytest.mark.slow,
        )
        for (name, arguments), quick_place in zip(cases, cycle(PLACES))
        for place in PLACES
    ]


def name_of(situation: Situation) -> str:
    return situation.set_up.__name__.strip("_")


@pytest.fixture
def scene(place: str, situation: Situation) -> Iterator[BrokersWithUsers]:
    with open_scene(place, **situation.settings) as scene:
        yield scene


def _reasons(scene: BrokersWithUsers, situation: Situation) -> list[str]:
    partitions = (
        partition for each in scene.brokers for partition in each.broker.cluster.partitions()
    )
    return [
        stop.reason
        for each in partitions
        for stop in each.mailboxes.stops
        if stop.activity is situation.activity
    ]


def _check_stop(
    scene: BrokersWithUsers, situation: Situation, running: Running, reason: str
) -> None:
    assert not running.acts(), reason
    assert any(reason in each for each in _reasons(scene, situation)), reason
    assert reason in str(running.shown())
    scene.grant(*lines_of(situation))
    assert running.acts(), reason
    assert not _reasons(scene, situation)
    assert reason not in str(running.shown())


@pytest.mark.parametrize(
    ("place", "situation"), at_each_place([(name_of(each), (each,)) for each in SITUATIONS])
)
def test_stops_says_why_and_continues(scene: BrokersWithUsers, situation: Situation) -> None:
    scene.grant(*lines_of(situation))
    running = situation.set_up(scene)
    assert running.acts()
    for need in situation.needs:
        scene.grant(*lines_of(situation, without=need))
        _check_stop(scene, situation, running, f"eve may not {need.split()[0]} ")
    scene.grant(
        *lines_of(situation), *(f"anyone may {need}" for need in situation.needs), has_eve=False
    )
    _check_stop(scene, situation, running, "the user eve was removed")


@pytest.mark.parametrize(
    ("place", "situation", "need"),
    at_each_place(
        [(f"{name_of(each)}-{need}", (each, need)) for each in SITUATIONS for need in each.needs]
    ),
)
def test_cannot_be_set_up_without_a_right(
    scene: BrokersWithUsers, situation: Situation, need: str
) -> None:
    scene.grant(*lines_of(situation, without=need))
    with pytest.raises(AssertionError):
        situation.set_up(scene)
