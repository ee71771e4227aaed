//! Marks: names of situations that a run can report, for example `leader_elected`. A scenario lists
//! the marks that must occur ("sometimes"). If one is missing, the run did not test what the
//! scenario should test, so it fails. The clients, the simulation and `real` report the marks.

use std::collections::BTreeMap;

/// Every mark with its meaning, sorted by name.
pub const MARKS: [(&str, &str); 74] = [
    ("accident_happened", "an accident replaced the disk of a node"),
    ("bit_flipped", "a bit of a stored file flipped"),
    ("clock_jumped", "the wall clock of a running node jumped"),
    ("clock_skewed", "the clocks of a running node had a wrong speed"),
    ("crash_inside_commit", "a process died between the first and the last disk call of a commit"),
    ("crash_with_unsynced_writes", "the power failed while writes were not synced"),
    ("damaged_node_stopped", "a node stopped by itself because its disk had been damaged"),
    ("disk_call_failed", "a disk returned an error"),
    ("disk_filled", "a disk had no space for a write"),
    ("disk_full_seen", "a write was refused because the disk was full"),
    ("disk_slowed", "every job of a disk took longer"),
    ("emptied_nodes_left_alone", "the leader failed while two nodes ran with empty disks"),
    ("entry_damaged", "a bit flipped in a stored entry of the log"),
    ("excluded_node_rejoined", "an excluded node became a voter again under its old name"),
    ("fault_began", "a fault began"),
    ("follower_forwarded", "a follower forwarded a client's request to the leader"),
    ("frame_refused", "a node refused a damaged or foreign frame"),
    ("frames_delayed", "frames took longer"),
    ("frames_spoilt", "frames were lost, repeated, reordered or damaged"),
    ("hostile_module_called", "a hostile module ran its command, with the expected outcome"),
    ("id_reused", "a node became a voter with the id of a removed member that had never run"),
    ("joint_crashed_through", "a node died while the configuration was joint"),
    ("joint_entered", "the configuration became joint"),
    ("leader_changed_during_upgrade", "a leader was elected while a machine was being upgraded"),
    ("leader_changed_with_write_in_flight", "a leader was elected while a client's write waited"),
    ("leader_elected", "a leader was elected"),
    ("leader_paused", "all clocks of a leader stood still, and it went on"),
    ("leadership_transferred", "leadership was handed over on purpose"),
    ("lease_expired", "a lease ended because its time was over"),
    ("links_cut", "a cut link stopped a frame or a connection"),
    ("links_cut_one_way", "the same, and the other direction was open"),
    (
        "log_loss_noticed",
        "a node was told of entries that it had acknowledged and lost, and stopped",
    ),
    ("member_added", "a new node became a voter"),
    ("member_removed", "a member left for good"),
    ("migration_failed_back", "a migration failed on the way, and the old module runs again"),
    ("module_migrated_in_steps", "a machine came to another schema in several steps"),
    ("module_rolled_back", "a machine went back to the module that it ran before"),
    ("module_upgraded", "a machine came to run another module"),
    ("node_found_itself_removed", "a node stopped because it is no member any more"),
    ("node_joined", "a new node was accepted"),
    ("node_killed", "a process was killed"),
    (
        "node_left_hanging_disk",
        "a node ended although one of its threads still waited for the disk",
    ),
    ("node_paused", "a process stood still"),
    ("node_refused_old_disk", "a node with an older or damaged disk refused to take part"),
    ("node_refused_wiped_disk", "a node with an empty disk did not take part under its old name"),
    ("node_rejoined", "a node that lost its disk took part again as a new member"),
    ("node_restarted", "a node was stopped and started again"),
    ("node_stopped_on_io_error", "a node stopped because its disk failed"),
    ("node_stopped_on_slow_disk", "a node stopped because its disk had not answered for too long"),
    ("old_disk_returned", "a node came back with an older copy of its disk"),
    ("other_build_started", "a node came back with a build that carries another module"),
    ("other_history_noticed", "a node stopped because the leader had other committed entries"),
    ("own_removal_answered", "a node told its client that its own removal was complete"),
    ("power_lost", "a machine lost power"),
    ("read_index_overtaken", "an entry was applied while an older read index was on its way"),
    ("read_lease_held", "a leader could answer reads without asking a majority"),
    ("read_refused_without_quorum", "a linearizable read was refused because of no majority"),
    ("refused_command_returned", "a command that a migration had refused came again after it"),
    ("rolled_back_node_met_follower", "a rolled-back node was alone with a node that was behind"),
    ("session_opened_after_change", "one entry changed a machine and then opened a session"),
    ("session_reply_replayed", "a repeated command was answered with the reply of the first time"),
    ("slip_survived", "the rows of a machine were right after a wrong upgrade or rollback"),
    ("snapshot_installed", "a follower replaced its state by a snapshot"),
    ("snapshot_sent", "a leader sent a snapshot"),
    ("state_rebuilt", "a damaged state was rebuilt from the log or fetched from a peer"),
    ("state_wal_large", "a write-ahead log became so large that the node had to empty it"),
    ("stranger_refused", "a node refused one of another cluster, for that reason"),
    ("stuck_applier_noticed", "a leader that could not apply entries handed over"),
    ("syncs_lied", "a disk acknowledged syncs that it did not carry out"),
    ("time_jump_noticed", "a process noticed that it had not run for a while"),
    ("torn_write", "the power failed in the middle of a write, and part of it stayed"),
    ("unknown_operation", "a client never learned whether its command was carried out"),
    ("upgrade_committed", "an upgrade or a rollback was committed"),
    ("write_misdirected", "a write went to another place of its file"),
];

/// How often each mark has occurred, in one line. The rarest come first.
pub fn summary(counts: &BTreeMap<String, u64>) -> String {
    let mut sorted: Vec<(&String, &u64)> = counts.iter().collect();
    sorted.sort_by_key(|(_, count)| **count);
    let each: Vec<String> = sorted.iter().map(|(name, count)| format!("{name} {count}")).collect();
    format!("reached {} of {} rare states: {}", counts.len(), MARKS.len(), each.join(", "))
}

/// Whether `name` is one of [`MARKS`].
pub fn is_known(name: &str) -> bool {
    MARKS.binary_search_by_key(&name, |(known, _)| known).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_sorted_and_found() {
        assert!(MARKS.is_sorted_by(|one, next| one.0 < next.0));
        assert!(MARKS.iter().all(|(name, _)| is_known(name)));
        assert!(!is_known("leader_elect"));
    }
}
