"""The table of editions, and how a process reads its own."""

import re

import pytest

import mq9
from mq9.common.config import editions, settings
from tests.support.releases import ROOT

COPIES = (
    "csharp/src/Mq9/Editions.cs",
    "go/editions.go",
    "java/src/main/java/mq9/Editions.java",
    "js/src/editions.ts",
    "rust/src/editions.rs",
)
CONSTANT = re.compile(r'(?m)(\w+)(?: +edition|: u8)? = (?:"0\.)?(\d)"?;?$')


def test_default_and_editions_never_change() -> None:
    """New behavior that a program could notice must be an option."""
    assert (editions.DEFAULT, editions.EDITIONS) == ("0.9", ("0.7", "0.8", "0.9"))
    assert all(editions.has(each, editions.DEFAULT) for each in editions.rules().values())


@pytest.mark.parametrize("path", COPIES)
def test_clients_agree_with_the_table(path: str) -> None:
    table = {name.replace("_", ""): rule.since for name, rule in editions.rules().items()}
    copied = {
        name.replace("_", "").upper(): f"0.{minor}"
        for name, minor in CONSTANT.findall((ROOT / "sdk" / path).read_text())
        if not name.lower().startswith("default")
    }
    assert copied
    assert copied.items() <= table.items()


@pytest.mark.parametrize(("text", "edition"), [("", "0.9"), (" 0.8\r", "0.8"), ("0.7.0", "0.7")])
def test_broker_reads_its_edition(text: str, edition: str) -> None:
    assert settings.resolve({}, {"MQ9_EDITION": text}).edition == edition


@pytest.mark.parametrize("text", ["0.6", "0.10", "0.80", "8", "latest"])
def test_unknown_edition_is_an_error(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("MQ9_EDITION", text)
    refusal = re.escape(f"MQ9_EDITION must be 0.7, 0.8 or 0.9, not '{text}'")
    with pytest.raises(mq9.RequestError, match=refusal):
        settings.resolve({}, {"MQ9_EDITION": text})
    with pytest.raises(mq9.RequestError, match=refusal):
        mq9.connect()
