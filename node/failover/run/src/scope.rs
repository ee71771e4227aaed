//! Knows to which work each thread and process belongs. To drop a future does not end these, so
//! whoever cancels work waits for its [`Scope`].

use std::time::Duration;

use tokio::sync::watch;

use crate::error::{Result, retryable};

/// Keeps a scope from ending.
#[derive(Clone)]
pub(crate) struct Part {
    /// The name of the work in the status.
    pub(crate) work: &'static str,
    _alive: Option<watch::Receiver<()>>,
}

tokio::task_local! {
    static CURRENT: Part;
}

#[derive(Default)]
pub(crate) struct Scope(watch::Sender<()>);

impl Scope {
    pub(crate) async fn run<T>(&self, work: &'static str, future: impl Future<Output = T>) -> T {
        CURRENT.scope(Part { work, _alive: Some(self.0.subscribe()) }, future).await
    }

    /// Waits until each future is dropped, and its threads and processes have ended.
    pub(crate) async fn ended(&self) {
        self.0.closed().await;
    }
}

/// Runs work for whose end nobody waits.
pub(crate) async fn named<T>(work: &'static str, future: impl Future<Output = T>) -> T {
    CURRENT.scope(Part { work, _alive: None }, future).await
}

pub(crate) fn current() -> Part {
    CURRENT.try_with(Part::clone).unwrap_or(Part { work: "a request", _alive: None })
}

/// Makes a new task a part of the present work.
pub(crate) fn inherit<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    CURRENT.scope(current(), future)
}

/// Does work that can wait for a disk on another thread, so that pulses and the status go on.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let part = current();
    let thread = tokio::task::spawn_blocking(move || CURRENT.sync_scope(part, work));
    thread.await.expect("the work does not panic")
}

/// Like [`run_blocking`], in a destructor.
pub(crate) fn clean_up(part: Part, work: impl FnOnce() + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn_blocking(move || CURRENT.sync_scope(part, work));
    }
}

pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| retryable("no answer in time"))
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn a_scope_outlasts_the_thread_of_canceled_work() {
        let (scope, (release, released)) = (Scope::default(), std::sync::mpsc::channel::<()>());
        tokio::select! {
            biased;
            _ = scope.run("work", run_blocking(move || released.recv())) => unreachable!(),
            () = ready(()) => {}
        }
        assert!(tokio::select! { biased; () = scope.ended() => false, () = ready(()) => true });
        drop(release);
        scope.ended().await;
    }
}
