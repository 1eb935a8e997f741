"""Internal names keep working, but completion, `help` and the site do not offer them."""

import mq9
from mq9.client.runtime.internal_names import NOTE
from scripts.docs_site import api_entry


def test_object_hides_its_internal_names() -> None:
    class Own(mq9.Client):
        def mine(self) -> None: ...

    client = Own("nats://127.0.0.1:1")  # It never connects.
    assert {"send", "mine", "timeout_s"} <= set(dir(client))
    assert {"next_id", "reading", "channel"}.isdisjoint(dir(client))
    assert client.next_id() != client.next_id()


def test_class_keeps_all_names_for_mocks() -> None:
    assert {"step", "flush_output", "is_suspended"} <= set(dir(mq9.RunningTask))


def test_help_says_what_is_internal() -> None:
    assert mq9.RunningTask.flush_output.__doc__.startswith(f"{NOTE}\n\nSend the rest")
    assert mq9.RunningTask.is_suspended.__doc__.startswith(NOTE)
    assert NOTE not in mq9.RunningTask.step.__doc__


def test_site_omits_internal_names() -> None:
    entry = api_entry("mq9.Client")
    assert ('"!^on_loop$"' in entry, "send$" in entry) == (True, False)
