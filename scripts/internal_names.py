"""The names of public classes that only other modules of mq9 use, and that can change at any time.

They have no underscore, because they cross the border of a module. The site and
tests/tidy/surface.txt omit them.
"""

from typing import Final

_BY_CLASS: Final = {
    "Agent": "find_mailbox",
    "Capability": "filters",
    "Client": "certificate_end_s needs_credentials reading",
    "CommandClient": "agent_records channel generation linger_s names next_id objects on_loop "
    "own_agents own_mailboxes post sealer send_run",
    "Consumer": "abandon add_workers background batches_output drain_left_s expect_stop finish "
    "give_back has_ended hold is_agent is_draining is_strict lease_of "
    "lease_of_attempt next_message on_delivery_paused on_dropped on_handled "
    "on_reported owner stop_fetching waits_for_caller",
    "Content": "blocks_caller load",
    "File": "blocks_caller store",
    "Message": "blocks_caller has_files sealed_head set_blocking set_mail_address set_objects "
    "set_source",
    "RetryLater": "is_deliberate has_exception_text",
    "RunningTask": "acknowledge can_continue_with close_output complete continue_with end execute "
    "fail flush_output hold_cleanup is_acknowledged is_loaded is_suspended "
    "limit_end_s link load open_run park release replay_only stopped_by update "
    "wait_for_end yields_place",
    "SyncClient": "iterate run_worker",
    "Task": "asked given_address reader",
    "TaskFailed": "is_deliberate",
}


def internal_names(kind: type) -> set[str]:
    """Return the internal names of a class, also those that it inherits."""
    return {name for base in kind.__mro__ for name in _BY_CLASS.get(base.__name__, "").split()}
