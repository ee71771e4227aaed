//! Tracks which named *work*, such as a job or a periodic check, each thread and child process
//! belongs to. Dropping a future does not end these, and they could still change files. So each
//! holds a [`WorkToken`], and code that cancels work waits until its [`Scope`] has no token left.

use std::time::Duration;

use tokio::sync::watch;

use crate::error::{Result, retryable};

/// Names the current work, and keeps its scope from ending.
#[derive(Clone)]
pub(crate) struct WorkToken {
    /// The name of the work in the status.
    pub(crate) work: &'static str,
    _alive: Option<watch::Receiver<()>>,
}

tokio::task_local! {
    static CURRENT: WorkToken;
}

/// Counts its tokens as the receivers of a channel on which nothing is sent.
#[derive(Default)]
pub(crate) struct Scope(watch::Sender<()>);

impl Scope {
    pub(crate) async fn run<T>(&self, work: &'static str, future: impl Future<Output = T>) -> T {
        CURRENT.scope(WorkToken { work, _alive: Some(self.0.subscribe()) }, future).await
    }

    /// Waits until each future is dropped, and its threads and processes have ended.
    pub(crate) async fn ended(&self) {
        self.0.closed().await;
    }
}

/// Gives work a name, but no scope: nobody waits for its end. Even inside of a scope, the threads
/// and processes that it starts do not keep that scope from ending.
pub(crate) async fn named<T>(work: &'static str, future: impl Future<Output = T>) -> T {
    CURRENT.scope(WorkToken { work, _alive: None }, future).await
}

pub(crate) fn current() -> WorkToken {
    CURRENT.try_with(WorkToken::clone).unwrap_or(WorkToken { work: "a request", _alive: None })
}

/// Makes a new task a part of the present work.
pub(crate) fn inherit<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    CURRENT.scope(current(), future)
}

/// Runs blocking work on another thread, so that heartbeats and the status go on.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let token = current();
    let thread = tokio::task::spawn_blocking(move || CURRENT.sync_scope(token, work));
    thread.await.expect("the work does not panic")
}

/// Like [`run_blocking`] without waiting for the result, for use in a destructor.
pub(crate) fn clean_up(token: WorkToken, work: impl FnOnce() + Send + 'static) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn_blocking(move || CURRENT.sync_scope(token, work));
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
        let scope = Scope::default();
        let (release, released) = std::sync::mpsc::channel::<()>();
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
