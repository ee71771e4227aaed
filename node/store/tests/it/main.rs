//! Tests of the store through its public interface, on real files and on a simulated disk.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod concurrency;
mod faults;
mod fixtures;
mod log;
mod refusal;
mod shrink;
mod snapshot;
mod state;

/// Every store can be moved to the thread that uses it.
const _: () = {
    const fn assert_send<T: Send>() {}
    assert_send::<pgraft_store::LogStore>();
    assert_send::<pgraft_store::StateStore>();
    assert_send::<pgraft_store::StateReader>();
    assert_send::<pgraft_store::Checkpointer>();
    assert_send::<pgraft_store::SnapshotSource>();
    assert_send::<pgraft_store::SnapshotSink>();
};
