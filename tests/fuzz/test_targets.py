"""The fuzz targets with the same changes of their seeds in each run, without atheris. `make fuzz` runs many more."""

from importlib import import_module
from random import Random

import pytest

from tests.fuzz.mutations import mutated
from tests.fuzz.seeds import FEW_EXAMPLES
from tests.fuzz.targets import NAMES


@pytest.mark.fuzz
@pytest.mark.parametrize("factor", [1, pytest.param(8, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", NAMES)
def test_target_finds_no_bug(name: str, factor: int) -> None:
    if name == "mqtt":
        pytest.importorskip(
            "broker_node.protocols.mqtt.extension", reason="a broker can be without this folder"
        )
    target, random = import_module(f"tests.fuzz.targets.{name}"), Random(factor)
    for number in range(max(FEW_EXAMPLES.max_examples, 40 * factor)):
        data = target.SEEDS[number % len(target.SEEDS)]
        for _ in range(random.randint(1, 3)):
            data = mutated(data, target.SEEDS, random)
        try:
            target.check(data)
        except Exception as failure:
            failure.add_note(f"input: {data!r}")
            raise
