//! Runs the [`Job`]s that the keeper, the logic that decides for this server, orders. Only one job
//! runs at a time, and the keeper can cancel it. Each gets the parts of the driver that it needs.

use pgraft_supervisor::keeper::{Event, Job, JobId, Outcome};

use crate::archive::segments;
use crate::jobs::{self, admission, exchange, leaving, promotion, refill, rewind, start, stop};
use crate::parts::Parts;
use crate::scope::Scope;
use crate::trouble::{Result, Trouble, never_final};

pub(crate) async fn serve(parts: &'static Parts) {
    let Parts { hub, jobs, .. } = *parts;
    let mut last = None;
    loop {
        let (id, job, _) = hub.until(|_| hub.ordered_job().filter(|it| Some(it.0) != last)).await;
        let scope = Scope::default();
        let result = tokio::select! {
            biased;
            () = hub.when(|_| matches!(hub.ordered_job(), Some((.., true)))) => {
                Ok(Outcome::Done)
            }
            result = scope.run(job.description(), Box::pin(perform(parts, id, job))) => result,
        };
        scope.ended().await;
        jobs.clear_progress();
        last = Some(id);
        let outcome = result.unwrap_or_else(|trouble| match trouble {
            Trouble::Passing(why) => Outcome::Failed(why),
            Trouble::Final(why) => Outcome::Refused(why),
        });
        hub.notify(Event::Done(id, outcome));
    }
}

async fn perform(parts: &Parts, id: JobId, job: Job) -> Result<Outcome> {
    let Parts { hub, links, config, history, archive, gateway, staging, jobs, .. } = *parts;
    let done = |()| Outcome::Done;
    match job {
        Job::Examine => admission::examine(hub, gateway, jobs).await.map(Outcome::Examined),
        Job::Admit => admission::admit(hub, config, jobs).await,
        Job::Sync => hub.programs.sync(&hub.options.pgdata).await.map(done),
        Job::Configure(mode) => start::configure(hub, config, history, gateway, jobs, mode).await,
        Job::Start(_) => start::start(hub, archive, jobs, id).await.map(Outcome::Started),
        Job::FindArchive => {
            start::has_archive(hub.options, hub.programs).await.map(Outcome::HasArchive)
        }
        Job::LowerLimits => start::lower_limits(hub, jobs).await.map(done),
        Job::ReadWal => promotion::read_wal(hub, history, gateway, jobs).await,
        Job::Promote(timeline) => promotion::promote(hub, archive, jobs, timeline).await,
        Job::Checkpoint => promotion::checkpoint(hub).await.map(done),
        Job::Prepare => jobs::prepare(hub, links, archive, jobs).await.map(done),
        Job::Drain => jobs::drain(hub, links, gateway, jobs).await.map(done),
        Job::Stop(how) => {
            stop::stop(hub, archive, gateway, jobs, how).await;
            Ok(Outcome::Done)
        }
        Job::Create => refill::create(hub, jobs).await.map(done),
        Job::Measure(primary) => refill::measure(hub, links, primary).await.map(done),
        Job::Offer(primary) => segments::offer(hub, archive, primary).await.map(done),
        Job::Survey(primary) => {
            refill::survey(hub, links, jobs, primary).await.map(Outcome::Surveyed)
        }
        Job::Save => refill::save(hub.options).await.map(done),
        Job::Clear(how) => refill::clear(hub.options, jobs, how).await.map(done),
        Job::Copy(primary) => refill::copy(hub, links, gateway, jobs, primary).await.map(done),
        Job::Restore => refill::restore(hub, links, gateway, jobs).await.map(done),
        Job::Adopt => refill::adopt(hub).await.map(Outcome::Marked),
        Job::Withdraw => refill::withdraw(hub, jobs).await,
        Job::Return => refill::bring_back(hub).await,
        Job::Rewind(_) => Ok(rewind::rewind(hub, jobs).await),
        Job::Flush(primary) => rewind::flush(hub, links, primary).await.map(done),
        Job::Seal(epoch) => leaving::seal(hub, epoch).await.map(Outcome::Sealed),
        Job::Release(position) => leaving::record_release(hub.options, position).await.map(done),
        Job::Unmark => leaving::unmark(hub.options).await.map(done),
        // A server that cannot do its part must stay, because the operation may be undone.
        Job::Convert(_) => {
            never_final(exchange::convert(hub, staging, jobs).await).map(Outcome::Marked)
        }
        Job::Refound { number, epoch, system } => {
            exchange::refound(hub, number, epoch, system).await.map(done)
        }
        Job::Consult => exchange::consult(hub).await.map(done),
        Job::Pack(_) => never_final(exchange::pack(hub, jobs).await).map(done),
        Job::Shelve => exchange::shelve(hub, jobs).await.map(done),
        Job::Unshelve => exchange::unshelve(hub).await.map(Outcome::Unshelved),
        Job::Abandon => leaving::abandon(hub, archive).await.map(done),
    }
}
