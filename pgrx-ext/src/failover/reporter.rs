//! The background worker that answers the supervisor `pgraft run` on an inherited socket, with the
//! server's replay, flush and insert LSNs. It uses no database, so it also answers before recovery
//! is consistent.
//!
//! It also copies the setting `pgraft.read_lease` into the *fence*, the memory that the server
//! shares with `pgraft run`, and ends the idle sessions of a primary that may have been replaced.

use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgraft_run_types::Lsn;
use pgrx::bgworkers::{
    BackgroundWorker, BackgroundWorkerBuilder, BgWorkerStartTime, SignalWakeFlags,
};
use pgrx::prelude::*;

use pgraft_run_types::fence::{DATAGRAM_BYTES_MAX, WalQuestion, WalReport};

pub(super) fn description() -> BackgroundWorkerBuilder {
    BackgroundWorkerBuilder::new("pgraft reporter")
        .set_type("pgraft reporter")
        .set_library("pgraft")
        .set_function("pgraft_reporter_main")
        .enable_shmem_access(None)
        .set_start_time(BgWorkerStartTime::PostmasterStart)
        .set_restart_time(Some(Duration::from_secs(1)))
}

/// Entry point of the process.
#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pgraft_reporter_main(_argument: pg_sys::Datum) {
    BackgroundWorker::attach_signal_handlers(SignalWakeFlags::SIGTERM | SignalWakeFlags::SIGHUP);
    let super::Inheritance { fence, socket } =
        super::INHERITANCE.get().expect("set before the worker is registered");
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_SOCKET_READABLE | pg_sys::WL_EXIT_ON_PM_DEATH;
    let events = i32::try_from(events | pg_sys::WL_TIMEOUT).expect("a few low bits");
    let mut watchdog = super::idle::Watchdog::default();
    while !BackgroundWorker::sigterm_received() {
        if BackgroundWorker::sighup_received() {
            // SAFETY: called on the only thread, outside of a transaction.
            unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
        }
        fence.declines_lease.store(super::fresh::settings::declines_lease(), Ordering::Relaxed);
        let wait_ms = watchdog.poll(fence);
        // SAFETY: called on the only thread. The socket lives as long as the process.
        unsafe {
            let (latch, why) = (pg_sys::MyLatch, pg_sys::PG_WAIT_EXTENSION);
            pg_sys::WaitLatchOrSocket(latch, events, socket.as_raw_fd(), wait_ms.into(), why);
            pg_sys::ResetLatch(latch);
        }
        pgrx::check_for_interrupts!();
        // `pgraft run` asks again if it gets no answer.
        let _unanswered = answer(socket);
    }
    // With code 1 the postmaster starts another worker, unless the server stops.
    // SAFETY: called on the only thread, outside of a transaction.
    unsafe { pg_sys::proc_exit(1) };
}

fn answer(socket: &UnixDatagram) -> std::io::Result<usize> {
    let mut datagram = [0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut datagram)?;
    let question = serde_json::from_slice(&datagram[..length])?;
    socket.send(&serde_json::to_vec(&report(question))?)
}

fn report(question: WalQuestion) -> WalReport {
    let mut report = WalReport { number: question.number, ..WalReport::default() };
    // SAFETY: these functions only use shared memory, which exists before any worker starts.
    unsafe {
        report.in_recovery = pg_sys::RecoveryInProgress();
        if report.in_recovery {
            // `pgraft run` can ask to end a pause of the replay, as `pg_wal_replay_resume` does.
            if question.resume {
                pg_sys::SetRecoveryPause(false);
            }
            report.paused =
                pg_sys::GetRecoveryPauseState() != pg_sys::RecoveryPauseState::RECOVERY_NOT_PAUSED;
        } else {
            let flushed = super::flush_lsn();
            // The insert LSN is read second, so that it is never behind the flush LSN.
            (report.flushed, report.inserted) = (Lsn(flushed), Lsn(pg_sys::GetXLogInsertRecPtr()));
        }
        report.replayed = Lsn(pg_sys::GetXLogReplayRecPtr(&raw mut report.timeline.0));
    }
    report
}
