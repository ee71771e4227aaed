//! A server's part in a take-over: stores what it has heard, tells the others, and founds the new
//! cluster if it was chosen for that.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use pgraft_client::rpc::{Answer, Op};
use pgraft_client::{Client, socket};
use pgraft_failover::{Command, Generation, ServerId, SiteChange};
use pgraft_membership::Command as Membership;
use pgraft_run_types::control::Role;
use pgraft_supervisor::keeper::{Goal, News};
use pgraft_supervisor::take_over::needs_copy;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Duties, SECOND};
use crate::directory::SCHEDULE;
use crate::files;
use crate::generation::{self, Keys, Record, Stage};
use crate::link::status;
use crate::node::REQUEST_LIMIT;
use crate::postgres::timelines::Timelines;
use crate::scope::{aside, named};
use crate::trouble::{At, Result, passing};

const WORK: &str = "the note about the take-over";
/// A server could have been set back to a snapshot of its disks, so each is told again and again.
const REPEAT: Duration = Duration::from_secs(30);
/// The request that has begun a take-over gets this time for its answer.
const LAST_ANSWER: Duration = Duration::from_millis(200);

/// Keeps the file equal to the record, and ends the driver when a new record is on disk.
pub(super) async fn keep_record(server: &'static Duties) {
    let (options, mut stored) = (&server.surroundings().options, server.record());
    if let Some(record) = &stored {
        tracing::warn!("{}", record.text());
        server.learn(News::Joined(record.id));
        // In doubt, a server is copied, but a delayed one keeps its files.
        let newest = Timelines::of(&options.pgdata).newest().unwrap_or(u32::MAX);
        let is_delayed = files::exists(&options.pgdata.join(SCHEDULE)) != Ok(false);
        if record.stage == Stage::Joining
            && !is_delayed
            && needs_copy(&record.former, newest, &record.generation)
        {
            server.tried("the order of a copy", server.ask(Goal::Reinit));
        }
    }
    loop {
        server.when(|_| server.record() != stored).await;
        let (record, copy) = (server.record(), server.record());
        if stored.is_none()
            && record.iter().any(|it| it.stage == Stage::Joining)
            && let Err(why) = named(WORK, save_keys(server)).await
        {
            tracing::warn!(
                "this server could not repeat the take-over, because its keys are not saved: {why}"
            );
        }
        let written = named(WORK, aside(move || generation::write(options, copy.as_ref()))).await;
        let pause = if written.is_ok() { LAST_ANSWER } else { SECOND };
        stored = if written.is_ok() { record } else { stored };
        server.tried(WORK, written);
        sleep(pause).await;
        if server.must_restart() && server.record() == stored {
            let _never_refused = server.ask(Goal::End(Vec::new()));
        }
    }
}

/// Each connection carries the generation, so a question for the status is enough to tell a server.
pub(super) async fn herald(
    server: &'static Duties,
    told: &mut BTreeMap<ServerId, (Generation, Instant)>,
) {
    let generation = server.generation();
    if generation.take_overs.is_empty() {
        return;
    }
    told.retain(|_, (known, at)| *known == generation && at.elapsed() < REPEAT);
    let (mut asked, own) = (JoinSet::new(), server.keeper().id());
    for id in server.directory().unwrap_or_default().1.into_keys() {
        if Some(id) != own && !told.contains_key(&id) {
            asked.spawn_local(status::ask(server, id, SECOND));
        }
    }
    let answering = asked.join_all().await.into_iter().filter(|it| it.role != Role::Unknown);
    told.extend(answering.map(|it| (it.id, (generation.clone(), Instant::now()))));
}

async fn save_keys(server: &Duties) -> Result<()> {
    let (options, report) = (&server.surroundings().options, server.node.report(Op::Status).await);
    aside(move || {
        let report = files::remove(&generation::keys_file(options)).and(report)?;
        let path = generation::snapshot(options);
        let mut node = Client::connect(&options.data_dir.join(socket::NAME), REQUEST_LIMIT * 20)?;
        files::stream(&path, |file| {
            let mut answer = node.ask(Op::Snapshot { stale: true })?;
            while let Answer::Chunk(chunk) = answer {
                file.write_all(&chunk).at(&path)?;
                answer = node.next_answer()?;
            }
            match answer {
                Answer::Done => Ok(()),
                other => passing(format!("the node has given no snapshot: {other:?}")),
            }
        })?;
        let nodes =
            report.current_members().map(|it| (it.id, (it.name.clone(), it.address.clone())));
        files::store(
            &generation::keys_file(options),
            &Keys { applied: report.applied_index, nodes: nodes.collect() },
        )
    })
    .await
}

/// The take-over has begun when this returns, and goes on after a crash.
pub(crate) async fn begin_founding(server: &Duties, change: SiteChange) -> Result<()> {
    let SiteChange::TakeOver { generation, .. } = change.clone() else {
        return passing("this is no take-over");
    };
    let is_new =
        || match generation.rank().0 > server.generation().rank().0 && !server.must_restart() {
            true => Ok(()),
            false => passing("another take-over came first"),
        };
    let (_turn, options) = (server.founding.lock().await, &server.surroundings().options);
    if is_new().map(|()| server.record())?.is_none() {
        save_keys(server).await?;
    }
    let stage = generation::keys(options)?.map(|it| Stage::Founding { change, nodes: it.nodes });
    let Some(record) = stage.and_then(|it| server.record_for(generation.clone(), it)) else {
        return passing("this server does not know its cluster yet; try again");
    };
    let stored = is_new().map(|()| record.clone())?;
    // No other server may hear of it before it is on disk, because they would wait for this one.
    aside(move || generation::write(options, Some(&stored))).await?;
    if is_new().is_ok() {
        server.adopt(record);
    }
    Ok(())
}

/// Adds the other nodes under their old ids, and then makes the take-over in the machine.
pub(super) async fn found(server: &Duties) -> Result<()> {
    let record = server.record().filter(|_| !server.must_restart());
    let Some(Record { stage: Stage::Founding { change, nodes }, generation, .. }) = record else {
        return Ok(());
    };
    let Ok(report) = server.node.report(Op::LeaderStatus).await else { return Ok(()) };
    for (id, (name, address)) in nodes {
        if report.name_of(id).is_none() {
            server.node.change_members(&Membership::Add { id, name, address }).await?;
        }
        // The leader would otherwise give it a vote as soon as it returns.
        if !generation.admitted.contains(&id) {
            server.node.change_members(&Membership::Demote { id }).await?;
        }
    }
    server.node.command(&Command::Site(change)).await.map(drop)
}
