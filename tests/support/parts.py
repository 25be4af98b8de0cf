"""A pytest plugin that divides the tests among ``make test``, ``make check`` and ``make test-slow``, or shuffles them.

The quick part is selected by path, because importing all test files would use much of its two minutes.
"""

from pathlib import Path
from random import Random

import pytest

_LMDB = "tests/integration/storage/test_lmdb_store.py"

QUICK = (
    "tests/unit/",
    "tests/paper/",
    "tests/hashicorp/",
    "tests/integration/client/test_bulk_calls.py",
    "tests/integration/client/test_client.py",
    "tests/integration/client/test_fail_fast.py",
    "tests/integration/client/test_failover.py",
    "tests/integration/client/test_future_misuse.py",
    "tests/integration/client/test_generated_fields.py",
    "tests/integration/client/test_long_lists.py",
    "tests/integration/lifecycle/test_changed_replay.py::test_previous_code_repairs_the_state_after_restarts_snapshots_and_backups",
    "tests/integration/lifecycle/test_check_reads.py",
    "tests/integration/lifecycle/test_empty_paths.py",
    "tests/integration/lifecycle/test_event_loops.py",
    "tests/integration/lifecycle/test_failing_application_code.py",
    "tests/integration/lifecycle/test_fsm_reuse.py",
    "tests/integration/lifecycle/test_impossible_waits.py",
    "tests/integration/lifecycle/test_init.py",
    "tests/integration/lifecycle/test_init_from.py",
    "tests/integration/lifecycle/test_kept_past.py",
    "tests/integration/lifecycle/test_lost_cluster.py",
    "tests/integration/lifecycle/test_refused_starts.py",
    "tests/integration/lifecycle/test_repeated_calls.py",
    "tests/integration/lifecycle/test_rising_tokens.py",
    "tests/integration/lifecycle/test_run.py",
    "tests/integration/membership/test_changes.py",
    "tests/integration/membership/test_recovery_state_machines.py::test_recovered_server_that_starts_late_cannot_undo_a_write",
    "tests/integration/membership/test_recovery_state_machines.py::test_used_state_machine_counts_as_new_once_it_has_loaded_a_snapshot",
    "tests/integration/membership/test_recovery_state_machines.py::test_used_state_machine_leaves_the_log_alone",
    "tests/integration/server/test_access.py",
    "tests/integration/server/test_app_beside_a_server.py",
    "tests/integration/server/test_command_names.py",
    "tests/integration/server/test_correct_applications.py",
    "tests/integration/server/test_empty_member.py",
    "tests/integration/server/test_host_header.py",
    "tests/integration/server/test_hosts.py",
    "tests/integration/server/test_http.py",
    "tests/integration/server/test_join.py::test_interrupted_rebuild_does_not_take_an_old_configuration_for_its_success",
    "tests/integration/server/test_join.py::test_join_ends_if_only_its_response_is_lost",
    "tests/integration/server/test_log_age.py",
    "tests/integration/server/test_member_socket.py",
    "tests/integration/server/test_plain_queries.py",
    "tests/integration/server/test_sqlite_commands.py",
    "tests/integration/server/test_sqlite_keys.py",
    "tests/integration/server/test_stop_snapshot.py::test_leader_with_other_voters_abandons_a_restore_and_starts_again",
    "tests/integration/server/test_stop_snapshot.py::test_sole_voter_finishes_a_restore_before_it_stops",
    "tests/integration/server/test_stop_snapshot.py::test_stop_ends_the_scan_of_a_long_log",
    "tests/integration/server/test_stop_snapshot.py::test_last_snapshot_goes_only_into_the_servers_own_directory",
    "tests/integration/server/test_tracebacks.py",
    "tests/integration/server/test_unix_socket.py",
    "tests/integration/server/test_vetting_keys.py",
    "tests/integration/server/test_wrong_state.py",
    "tests/integration/snapshots/test_backups.py::test_compressed_database_is_recognized",
    "tests/integration/snapshots/test_backups.py::test_corrupt_backup_is_rejected_before_anything_changes",
    "tests/integration/snapshots/test_backups.py::test_seekable_file_is_inspected_before_the_restore_begins",
    "tests/integration/snapshots/test_damaged_transfers.py",
    "tests/integration/snapshots/test_foreign_snapshots.py",
    "tests/integration/snapshots/test_restore.py::test_abandoned_blocked_reader_does_not_hang_later_calls",
    "tests/integration/snapshots/test_restore.py::test_rollback_repeats_the_configuration",
    "tests/integration/snapshots/test_restore.py::test_shutdown_during_a_restore_releases_each_capture_once",
    "tests/integration/snapshots/test_snapshots.py",
    "tests/integration/storage/test_driver_types.py",
    "tests/integration/storage/test_file_modes.py",
    f"{_LMDB}::test_holder_with_the_same_process_id_in_another_container_is_not_this_process",
    f"{_LMDB}::test_commit_syncs_data_and_meta_page",
    f"{_LMDB}::test_bit_flip_in_vote_is_detected",
    f"{_LMDB}::test_nonempty_store_without_identity_file_is_rejected",
    f"{_LMDB}::test_forked_child_cannot_use_store",
    f"{_LMDB}::test_failed_commit_blocks_writes_until_store_is_reopened",
    f"{_LMDB}::test_macos_also_flushes_last_page",
    f"{_LMDB}::test_reader_fails_when_disk_state_is_unknown",
    f"{_LMDB}::test_failed_journal_write_blocks_further_writes",
    f"{_LMDB}::test_signal_after_journal_write_blocks_further_writes",
    f"{_LMDB}::test_journal_accepts_only_what_fits_in_database",
    f"{_LMDB}::test_files_of_another_server_are_rejected",
    f"{_LMDB}::test_database_without_record_of_its_journal_is_rejected",
    "tests/integration/transport/test_cluster_id.py::test_reading_follower_drops_a_connection_to_the_wrong_member",
    "tests/integration/transport/test_tcp_clusters.py",
    "tests/e2e/cli/test_check_code.py::test_changed_replay_shows_the_command_and_only_its_exception",
    "tests/e2e/cli/test_help.py",
    "tests/e2e/cli/test_offline.py",
    "tests/e2e/cli/test_offline_on_disk.py::test_check_of_the_code_does_not_copy_the_lost_and_found_of_a_volume",
    "tests/e2e/cli/test_rewind.py",
    "tests/e2e/cli/test_start.py",
    "tests/e2e/cli/test_writes.py",
    "tests/e2e/docs/test_departures.py",
    "tests/e2e/docs/test_readme.py",
    "tests/e2e/docs/test_web_page.py",
    "tests/e2e/examples/test_example_fixtures.py",
    "tests/e2e/examples/test_reservations.py::test_an_added_route_is_guarded_and_a_synchronous_one_knows_its_caller",
    "tests/e2e/examples/test_workers.py",
    "tests/released/test_recordings.py",
    "tests/released/test_versioned_data.py",
    "tests/sim/conformance/test_check_fsm.py::test_harmless_habit_around_restore_passes",
    "tests/sim/conformance/test_check_fsm.py::test_mistake_around_restore_is_rejected",
    "tests/sim/conformance/test_check_fsm.py::test_restore_sees_the_context_variables_of_the_caller",
    "tests/sim/conformance/test_check_fsm.py::test_restore_that_waits_passes",
    "tests/sim/conformance/test_check_log_store.py::test_values_may_be_buffers_also_after_a_kill",
    "tests/sim/conformance/test_check_release.py",
    "tests/sim/conformance/test_recording_files.py",
    "tests/sim/conformance/test_skipped_subprocesses.py",
    "tests/sim/engine/test_hooks.py",
    "tests/sim/faults/test_episodes.py::test_slow_transfer_does_not_excuse_a_call_on_another_server",
    "tests/sim/faults/test_episodes.py::test_transfer_may_take_longer_after_a_slow_commit",
    "tests/sim/faults/test_episodes.py::test_transfer_that_never_ends_after_a_slow_commit_is_detected",
    "tests/sim/faults/test_slow_snapshot_store.py",
    "tests/sim/faults/test_slow_store.py",
    "tests/sim/safety/",
    "tests/sim/scenarios/test_careless_releases.py::test_refused_snapshot_is_expected_only_after_a_rename",
    "tests/sim/scenarios/test_fit_members.py::test_a_server_with_other_results_is_not_promoted",
    "tests/sim/scenarios/test_forwarded_commands.py::test_large_command_gets_any_space_that_a_small_one_would_get",
    "tests/sim/scenarios/test_group_commit.py",
    "tests/sim/scenarios/test_healthy_clusters.py",
    "tests/sim/scenarios/test_long_log.py",
    "tests/sim/scenarios/test_removed_member.py",
    "tests/sim/scenarios/test_silent_member.py",
    "tests/sim/scenarios/test_stuck_join.py",
    "tests/sim/scenarios/test_wrong_state.py",
    "tests/sim/smoke/test_digests.py",
)
"""The paths and single tests that are quick, unless they are marked as slow."""

ESSENTIAL = (
    "tests/integration/lifecycle/test_processes.py::test_multiprocess_cluster_lifecycle_under_writes_loses_nothing",
    "tests/integration/client/test_forks.py::test_only_the_greenlet_of_a_loop_may_not_wait",
)
"""The tests that belong to the quick part although they are marked as slow."""

CONSISTENCY = tuple(Path(__file__).with_name("consistency.txt").read_text(encoding="utf-8").split())
"""The files and single tests that ``make check`` runs, unless they are marked as slow."""

LONGEST = (
    "tests/e2e/examples/test_reservations_release.py",
    "tests/e2e/examples/test_workers_service.py",
    "tests/e2e/faults/test_faults.py",
    "tests/e2e/interop/test_clusters.py",
)
"""The files that run first. One of their tests can take a minute, for which the other workers would wait at the end."""


def pytest_addoption(parser):
    parser.addoption(
        "--part", choices=["quick", "slow"], help="run one part of the tests, unless paths or -k select tests"
    )
    parser.addoption("--shuffle", metavar="SEED", help="shuffle the files, and the tests within each file")


def selected_part(config):
    is_explicit = config.args_source is pytest.Config.ArgsSource.ARGS or config.option.keyword
    return None if is_explicit else config.option.part


def pytest_ignore_collect(collection_path, config):
    if selected_part(config) != "quick":
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    is_needed = path.startswith(QUICK) or any(each.startswith(path) for each in QUICK + ESSENTIAL)
    return None if is_needed else True


def part_of(item):
    if item.get_closest_marker("slow"):
        return "quick" if item.nodeid in ESSENTIAL else "slow"
    if item.nodeid.startswith(QUICK) or item.nodeid in ESSENTIAL:
        return "quick"
    # Compare whole names, as pytest does for `make check`. A test that only shared a prefix would run nowhere.
    file, function = item.nodeid.partition("::")[0], item.nodeid.partition("[")[0]
    is_listed = file in CONSISTENCY or function in CONSISTENCY
    return "consistency" if is_listed else "slow"


@pytest.hookimpl(tryfirst=True)  # pytest must group the tests by their shared fixtures afterward.
def pytest_collection_modifyitems(config, items):
    if part := selected_part(config):
        config.hook.pytest_deselected(items=[item for item in items if part_of(item) != part])
        items[:] = [item for item in items if part_of(item) == part]
        items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))
    if seed := config.option.shuffle:
        # The tests of a file stay together, because they may share a cluster.
        def position(item):
            return [
                Random(f"{seed}/{name}").random() for name in (item.nodeid.partition("::")[0], item.nodeid)
            ]

        items.sort(key=position)


def pytest_terminal_summary(terminalreporter, config):
    if selected_part(config) == "quick":
        terminalreporter.write_line(
            "These were the quick tests. `make check` and `make test-slow` run the rest, and `make test-all` runs all."
        )
