"""The slow tests that do not fit into the time of CI. `make slow` runs them, and so does `make check-changed`.

A test belongs here only if it or its build takes about ten seconds or more, and CI keeps other tests of the same feature.
"""

from typing import Final

# By file: its functions, or none for the whole file.
LEFT_OUT: Final[dict[str, tuple[str, ...]]] = {
    # CI tests the hand-over of Kafka groups on the cluster in process.
    "tests/protocols/kafka/test_cluster.py": (
        "test_member_commits_after_its_coordinator_has_stopped",
    ),
    # Backups, restores and conversions between further sizes.
    "tests/access/test_moved_data.py": ("test_restored_data_with_several_workers",),
    "tests/cli/test_backup_moment.py": (
        "test_brokers_of_different_moments_are_reported",
        "test_each_input_has_one_output_after_a_restore",
    ),
    "tests/cli/test_growth.py": (
        "test_cluster_up_passes_settings_to_its_brokers",
        "test_merged_workers_can_run_again",
        "test_workers_become_the_first_broker",
    ),
    "tests/cli/test_restore_merge.py": (
        "test_cluster_with_other_slots_becomes_workers",
        "test_missing_and_corrupt_parts",
        "test_parts_in_s3_are_restored_once",
    ),
    "tests/cli/test_worker_conversion.py": (
        "test_directories_of_others_are_rejected",
        "test_killed_conversion",
        "test_more_and_fewer_workers",
    ),
    "tests/cli/test_worker_removal.py": (),
    "tests/deploy/test_chart_restore.py": ("test_only_the_first_pod_of_a_new_cluster_restores",),
    # It waits for the clock of a real provider. test_console_login.py ends a session without that.
    "tests/console/test_provider.py": ("test_tokens_are_renewed_until_the_session_expires",),
    # The same feature in a further deployment.
    "tests/cluster/test_small_disks.py": ("test_leaders_make_space_for_the_smallest_disk",),
    "tests/cli/test_cluster.py": (
        "test_a_command_for_a_slot_applies_to_its_shard",
        "test_cluster_starts_although_another_program_uses_its_ports",
        "test_detached_cluster_keeps_its_state_after_restart",
        "test_local_cluster_uses_certificates_from_the_environment",
        "test_rebalance_distributes_the_leadership",
        "test_status_shows_the_groups_with_the_largest_lag",
        "test_whole_cluster_is_shown_and_can_shrink",
    ),
    "tests/cli/test_passed_sockets.py": ("test_no_request_is_forwarded_in_the_end",),
    "tests/cli/test_session_context.py": ("test_context_with_workers",),
    "tests/cli/test_workers.py": (
        "test_monitoring_of_workers_is_at_the_monitor_host",
        "test_workers_with_certificates_for_clients",
    ),
    "tests/cluster/test_archive.py": ("test_next_leader_continues_the_archive",),
    "tests/cluster/test_audit_processes.py": ("test_next_leader_has_the_same_log",),
    "tests/deploy/test_compose.py": (
        "test_cluster_gets_the_data_of_the_single_broker",
        "test_three_brokers_with_certificates",
    ),
    "tests/deploy/test_docker_run.py": ("test_volume_at_the_default_path_keeps_its_data",),
    "tests/integrations/frameworks/test_adapters.py": ("test_agent_in_a_tenant",),
    "tests/integrations/frameworks/test_chat_page.py": (
        "test_page_on_a_cluster_outlives_its_worker",
    ),
    "tests/protocols/amqp/test_process.py": ("test_backup_has_bindings_and_arguments",),
    # A further fault for the same guarantee.
    "tests/chaos/test_bit_flips.py": ("test_flipped_bits_are_reported_and_not_served",),
    "tests/chaos/test_disk.py": (
        "test_archive_moves_to_s3_when_the_disk_is_full",
        "test_deletes_make_space_on_disk_filled_by_mailbox",
    ),
    "tests/chaos/test_slow_clients.py": ("test_messages_go_to_members_that_read",),
    "tests/cluster/test_clock.py": ("test_clocks_change_while_the_whole_cluster_is_stopped",),
    "tests/cluster/test_elections.py": ("test_old_copy_of_a_volume_does_not_erase_the_others",),
    "tests/cluster/test_isolation.py": ("test_broker_without_the_meta_service_redirects_clients",),
    "tests/cluster/test_jobs_processes.py": ("test_many_leases_do_not_block_a_split",),
    "tests/cluster/test_name_server.py": ("test_new_addresses_are_followed",),
    "tests/cluster/test_rolling_upgrade.py": (
        "test_both_releases_copy_shards_to_each_other",
        "test_upgrade_with_the_brokers_first_loses_nothing",
    ),
    "tests/cluster/test_transfer_processes.py": (
        "test_dead_letter_without_a_confirmation_arrives_once",
        "test_repeated_dead_letters_are_detected",
    ),
    "tests/features/federation/test_simulation.py": ("test_no_message_is_lost_or_doubled",),
    "tests/releases/test_mixed_tree.py": (),
    "tests/mailbox/archive/test_objects.py": ("test_request_ends_when_the_store_stops_to_reply",),
    "tests/meta/test_crash.py": (
        "test_a_full_disk_stops_only_its_node",
        "test_a_node_with_an_empty_disk_becomes_a_member",
        "test_killing_a_leader_with_a_late_follower_loses_nothing",
    ),
    "tests/meta/test_partition.py": ("test_an_isolated_follower_starts_no_election_afterwards",),
    "tests/mixed/test_runs.py": ("test_all_features_survive_some_faults",),
    "tests/cluster/test_full_disks.py": (
        "test_healthy_shards_serve_on_disks_that_other_programs_share",
    ),
    "tests/cluster/test_newcomers_processes.py": (
        "test_unreachable_new_brokers_harm_only_themselves",
    ),
    # Positive controls, which test the tests.
    "tests/cluster/test_chaos_fencing.py": (
        "test_ack_before_replication_is_detected",
        "test_paused_owner_without_a_lease_is_detected",
    ),
    "tests/meta/test_power_cut.py": ("test_the_replay_finds_replies_before_the_fsync",),
    # Each process that runs one of these compiles five programs. CI keeps the test of all pairs.
    "sdk/conformance/test_value_pairs.py": (
        "test_command_line",
        "test_console",
        "test_declared_types_between_all_languages",
        "test_misfit_names_its_field",
        "test_numbers_that_a_language_does_not_keep",
        "test_whole_values",
    ),
    # Further clients, packages and examples.
    "sdk/conformance/test_dist.py": ("test_python_package",),
    "sdk/conformance/test_sigterm.py": ("test_java_exits_with_an_unfinished_message",),
    "tests/examples/test_research.py": (
        "test_crash_after_any_step_repeats_nothing",
        "test_many_agents_wait_at_once",
    ),
    "tests/examples/test_support_desk.py": ("test_console_shows_five_causes_within_two_clicks",),
    "tests/features/agent_protocols/nats_agents/test_sdk.py": (),
    "tests/interop/test_nats_cli.py": (),  # the build of its tool takes a minute
    "tests/mixed/test_programs.py": (),
    "tests/protocols/kafka/test_programs.py": ("test_java_client_reads_a_mailbox",),
    "sdk/conformance/test_spring.py": ("test_java_steps_end_when_spring_shuts_down",),
    "tests/bench/test_fleet.py": ("test_all_phases_are_measured",),
    # `make bounds` checks the same in CI, with tiny bounds.
    "tests/bounds/test_protocols.py": (),
    "tests/bounds/test_readers.py": (),
    "tests/mailbox/reading/test_full_group.py": (),
    # Only a change of the dependencies, the C source or the ranking can break these.
    "tests/docs/test_platforms.py": (
        "test_oldest_permitted_versions_run_the_readme",
        "test_plain_installation_on_a_mac_chooses_wheels",
    ),
    "tests/base/test_loops_sanitized.py": ("test_sanitizers_find_nothing",),
    "tests/registry/test_fit_quality.py": ("test_labelled_requests_and_names_of_skills",),
    "tests/registry/test_quality.py": ("test_ranking_quality_on_labelled_queries",),
    "tests/docs/test_newest_python.py": ("test_installation_works_with_the_newest_python",),
    "tests/registry/test_multilingual.py": ("test_agents_are_found_in_other_languages",),
    "tests/policy/test_topics.py": ("test_quality_on_the_development_data",),
}


def is_left_out(path: str, function: str) -> bool:
    return path in LEFT_OUT and (not LEFT_OUT[path] or function in LEFT_OUT[path])
