//! Carries out the [`Job`]s that the keeper orders, one at a time. No job calls another one.
//!
//! * `admission`: examines the data directory, and asks the cluster
//! * `start`, `launch`: prepare the files and the command line, and start PostgreSQL
//! * `promotion`: reads the WAL to its end, and promotes
//! * `slots`: waits until a successor has the replication slots
//! * `stop`: prepares a shutdown, and stops PostgreSQL
//! * `refill`, `rewind`: create, copy and rewind the data directory
//! * `exchange`: replaces it by the database of another era
//! * `leaving`: releases it, or abandons the cluster

mod admission;
mod exchange;
mod launch;
mod leaving;
mod promotion;
mod refill;
mod rewind;
mod slots;
mod start;
mod stop;

use std::cell::{Cell, RefCell};
use std::process::Stdio;
use std::rc::Rc;

use pgraft_supervisor::keeper::{Event, Job, JobId, Outcome};
use pgraft_supervisor::slots::PATIENCE_MS;
use tokio::process::Command;
use tokio::sync::watch;

use crate::duties::segments;
use crate::eras::Workshop;
use crate::hub::builds_on;
use crate::instance::Instance;
use crate::layout;
use crate::postgres::children::{self, WRITER};
use crate::postgres::family;
use crate::scope::{Scope, aside};
use crate::trouble::{Result, Trouble, never_final};

pub(crate) struct Jobs {
    workshop: Workshop,
    instance: watch::Sender<Option<Rc<Instance>>>,
    /// For the status: what the running job waits for, or how far it has come.
    progress: RefCell<String>,
    /// What `Configure` leaves for `Start`, and `Survey` for the jobs of a copy.
    launch: Cell<Option<launch::Launch>>,
    plan: RefCell<refill::Plan>,
    /// What `Prepare` leaves for `Drain`.
    cleared: Cell<Option<slots::Cleared>>,
}

builds_on!(Jobs, workshop: Workshop);

impl Jobs {
    pub(crate) fn new(workshop: Workshop, instance: watch::Sender<Option<Rc<Instance>>>) -> Jobs {
        let (progress, launch, plan, cleared) = Default::default();
        Jobs { workshop, instance, progress, launch, plan, cleared }
    }

    pub(crate) fn progress(&self) -> String {
        self.progress.borrow().clone()
    }

    /// Shows a text in the status, and logs it if it is new.
    fn tell(&self, text: impl Into<String>) {
        if self.progress.replace(text.into()) != self.progress() {
            tracing::info!("{}", self.progress());
        }
    }

    fn writer_id(&self) -> String {
        layout::identity(&self.options.data_dir).unwrap_or_else(|| self.counter_name.clone())
    }

    /// Prepares a program that writes into the data directory.
    fn as_writer<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.env(WRITER, self.writer_id()).stderr(Stdio::piped())
    }

    /// Waits until no program uses the data directory, not even one of a killed `pgraft run`.
    async fn claim_directory(&self) -> Result<()> {
        let id = self.writer_id();
        aside(move || children::end_all(None, Some(&id))).await;
        family::wait_until_unused(&self.options.pgdata).await
    }
}

pub(crate) async fn serve(server: &'static Jobs) {
    let mut last = None;
    loop {
        let (id, job, _) =
            server.until(|_| server.ordered_job().filter(|it| Some(it.0) != last)).await;
        let scope = Scope::default();
        let result = tokio::select! {
            biased;
            () = server.when(|_| matches!(server.ordered_job(), Some((.., true)))) => {
                Ok(Outcome::Done)
            }
            result = scope.run(job.description(), Box::pin(perform(server, id, job))) => result,
        };
        scope.ended().await;
        server.progress.take();
        last = Some(id);
        let outcome = result.unwrap_or_else(|trouble| match trouble {
            Trouble::Passing(why) => Outcome::Failed(why),
            Trouble::Final(why) => Outcome::Refused(why),
        });
        server.notify(Event::Done(id, outcome));
    }
}

async fn prepare(server: &Jobs) -> Result<()> {
    server.cleared.set(server.cleared.take().filter(slots::Cleared::is_final));
    match slots::await_successor(server, PATIENCE_MS).await {
        Ok(false) => Ok(()),
        checked => checked.and(stop::prepare(server).await),
    }
}

/// There can be a new slot, or another successor, since the preparation.
async fn drain(server: &Jobs) -> Result<()> {
    match slots::await_successor(server, 0).await {
        Ok(false) => Ok(()),
        checked => {
            checked.and(stop::drain(server).await).and(exchange::await_subscribers(server).await)
        }
    }
}

async fn perform(server: &Jobs, id: JobId, job: Job) -> Result<Outcome> {
    let done = |()| Outcome::Done;
    match job {
        Job::Examine => admission::examine(server).await.map(Outcome::Examined),
        Job::Admit => admission::admit(server).await,
        Job::Sync => server.programs.sync(&server.options.pgdata).await.map(done),
        Job::Configure(mode) => start::configure(server, mode).await,
        Job::Start(_) => start::start(server, id).await.map(Outcome::Started),
        Job::FindArchive => start::has_archive(server).await.map(Outcome::HasArchive),
        Job::LowerLimits => start::lower_limits(server).await.map(done),
        Job::ReadWal => promotion::read_wal(server).await,
        Job::Promote(timeline) => promotion::promote(server, timeline).await,
        Job::Checkpoint => promotion::checkpoint(server).await.map(done),
        Job::Prepare => prepare(server).await.map(done),
        Job::Drain => drain(server).await.map(done),
        Job::Stop(how) => {
            stop::stop(server, how).await;
            Ok(Outcome::Done)
        }
        Job::Create => refill::create(server).await.map(done),
        Job::Measure(primary) => refill::measure(server, primary).await.map(done),
        Job::Offer(primary) => segments::offer(server, primary).await.map(done),
        Job::Survey(primary) => refill::survey(server, primary).await.map(Outcome::Surveyed),
        Job::Save => refill::save(server).await.map(done),
        Job::Clear(how) => refill::clear(server, how).await.map(done),
        Job::Copy(primary) => refill::copy(server, primary).await.map(done),
        Job::Restore => refill::restore(server).await.map(done),
        Job::Adopt => refill::adopt(server).await.map(Outcome::Marked),
        Job::Withdraw => refill::withdraw(server).await,
        Job::Return => refill::bring_back(server).await,
        Job::Rewind(_) => Ok(rewind::rewind(server).await),
        Job::Flush(primary) => rewind::flush(server, primary).await.map(done),
        Job::Seal(epoch) => leaving::seal(server, epoch).await.map(Outcome::Sealed),
        Job::Release(position) => leaving::record_release(server, position).await.map(done),
        Job::Unmark => leaving::unmark(server).await.map(done),
        // A server that cannot do its part must stay, because the operation may be undone.
        Job::Convert(_) => never_final(exchange::convert(server).await).map(Outcome::Marked),
        Job::Refound { number, epoch, system } => {
            exchange::refound(server, number, epoch, system).await.map(done)
        }
        Job::Consult => exchange::consult(server).await.map(done),
        Job::Pack(_) => never_final(exchange::pack(server).await).map(done),
        Job::Shelve => exchange::shelve(server).await.map(done),
        Job::Unshelve => exchange::unshelve(server).await.map(Outcome::Unshelved),
        Job::Abandon => leaving::abandon(server).await.map(done),
    }
}
