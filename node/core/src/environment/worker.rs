//! Starts worker threads. If a worker returns an error or panics, the node ends.

use std::future::{Future, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use crate::consensus::DriverEvent;
use crate::environment::Environment;

/// Completes when a worker has ended and has closed its files.
pub(crate) type WorkerEnded = oneshot::Receiver<()>;

/// Starts a worker. If it returns an error or panics, the driver gets an event and ends the node.
///
/// # Errors
/// When the system cannot start a thread.
pub(crate) fn start(
    env: &Arc<dyn Environment>,
    name: &str,
    events: UnboundedSender<DriverEvent>,
    work: impl Future<Output = Result<(), String>> + Send + 'static,
) -> io::Result<WorkerEnded> {
    let (done, ended) = oneshot::channel();
    let worker = name.to_owned();
    let work = async move {
        // After a panic the node ends, so the state that the worker leaves behind is not used
        // again.
        let why = match caught(work).await {
            Some(Ok(())) => None,
            Some(Err(why)) => Some(why),
            None => Some("panicked".to_owned()),
        };
        if let Some(why) = why {
            let _driver_ended = events.send(DriverEvent::Failed(format!("{worker}: {why}")));
        }
        let _nobody_waits = done.send(());
    };
    env.start(name, Box::pin(work))?;
    Ok(ended)
}

/// Returns the result of `work`, or `None` if it panics; the panic hook has logged the panic then.
/// `work` is dropped before this function returns.
pub(crate) async fn caught<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut work = Box::pin(work);
    poll_fn(move |context| match catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context))) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(result)) => Poll::Ready(Some(result)),
        Err(_logged_by_the_hook) => Poll::Ready(None),
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::os::OperatingSystem;

    fn failure(work: impl Future<Output = Result<(), String>> + Send + 'static) -> Option<String> {
        let env: Arc<dyn Environment> = {
            let (socket, timeout) = (std::path::PathBuf::new(), std::time::Duration::ZERO);
            Arc::new(OperatingSystem::new(socket, None, timeout, None, Default::default()))
        };
        let (events, mut inbox) = tokio::sync::mpsc::unbounded_channel();
        let ended = start(&env, "test", events, work).unwrap();
        ended.blocking_recv().unwrap();
        match inbox.try_recv() {
            Ok(DriverEvent::Failed(why)) => Some(why),
            _ => None,
        }
    }

    /// In the C extension, a failure of the node ended the PostgreSQL server.
    #[test]
    fn errors_and_panics_reach_the_driver() {
        assert_eq!(failure(async { Ok(()) }), None);
        assert_eq!(failure(async { Err("no".to_owned()) }).as_deref(), Some("test: no"));
        assert_eq!(failure(async { panic!("oh") }).as_deref(), Some("test: panicked"));
    }
}
