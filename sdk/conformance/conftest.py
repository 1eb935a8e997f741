"""Runs each test of this folder with the driver of each SDK, and prints which behaviours they have."""

import os
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver
from sdk.conformance.sdks import EXCEPTIONS, LANGUAGES, driver_command
from sdk.conformance.tap import Tap
from tests.client.proxy import Proxy
from tests.conftest import (  # noqa: F401  # fixtures of the other tests
    anyio_backend,
    make_server,
    nats_server,
    server,
    session_server,
    shared_server,
    start_server,
)
from tests.support.idle_fixture import (  # noqa: F401  # for every test
    idle_brokers,
    observed_process,
    pytest_runtest_call_until_idle,
)
from tests.support.selection import pytest_ignore_collect  # noqa: F401  # a hook
from tests.support.server import ServerProcess
from tests.support.tenants import SELECTED, key_of

LOAD_S = 100
BEHAVIOURS = re.compile(r"[A-Z]\d+(?:, [A-Z]\d+)*(?=: )")
# the fixtures whose brokers have the tenants of MQ9_TEST_TENANTS
WITH_TENANTS = {"shared_server", "clocked"}
NOT_IN_TENANTS = {
    **dict.fromkeys(("test_tenant", "test_sealed_copy_in_a_tenant"), "it chooses its own tenants"),
    **dict.fromkeys(
        (
            "test_later_runs_get_the_results",
            "test_lost_request_of_a_removal",
            "test_rejected_webhooks",
            "test_only_programs_with_the_key_read_the_mail",
        ),
        "in a tenant, grants replace owner tokens",
    ),
    "test_credentials_files": "it needs a broker without users",
}
# by behaviour and SDK
RESULTS: defaultdict[str, defaultdict[str, set[str]]] = defaultdict(lambda: defaultdict(set))


@pytest.fixture(scope="session", params=SELECTED or None)
def tenant(request: pytest.FixtureRequest) -> Iterator[None]:
    """With MQ9_TEST_TENANTS, all clients get the name and the key of each of these tenants in turn, and no other change."""
    with pytest.MonkeyPatch.context() as patch:
        if SELECTED:
            patch.setenv("MQ9_TENANT", request.param)
        yield


@pytest.fixture(scope="session", params=LANGUAGES)
def driver_process(request: pytest.FixtureRequest, tenant: None) -> Iterator[Driver]:
    """The driver of each SDK, one process for all tests."""
    driver = Driver(request.param, driver_command(request.param))
    yield driver
    driver.close()


@pytest.fixture(scope="session")
def loaded_registry(session_server: ServerProcess) -> None:  # noqa: F811  # pytest passes the fixture
    """The first registration loads the indexes and the model. On a busy machine, this takes longer than some tests wait."""
    options: dict[str, Any] = (
        {"tenant": SELECTED[0], "token": key_of(SELECTED[0])} if SELECTED else {}
    )
    with mq9.connect_sync(session_server.url, timeout_s=LOAD_S, **options) as client:
        client.agent_register({"name": "first", "mailbox": "first"})
        client.agent_unregister(name="first")


@pytest.fixture(autouse=True)
def registry_of_shared_server(request: pytest.FixtureRequest) -> None:
    if "shared_server" in request.fixturenames:
        request.getfixturevalue("loaded_registry")


@pytest.fixture(autouse=bool(SELECTED))
def key_of_tenant(
    request: pytest.FixtureRequest, tenant: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For the Python clients that a test uses beside the driver."""
    for name in WITH_TENANTS.intersection(request.fixturenames):
        monkeypatch.setenv("MQ9_URL", request.getfixturevalue(name).url)
        monkeypatch.setenv("MQ9_TOKEN", key_of(os.environ["MQ9_TENANT"]))


@pytest.fixture
async def proxy(shared_server: ServerProcess) -> AsyncIterator[Proxy]:  # noqa: F811  # pytest passes the fixture
    """Interrupts the connections to a broker. Tests request it before `sdk`, so that clients can close in an orderly way."""
    async with Proxy(shared_server.port) as running:
        yield running


@pytest.fixture
async def tap(shared_server: ServerProcess) -> AsyncIterator[Tap]:  # noqa: F811  # see proxy
    async with Tap(shared_server.port) as running:
        yield running
        running.is_passing.set()


@pytest.fixture
async def sdk(
    driver_process: Driver, request: pytest.FixtureRequest, record_property: Any
) -> AsyncIterator[Driver]:
    """The driver for one test. The docstring of the test begins with the behaviours that it proves."""
    behaviours = BEHAVIOURS.match(request.function.__doc__ or "")
    assert behaviours, "the docstring does not begin with the behaviours, for example `K4, K5: ...`"
    record_property("behaviours", f"{driver_process.language}: {behaviours[0]}")
    driver_process.attach()
    yield driver_process
    await driver_process.close_clients()


@pytest.fixture
async def client(sdk: Driver, shared_server: ServerProcess) -> Any:  # noqa: F811  # see proxy
    """A client of the SDK, connected to a broker."""
    return await sdk.connect(shared_server.url)


@pytest.fixture
async def box(client: Any) -> str:
    """The address of a new mailbox."""
    mailbox = await client.mailbox_create(ttl_s=600)
    address: str = mailbox.address
    return address


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Do not run the tests of behaviours that a client does not have: `EXCEPTIONS` has the reasons."""
    for item in items:
        if not isinstance(item, pytest.Function) or not hasattr(item, "callspec"):
            continue
        if SELECTED and WITH_TENANTS.isdisjoint(item.fixturenames):
            item.add_marker(pytest.mark.skip(reason="it has no broker with tenants"))
        if SELECTED and item.originalname in NOT_IN_TENANTS:
            item.add_marker(pytest.mark.skip(reason=NOT_IN_TENANTS[item.originalname]))
        exceptions = EXCEPTIONS.get(str(item.callspec.params.get("driver_process")), {})
        behaviours = BEHAVIOURS.match(item.function.__doc__ or "")
        for behaviour in behaviours[0].split(", ") if behaviours else ():
            if behaviour in exceptions:
                item.add_marker(
                    pytest.mark.xfail(run=False, reason=f"{behaviour}: {exceptions[behaviour]}")
                )


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record the outcome of a test for its behaviours."""
    for name, value in report.user_properties:
        if name == "behaviours" and (report.when == "call" or report.outcome != "passed"):
            language, _, names = str(value).partition(": ")
            for behaviour in names.split(", "):
                RESULTS[behaviour][language].add(report.outcome)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """The conformance table: failed if one test of the behaviour failed."""
    if not RESULTS:
        return
    terminalreporter.section("conformance")
    for language in LANGUAGES:
        lines = defaultdict(list)
        for behaviour in sorted(RESULTS, key=lambda name: (name[0], int(name[1:]))):
            outcomes = RESULTS[behaviour][language]
            lines[
                next((each for each in ("failed", "passed") if each in outcomes), "not tested")
            ].append(behaviour)
        summary = "; ".join(
            f"{len(names)} {outcome}: {' '.join(names)}" for outcome, names in lines.items()
        )
        terminalreporter.write_line(f"{language}: {summary}")
        reasons = defaultdict(list)
        for behaviour, reason in EXCEPTIONS.get(language, {}).items():
            reasons[reason].append(behaviour)
        for reason, names in reasons.items():
            terminalreporter.write_line(f"    without {' '.join(names)}: {reason}")
