"""Each port of a broker has a row in the table of listeners, and so gets all checks."""

import pytest

from mq9.common.config.listeners import FOR_CLIENTS, LISTENERS, OPTIONAL_FOR_CLIENTS, Listener
from mq9.common.config.settings import FIELDS, flag, resolve
from mq9.errors import Mq9Error


def test_each_port_in_the_settings_has_a_row() -> None:
    ports = [
        name
        for name, field in FIELDS.items()
        if name.endswith("port") and type(field.default) is int
    ]
    assert sorted(each.port for each in LISTENERS) == sorted(ports)
    assert {each.host for each in LISTENERS} == {name for name in FIELDS if name.endswith("host")}


@pytest.mark.parametrize("listener", FOR_CLIENTS, ids=lambda each: each.port)
def test_port_for_other_machines_needs_credentials(listener: Listener) -> None:
    with pytest.raises(Mq9Error, match="without credentials"):
        resolve({listener.port: 5000, listener.host: "192.0.2.1"}, {})


@pytest.mark.parametrize("listener", OPTIONAL_FOR_CLIENTS, ids=lambda each: each.port)
def test_protocols_cannot_share_a_port(listener: Listener) -> None:
    with pytest.raises(Mq9Error, match=f"--port and {flag(listener.port)} both need"):
        resolve({listener.port: 4222}, {})
