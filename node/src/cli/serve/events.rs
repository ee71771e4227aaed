//! The events for which the main thread of `pgraft node` and `pgraft run` waits.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use pgraft_node::settings::Settings;

use crate::Error;
use crate::log_lines::LogLines;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A part of the program has ended by itself.
    Ended,
    /// SIGTERM or SIGINT was received.
    Stop,
    /// SIGHUP was received.
    Reload,
}

pub(crate) struct Events {
    sender: Sender<Event>,
    receiver: Receiver<Event>,
}

impl Events {
    /// Starts the log, and turns signals into events. Call it before any thread is started.
    pub(crate) fn begin(settings: &Settings) -> Result<Events, Error> {
        tracing_subscriber::fmt()
            // The report of a failed write, for example to a full disk, would be a panic.
            .log_internal_errors(false)
            .event_format(LogLines { name: settings.name.clone() })
            .with_max_level(settings.log_level.parse().unwrap_or(tracing::Level::INFO))
            .with_writer(std::io::stderr)
            .init();
        let failed = |error: std::io::Error| Error::Other(error.to_string());
        let signals = signals().map_err(failed)?;
        let events = Events::without_signals();
        let from_signal = events.sender.clone();
        std::thread::Builder::new()
            .name("pgraft-signal".to_owned())
            .spawn(move || while from_signal.send(signals.wait()).is_ok() {})
            .map_err(failed)?;
        Ok(events)
    }

    pub(crate) fn without_signals() -> Events {
        let (sender, receiver) = channel();
        Events { sender, receiver }
    }

    /// A function that sends [`Event::Ended`].
    pub(crate) fn on_end(&self) -> Box<dyn Fn() + Send + Sync> {
        let sender = self.sender.clone();
        Box::new(move || {
            let _stopping = sender.send(Event::Ended);
        })
    }

    pub(crate) fn next(&self) -> Event {
        self.receiver.recv().expect("this value has a sender")
    }

    pub(crate) fn next_within(&self, limit: Duration) -> Option<Event> {
        self.receiver.recv_timeout(limit).ok()
    }
}

/// SIGTERM, SIGINT and SIGHUP. They are blocked in all threads, and one thread waits for them.
struct Signals(libc::sigset_t);

/// Blocks the signals in this thread, and therefore in all threads that it starts later.
#[expect(unsafe_code, reason = "std has no signal masks")]
fn signals() -> std::io::Result<Signals> {
    // SAFETY: all pointers are to a local sigset_t; sigemptyset makes it valid before it is used.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGTERM);
        libc::sigaddset(&raw mut set, libc::SIGINT);
        libc::sigaddset(&raw mut set, libc::SIGHUP);
        match libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut()) {
            0 => Ok(Signals(set)),
            error => Err(std::io::Error::from_raw_os_error(error)),
        }
    }
}

impl Signals {
    /// Waits for one of the signals.
    #[expect(unsafe_code, reason = "std has no signal masks")]
    fn wait(&self) -> Event {
        let mut signal = 0;
        // SAFETY: the set is initialised, `signal` is a local.
        unsafe { libc::sigwait(&raw const self.0, &raw mut signal) };
        if signal == libc::SIGHUP { Event::Reload } else { Event::Stop }
    }
}
