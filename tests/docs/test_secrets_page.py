"""The page about secrets names each secret setting of brokers and meta nodes."""

import dataclasses

import pytest

from meta_service.settings import MetaSettings
from mq9.common.config.settings import Settings
from tests.support.server import ROOT


@pytest.mark.parametrize(("kind", "prefix"), [(Settings, "MQ9_"), (MetaSettings, "MQ9_META_")])
def test_each_secret_setting_has_a_rotation(kind, prefix):
    page = (ROOT / "docs/run/secrets.md").read_text()
    variables = {
        prefix + field.name.upper().removesuffix("_ALTERNATE")
        for field in dataclasses.fields(kind)
        if field.metadata.get("secret")
    }
    assert variables
    assert [name for name in variables if f"`{name}`" not in page] == []
