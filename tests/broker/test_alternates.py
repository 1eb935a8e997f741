"""The alternates of secrets: their settings, and how an operator sees that a client uses one."""

import logging

import pytest

from broker_node.access.control import AccessControl
from broker_node.access.rules.policy import OPERATOR
from broker_node.clients.authenticator import Authenticator
from broker_node.clients.connect import ConnectOptions
from meta_service.settings import resolve as resolve_meta
from mq9.common.config.settings import Settings, resolve
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock, ManualLoop


@pytest.mark.parametrize(
    ("read", "variable"),
    [
        (resolve, "MQ9_TOKEN"),
        (resolve, "MQ9_PASSWORD"),
        (resolve, "MQ9_CLUSTER_TOKEN"),
        (resolve_meta, "MQ9_META_TOKEN"),
        (resolve_meta, "MQ9_META_SECRET"),
    ],
)
def test_alternate_needs_its_secret(read, variable: str) -> None:
    alternate = f"{variable}_ALTERNATE"
    with pytest.raises(Mq9Error, match=f"{alternate} needs {variable} "):
        read({}, {alternate: "new"})
    assert read({}, {variable: "old", alternate: "new"})
    assert read({}, {alternate: "\n"})


def test_login_with_an_alternate_is_reported_once(caplog) -> None:
    caplog.set_level(logging.INFO)
    settings = Settings(token="new", token_alternate="old")
    clock = ManualClock()
    access = AccessControl(settings, clock, ManualLoop(clock))
    authenticator = Authenticator(settings, access)

    def log_in(token: str):
        return authenticator.authenticate(ConnectOptions(auth_token=token), "", None)

    assert log_in("new") == OPERATOR
    assert "ALTERNATE" not in caplog.text
    for _ in range(2):
        assert log_in("old") == OPERATOR._replace(method="alternate")
    assert caplog.text.count("a client uses MQ9_TOKEN_ALTERNATE") == 1
