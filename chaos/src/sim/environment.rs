//! Implements the node's interface [`Environment`] for the simulation. [`Process`] gives the clocks
//! and the disk, turmoil gives the network, and workers are tasks whose jobs take simulated time.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pgraft_core::{BuiltInModules, CompileError, Compiling, Environment, Observer, Priority, Work};
use pgraft_replica::limits::TICK_MS;
use pgraft_store::Disk;
use pgraft_transport::AnyNet;
use tokio::time::{Sleep, sleep};

use crate::clients::CLIENT_PORT;
use crate::journal::Journal;
use crate::plan::Point;
use crate::sim::links::Links;
use crate::sim::net::{ClientNet, PeerNet};
use crate::sim::process::{Process, now};

/// The port for peers.
pub(super) const PEER_PORT: u16 = 7400;

/// Simulated time to compile a module.
const COMPILE: Duration = Duration::from_millis(150);

pub(super) struct SimEnvironment {
    pub(super) process: Arc<Process>,
    /// The state of all network links.
    pub(super) links: Arc<Links>,
    pub(super) journal: Journal,
    /// Sees each step of the node.
    pub(super) observer: Arc<dyn Observer>,
    /// The modules that the node's program contains.
    pub(super) modules: Arc<BuiltInModules>,
}

impl Environment for SimEnvironment {
    fn peers(&self) -> AnyNet {
        let (process, links) = (Arc::clone(&self.process), Arc::clone(&self.links));
        AnyNet::new(PeerNet { process, links })
    }

    fn clients(&self) -> (AnyNet, String) {
        (AnyNet::new(ClientNet(Arc::clone(&self.process))), format!("0.0.0.0:{CLIENT_PORT}"))
    }

    fn etcd_clients(&self) -> Option<AnyNet> {
        Some(AnyNet::new(ClientNet(Arc::clone(&self.process))))
    }

    fn wall_ms(&self) -> u64 {
        self.process.wall_ms(now())
    }

    fn boottime_ns(&self) -> u64 {
        self.process.boottime_ns(now())
    }

    fn tick(&self) -> Duration {
        Duration::from_micros(TICK_MS * 1_000_000 / self.process.speed())
    }

    fn random(&self) -> Result<u64, String> {
        Ok(self.process.random())
    }

    fn start(&self, _name: &str, work: Work) -> io::Result<()> {
        tokio::spawn(Paced { work, process: Arc::clone(&self.process), delay: None });
        Ok(())
    }

    fn disk(&self, dir: &Path) -> Disk {
        Disk { dir: dir.to_owned(), vfs: Some(self.process.disk.vfs()) }
    }

    fn databases_were_moved(&self) {
        self.process.rejoins();
    }

    fn modules(&self) -> Option<Arc<BuiltInModules>> {
        // Processes share only the built-in modules. Each process loads other modules itself.
        Some(Arc::new(self.modules.fork()))
    }

    /// The task that waits for the compiled code also loads the module. On a real node, the driver
    /// must not do this: it takes time, and the module's start function may need a large stack.
    /// Before the driver runs, its thread may load modules.
    fn compile(&self, component: Arc<[u8]>, _priority: Priority) -> Compiling {
        let (process, journal) = (Arc::clone(&self.process), self.journal.clone());
        Box::pin(async move {
            if process.has_driver() && !IN_WORKER.get() {
                let says = format!("n{} prepares one on the driver's thread", process.node);
                journal.violation("workers prepare modules", says);
            }
            sleep(COMPILE).await;
            let compiled = pgraft_test_modules::compiled(&component).map(<[u8]>::to_vec);
            compiled.map_err(CompileError::Refused)
        })
    }

    fn observer(&self) -> Option<Arc<dyn Observer>> {
        Some(Arc::clone(&self.observer))
    }
}

thread_local! {
    /// Whether the code that runs now belongs to a worker. On a real node, it would run on a thread
    /// of its own.
    static IN_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// A worker whose jobs take simulated time. When it is woken, it first waits for the time of the
/// job and then does all its work at once. So a process that is killed during the wait has done
/// nothing. The simulated disk handles a crash in the middle of a job.
struct Paced {
    work: Work,
    process: Arc<Process>,
    delay: Option<Pin<Box<Sleep>>>,
}

impl Future for Paced {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        if this.delay.is_none() {
            let takes = this.process.draw_job_time();
            if takes > Duration::ZERO {
                this.delay = Some(Box::pin(sleep(takes)));
            }
        }
        if let Some(delay) = &mut this.delay {
            ready!(delay.as_mut().poll(context));
        }
        ready!(this.process.poll_running(context));
        if this.process.on_crash_point(Point::Job) {
            return Poll::Pending;
        }
        this.delay = None;
        IN_WORKER.set(true);
        let poll = this.work.as_mut().poll(context);
        IN_WORKER.set(false);
        poll
    }
}

/// The main future of a process. It runs only while the process is alive and not paused.
pub(super) struct Pausable<F> {
    inner: Pin<Box<F>>,
    process: Arc<Process>,
}

impl<F> Pausable<F> {
    /// Polls `inner` only while `process` is alive and not paused.
    pub(super) fn new(inner: F, process: Arc<Process>) -> Pausable<F> {
        Pausable { inner: Box::pin(inner), process }
    }
}

impl<F: Future> Future for Pausable<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        ready!(self.process.poll_running(context));
        self.inner.as_mut().poll(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::seed::Seed;
    use crate::sim::foreign_node::NoObserver;

    /// Compiles a module on a node, and returns whether this is a violation.
    async fn is_violation(with_driver: bool, in_worker: bool) -> bool {
        let process = Arc::new(Process::new(1, Seed::new(1)));
        if with_driver {
            process.driver_starts();
        }
        let journal = Journal::of_test();
        let environment = SimEnvironment {
            process,
            links: Arc::new(Links::new(Seed::new(1), journal.clone())),
            journal: journal.clone(),
            observer: Arc::new(NoObserver),
            modules: Arc::clone(crate::modules::Modules::built_in().embedded()),
        };
        let compiling = environment.compile(Arc::new([]), Priority::Urgent);
        let (done, ended) = tokio::sync::oneshot::channel();
        let work = async move {
            let _not_finished = timeout(Duration::ZERO, compiling).await;
            let _waits = done.send(());
        };
        match in_worker {
            true => environment.start("test", Box::pin(work)).unwrap(),
            false => work.await,
        }
        ended.await.unwrap();
        journal.is_violated()
    }

    #[test]
    fn canary_a_driver_that_prepares_a_module_is_noticed() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            assert!(is_violation(true, false).await);
            assert!(!is_violation(true, true).await);
            assert!(!is_violation(false, false).await, "the thread of a starting node");
        });
    }
}
