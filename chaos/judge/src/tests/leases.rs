//! Tests of the check of leases. The histories set the log time.

use super::canaries::{assert_fails, assert_passes};
use super::history_builder::HistoryBuilder;
use crate::history::Fact;

/// A history with a lease of ten seconds and a key attached to it. The lease expires shortly after
/// log time 11 s.
fn with_leased_key() -> HistoryBuilder {
    let mut builder = HistoryBuilder::new();
    let op = builder.invoke(1, "grant 7");
    builder.commit(&[op]);
    builder.ok_with(op, &[Fact::LeaseGranted { lease: 7, ttl_ms: 10_000 }]);
    builder.done(1, "put x 1 7");
    builder
}

/// Commits an entry at this log time.
fn advance_to(builder: &mut HistoryBuilder, time_ms: u64) {
    builder.time_ms = time_ms;
    builder.done(9, "put other 1");
}

/// A client reads that the key does not exist.
fn read_absent(mut builder: HistoryBuilder) -> HistoryBuilder {
    let read = builder.invoke(2, "get x");
    let index = builder.index;
    builder.wrong_result(read, None, index);
    builder
}

/// A client reads the value of the key.
fn read_present(mut builder: HistoryBuilder) -> HistoryBuilder {
    builder.done(2, "get x");
    builder
}

fn keep_alive(builder: &mut HistoryBuilder, ttl_ms: u64) {
    let op = builder.invoke_with(1, "keep 7", vec![Fact::LeaseKeep { lease: 7 }]);
    builder.commit(&[op]);
    builder.ok_with(op, &[Fact::LeaseKept { lease: 7, ttl_ms }]);
}

#[test]
fn keys_live_as_long_as_their_lease() {
    assert_passes(read_present(with_leased_key()), "leases");
    let mut late = with_leased_key();
    advance_to(&mut late, 12_000);
    assert_passes(read_absent(late), "leases");
}

#[test]
fn canary_a_key_is_deleted_before_its_lease_ends() {
    let mut early = with_leased_key();
    advance_to(&mut early, 10_900);
    assert_fails(read_absent(early), "leases", "before the lease ends");
}

#[test]
fn canary_a_key_exists_after_its_lease_ended() {
    let mut late = with_leased_key();
    // Log time advances in small steps. Larger gaps would not count, because nobody could end the
    // lease then.
    for second in 12..=30 {
        advance_to(&mut late, second * 1_000);
    }
    assert_fails(read_present(late), "leases", "after the lease must have ended");
}

#[test]
fn a_keep_alive_gives_the_full_time_again() {
    let mut builder = with_leased_key();
    advance_to(&mut builder, 10_000);
    keep_alive(&mut builder, 10_000);
    advance_to(&mut builder, 19_000);
    assert_passes(read_present(builder), "leases");
}

#[test]
fn canary_a_key_is_deleted_despite_a_keep_alive() {
    let mut builder = with_leased_key();
    advance_to(&mut builder, 10_000);
    keep_alive(&mut builder, 10_000);
    advance_to(&mut builder, 19_000);
    assert_fails(read_absent(builder), "leases", "before the lease ends");
}

#[test]
fn canary_a_key_exists_after_a_late_keep_alive() {
    let mut builder = with_leased_key();
    keep_alive(&mut builder, 0);
    assert_fails(read_present(builder), "leases", "was ended");
}

#[test]
fn revoking_a_lease_deletes_its_keys() {
    let mut builder = with_leased_key();
    let op = builder.invoke_with(1, "revoke 7", vec![Fact::LeaseRevoke { lease: 7 }]);
    builder.commit(&[op]);
    builder.ok(op);
    assert_passes(read_absent(builder), "leases");
}

#[test]
fn a_change_of_leader_gives_the_full_time_once_more() {
    let mut builder = with_leased_key();
    advance_to(&mut builder, 10_000);
    builder.term = 2;
    builder.done(9, "put other 2");
    advance_to(&mut builder, 18_000);
    assert_passes(read_present(builder), "leases");
}

#[test]
fn canary_a_lease_revived_by_a_keep_alive() {
    let mut builder = with_leased_key();
    advance_to(&mut builder, 12_000);
    keep_alive(&mut builder, 10_000);
    assert_fails(read_present(builder), "leases", "revived");
}
