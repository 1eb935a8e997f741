"""The fixed set of slow tests that CI runs: each function outside left_out.py, with fewer cases if they are many or expensive.

The cases of a function depend only on this function. The constants below set the size of the set.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable
from hashlib import sha256
from itertools import combinations
from typing import Final, NamedTuple

from tests.support.left_out import is_left_out

WHOLE_CASES_MAX: Final = 20  # a function with more cases keeps each pair of parameter values
PAIRWISE_CASES_MAX: Final = 400  # a function whose pairs need more cases keeps each single value
# for one conformance test: the reference, and others that the name of the test selects
LANGUAGES_MAX: Final = 2
REFERENCE_LANGUAGE: Final = "python"
# Each case of these tests takes seconds. A file or a function, and the number of cases that each of its functions keeps.
CASES_MAX: Final = {
    # The same check with other random input.
    "sdk/conformance/replay/test_random_programs.py": 3,
    "tests/cluster/whole/test_seeds.py::test_past_fault_is_found": 1,
    "tests/cluster/test_full_disks.py::test_no_full_disk_loses_changes_or_blocks_deletions": 1,
    "tests/cluster/test_restores.py::test_no_older_meta_service_loses_acknowledged_changes": 1,
    "tests/cluster/test_simulation.py::test_no_schedule_loses_acknowledged_changes": 1,
    "tests/cluster/test_slow_links.py::test_each_copy_ends_under_faults_that_repeat": 1,
    "tests/cluster/test_storage_faults.py::test_no_storage_fault_loses_acknowledged_changes": 1,
    "tests/features/schedules/test_year.py": 1,
    "tests/mailbox/tasks/test_wait_model.py": 3,
    "tests/mixed/test_simulated_programs.py::test_simulated_crashes_repeat_nothing": 1,
    "tests/protocols/amqp/differential/test_recorded.py": 2,
    "tests/protocols/mqtt/test_lost_replies.py": 4,
    # Positive controls, which test the tests.
    "tests/bench/test_lockstep.py": 1,
    "tests/cluster/test_simulation.py::test_simulation_detects_a_removed_rule": 1,
    "tests/storage/test_power_cut.py::test_replay_finds_losses": 1,
    # The same check with another framework or client. Other functions select other ones.
    "sdk/conformance/test_documents.py::test_examples": 3,
    "sdk/conformance/test_four_ways.py": 4,
    "sdk/conformance/test_scripted_workers.py::test_late_end_of_a_stopped_function": 2,
    "sdk/conformance/test_sigterm.py": 2,
    "sdk/conformance/test_stored_tasks.py": 3,
    "tests/client/test_loop_exits.py": 8,
    "tests/docs/test_integration_pages.py::test_frameworks_and_a2a": 1,
    "tests/features/federation/test_agents.py": 2,
    "tests/integrations/frameworks/test_adapters.py": 1,
    "tests/integrations/frameworks/test_approval_channels.py": 1,
    "tests/integrations/frameworks/test_caught_errors.py": 2,
    "tests/integrations/frameworks/test_chat_page.py": 1,
    "tests/integrations/frameworks/test_evicted_history.py": 1,
    "tests/integrations/frameworks/test_manual.py::test_program_of_the_page": 2,
    "tests/integrations/frameworks/test_manual.py::test_research_agent": 1,
    "tests/integrations/frameworks/test_stored_conversations.py": 4,
    "tests/integrations/frameworks/test_stored_bytes.py": 2,
    "tests/interop/test_browser.py": 2,
    "tests/interop/test_jetstream.py::test_client_uses_bucket_object_and_consumer": 1,
    "tests/interop/test_clients.py::test_clients_reconnect_with_a_new_token": 1,
    "tests/protocols/kafka/test_audit.py": 1,
    "tests/protocols/mqtt/test_clients.py::test_mqtt_js_works_as_a_device": 2,
    # The same check with other settings.
    "tests/console/test_logout.py::test_draft_outlasts_an_ended_login_for_its_user": 1,
    "tests/console/test_logout.py::test_logout_reaches_a_tab_that_is_away": 3,
    "tests/console/test_logout.py::test_old_tab_neither_joins_nor_ends_the_next_login": 1,
    "tests/console/test_logout.py::test_tab_that_was_away_keeps_its_login": 2,
    "tests/policy/test_model_faults.py::test_each_fault_has_the_effect_of_its_cause": 2,
    "tests/policy/test_model_faults.py::test_message_behind_an_undecidable_one_arrives_once": 8,
    "sdk/conformance/test_outages.py::test_limits_with_a_refusing_broker": 2,
    "tests/broker/test_clock_processes.py": 1,
    "tests/chaos/test_clock.py::test_clock_jump_does_not_change_time_to_live": 2,
    "tests/chaos/test_disk.py": 1,
    "tests/chaos/test_power_cut.py": 1,
    "tests/cli/test_backup.py::test_backup_in_a_store_that_saves_what_it_receives": 1,
    "tests/cli/test_nats_credentials.py": 2,
    "tests/cli/test_restore_merge.py::test_cluster_is_restored_into_another_size": 1,
    "tests/client/test_programs.py": 4,
    "tests/cluster/test_reshaping.py::test_crash_at_each_step_loses_nothing": 3,
    "tests/deploy/test_api_server.py": 1,
    "tests/deploy/test_docker_run.py": 1,
    "tests/examples/test_examples.py::test_example_prints_the_documented_result": 4,
    "tests/examples/test_examples.py::test_example_without_a_broker_fails_with_one_error": 2,
    "tests/mailbox/reading/confirmed/test_mailboxes.py::test_confirmed_report_is_kept": 2,
    "tests/mailbox/reading/confirmed/test_mailboxes.py::test_only_plain_returns_skip_the_wait": 2,
    "tests/mailbox/reading/confirmed/test_streams.py": 4,
    "tests/storage/test_power_cut.py::test_power_cut_keeps_acknowledged_commits": 1,
}


class Case(NamedTuple):
    """One call of a test function."""

    name: str  # the path of its file, `::`, and its name with the parameters
    values: tuple[Hashable, ...] = ()  # one for each parameter
    language: str = ""  # of the client that a test of the conformance suite uses

    @property
    def path(self) -> str:
        return self.name.partition("::")[0]

    @property
    def function(self) -> str:
        return self.name.partition("[")[0]


def sample(cases: Iterable[Case], *, languages_max: int = LANGUAGES_MAX) -> set[Case]:
    """The cases that CI runs. Their order has no effect."""
    functions: defaultdict[str, list[Case]] = defaultdict(list)
    for case in sorted(cases, key=lambda case: _digest(case.name)):
        if not is_left_out(case.path, case.function.rpartition("::")[2]):
            functions[case.function].append(case)
    return {
        case
        for matrix in functions.values()
        for case in _reduced(_in_languages(matrix, languages_max))
    }


def _digest(text: str) -> bytes:
    """For an order that is the same on all machines, and does not favour the first values of the alphabet."""
    return sha256(text.encode()).digest()


def _in_languages(matrix: list[Case], count: int) -> list[Case]:
    languages = dict.fromkeys(case.language for case in matrix)
    kept = sorted(languages, key=lambda language: language != REFERENCE_LANGUAGE)[:count]
    return [case for case in matrix if case.language in kept]


def _reduced(matrix: list[Case]) -> list[Case]:
    count = CASES_MAX.get(matrix[0].function) or CASES_MAX.get(matrix[0].path)
    if count and len(matrix) > count:
        return _cover(matrix, strength=1)[:count]
    if len(matrix) <= WHOLE_CASES_MAX or len(matrix[0].values) < 2:
        return matrix
    pairwise = _cover(matrix, strength=2)
    return pairwise if len(pairwise) <= PAIRWISE_CASES_MAX else _cover(matrix, strength=1)


def _cover(matrix: list[Case], *, strength: int) -> list[Case]:
    """Cases that contain each combination of `strength` values in the matrix. Greedy: the next case adds the most."""
    missing = {case: set(combinations(enumerate(case.values), strength)) for case in matrix}
    selected = []
    while missing:
        best = max(missing, key=lambda case: len(missing[case]))
        selected.append(best)
        covered = missing[best]
        missing = {case: rest for case, own in missing.items() if (rest := own - covered)}
    return selected
