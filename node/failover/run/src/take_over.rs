//! A server's tasks in a *take-over*, in which the operator lets the survivors of a disaster form a
//! new Raft cluster. A cluster's *generation* lists its take-overs.
//!
//! Each server writes to disk what it has learned of a take-over (its *record*), and sends its
//! generation to the others, so that replaced servers close. One chosen server *founds*
//! (bootstraps) the new cluster from a snapshot of its Raft node.
//!
//! The record's stage says what the server's Raft node does at its next start: it founds the new
//! cluster, joins it, or stays `Closed` because the server is *left out*. The record is removed
//! when the node has joined. The *hub* holds it in memory, where other tasks can set it.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use pgraft_client::rpc::{Answer, Op};
use pgraft_client::{Client, socket};
use pgraft_failover::{Command, Era, Generation, Member, ServerId, SiteChange, Timeline};
use pgraft_membership::Command as Membership;
use pgraft_run_types::status::Role;
use pgraft_supervisor::keeper::{KeeperRequest, Observation};
use pgraft_supervisor::take_over::{LeftOut, needs_base_backup, preparing_commands};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::directory::DELAY_SCHEDULE;
use crate::error::{AtPath, Result, retryable};
use crate::files;
use crate::generation::{self, SnapshotInfo, TakeOverRecord, TakeOverStage};
use crate::hub::Hub;
use crate::link::protocol::tell_removed;
use crate::link::{Links, status};
use crate::node::{Freshness, REQUEST_LIMIT};
use crate::periods::SECOND;
use crate::postgres::timelines::TimelineFiles;
use crate::scope::{named, run_blocking, with_timeout};

const WORK: &str = "the note about the take-over";
/// A server could have been set back to a snapshot of its disks, so each is told again and again.
const REPEAT: Duration = Duration::from_secs(30);
/// Together with the caller's own pause, this makes one call a second to a silent server.
const RETRY: Duration = Duration::from_millis(800);
/// The pause before the shutdown, in which the operator's request for the take-over is answered.
const LAST_ANSWER: Duration = Duration::from_millis(200);

/// The state of a take-over that is not stored in a file.
#[derive(Default)]
pub(crate) struct TakeOverState {
    /// Held while this server prepares to found the cluster of a take-over.
    founding: Mutex<()>,
}

/// First acts on the record that this start has found, if any. Then keeps the file equal to the
/// record in memory. When a new record is on disk, it requests a shutdown, after which `pgraft run`
/// starts again with that record.
pub(crate) async fn persist_record(hub: &'static Hub) {
    let options = hub.options;
    let mut stored = hub.take_over_record();
    if let Some(record) = &stored {
        tracing::warn!("{}", record.text());
        // The node may not be running, so the server takes its id from the record.
        hub.observe(Observation::Joined(record.id));
        // `former` is this server's generation before the take-over. If the server has reached the
        // timeline at which the new cluster began, both may have used one number for different WAL,
        // which `pg_rewind` would not notice. It then requests a base backup (`Reinit`), and also
        // if its timeline cannot be read (`Timeline::MAX`). A delayed standby keeps its files.
        let newest = TimelineFiles::of(&options.pgdata).newest().unwrap_or(Timeline::MAX);
        let is_delayed = files::exists(&options.pgdata.join(DELAY_SCHEDULE)) != Ok(false);
        if record.stage == TakeOverStage::Joining
            && !is_delayed
            && needs_base_backup(&record.former, newest, &record.generation)
        {
            hub.report_result("the order of a copy", hub.request(KeeperRequest::Reinit));
        }
    }
    loop {
        hub.wait_until(|_| hub.take_over_record() != stored).await;
        let record = hub.take_over_record();
        let to_write = record.clone();
        // Save the node's state before it joins the new cluster, so that this server could repeat
        // the take-over if the founder is lost.
        if stored.is_none()
            && record.as_ref().is_some_and(|it| it.stage == TakeOverStage::Joining)
            && let Err(why) = named(WORK, save_node_snapshot(hub)).await
        {
            tracing::warn!(
                "this server could not repeat the take-over, because its keys are not saved: {why}"
            );
        }
        let written =
            named(WORK, run_blocking(move || generation::write(options, to_write.as_ref()))).await;
        let pause = if written.is_ok() { LAST_ANSWER } else { SECOND };
        if written.is_ok() {
            stored = record;
        }
        hub.report_result(WORK, written);
        sleep(pause).await;
        // `must_restart` says that a new record was set since this start. The removal of a record
        // needs no restart.
        if hub.must_restart() && hub.take_over_record() == stored {
            let _never_refused = hub.request(KeeperRequest::ShutDown(Vec::new()));
        }
    }
}

/// Keeps the list of the servers that take-overs have left out, so that they can be told to close
/// when they return. The list in memory and its file each get the entries of the other.
pub(crate) async fn persist_left_out(hub: &'static Hub, links: &'static Links) {
    const WORK: &str = "the note about the replaced servers";
    let options = hub.options;
    // `Closed` means that this server is itself left out.
    if let Some(it) = hub.take_over_record().filter(|it| it.stage != TakeOverStage::Closed) {
        links.add_left_out(&LeftOut::of(&it.members, &it.generation));
    }
    let mut stored = None;
    loop {
        let mut all = links.left_out();
        let update = run_blocking(move || {
            all.merge(&generation::left_out(options)?);
            if all != LeftOut::default() {
                files::store(&generation::left_out_file(options), &all)?;
            }
            Result::Ok(all)
        });
        let result = named(WORK, update).await;
        let result = result.map(|merged| {
            links.add_left_out(&merged);
            stored = Some(merged);
        });
        hub.report_result(WORK, result);
        // Repeat when the list in memory differs from the file, as it does after a failure.
        sleep(SECOND).await;
        while stored == Some(links.left_out()) {
            sleep(SECOND).await;
        }
    }
}

/// Makes sure that each other server hears of this server's generation. Every connection between
/// servers begins with the generation, so it is enough to ask for the status. The server with the
/// earlier generation then stops serving its old cluster.
#[derive(Default)]
pub(crate) struct TakeOverNotifier {
    generation: Generation,
    left_out: LeftOut,
    members: BTreeMap<ServerId, Member>,
    /// By the address of a server's gate (replication proxy): the time of the next call, unless one
    /// of the above changes.
    due: BTreeMap<String, Instant>,
}

impl TakeOverNotifier {
    /// Contacts each member and each removed server whose call is due.
    pub(crate) async fn notify_due(&mut self, hub: &'static Hub, links: &'static Links) {
        let generation = hub.generation();
        let left_out = links.left_out();
        let members = hub.known_members().unwrap_or_default().members;
        if (&generation, &left_out) != (&self.generation, &self.left_out) {
            self.due.clear();
        }
        let changed = members.iter().filter(|(id, it)| self.members.get(id) != Some(it));
        for (_, member) in changed {
            self.due.remove(&member.gate);
        }
        self.generation = generation;
        self.left_out = left_out;
        self.members = members;
        let mut calls = JoinSet::new();
        let now = Instant::now();
        let is_due = |it: &Member| {
            it.gate != hub.options.advertised_gate_address
                && self.due.get(&it.gate).is_none_or(|due| *due <= now)
        };
        for (&id, member) in self.members.iter().filter(|(_, it)| is_due(it)) {
            let gate = member.gate.clone();
            calls.spawn_local(async move { (exchange_generation(hub, links, id).await, gate) });
        }
        for removed in
            self.left_out.removed(&self.members).into_iter().filter(|it| is_due(&it.member))
        {
            calls.spawn_local(async move {
                let told = with_timeout(SECOND * 2, tell_removed(hub, links, &removed)).await;
                (told.is_ok(), removed.member.gate)
            });
        }
        for (has_answered, gate) in calls.join_all().await {
            // If two calls went to one address, the longer pause wins.
            let due = self.due.entry(gate).or_insert(now);
            *due = (*due).max(now + if has_answered { REPEAT } else { RETRY });
        }
    }
}

/// Returns whether the member is known to have this server's generation.
async fn exchange_generation(hub: &Hub, links: &Links, id: ServerId) -> bool {
    // Raft nodes connect only within one cluster. So if there was no take-over, a member whose node
    // is reachable has the same generation, and needs no call.
    if hub.generation().take_overs.is_empty() {
        let report = with_timeout(SECOND, hub.node.report(Op::Status)).await.unwrap_or_default();
        if report.members.iter().any(|it| it.id == id && report.can_reach(it)) {
            return true;
        }
    }
    // The role is `Unknown` if the member has not answered.
    status::ask(hub, links, id, SECOND).await.role != Role::Unknown
}

/// Saves a snapshot of the Raft node, from which a new cluster can be founded. Its description is
/// removed first and written last, so it exists only beside a whole snapshot.
async fn save_node_snapshot(hub: &Hub) -> Result<()> {
    let options = hub.options;
    let report = hub.node.report(Op::Status).await;
    run_blocking(move || {
        files::remove(&generation::snapshot_info_file(options))?;
        let report = report?;
        let path = generation::snapshot_file(options);
        let mut node = Client::connect(&options.data_dir.join(socket::NAME), REQUEST_LIMIT * 20)?;
        files::stream(&path, |file| {
            // `stale` asks for the local state, because the old cluster may have no majority.
            let mut answer = node.ask(Op::Snapshot { stale: true })?;
            while let Answer::Chunk(chunk) = answer {
                file.write_all(&chunk).at(&path)?;
                answer = node.next_answer()?;
            }
            match answer {
                Answer::Done => Ok(()),
                other => retryable(format!("the node has given no snapshot: {other:?}")),
            }
        })?;
        let nodes =
            report.current_members().map(|it| (it.id, (it.name.clone(), it.address.clone())));
        files::store(
            &generation::snapshot_info_file(options),
            &SnapshotInfo { applied: report.applied_index, nodes: nodes.collect() },
        )
    })
    .await
}

/// Records on disk that this server founds the new cluster, so that the take-over goes on after a
/// crash. With `former_era`, the cluster returns to its database from before a restore or upgrade.
pub(crate) async fn begin_founding(
    hub: &Hub,
    state: &TakeOverState,
    change: SiteChange,
    former_era: Option<Era>,
) -> Result<()> {
    let SiteChange::TakeOver { generation, .. } = change.clone() else {
        return retryable("this is no take-over");
    };
    // Another take-over can arrive during each `await`, so this check is repeated. Its record would
    // have set `must_restart`.
    let check_is_newest = || {
        let is_later = generation.take_overs.len() > hub.generation().take_overs.len();
        if is_later && !hub.must_restart() {
            Ok(())
        } else {
            retryable("another take-over came first")
        }
    };
    let _guard = state.founding.lock().await;
    let options = hub.options;
    check_is_newest()?;
    // During an unfinished take-over, the snapshot from before that one is used.
    if hub.take_over_record().is_none() {
        save_node_snapshot(hub).await?;
    }
    let stage = generation::snapshot_info(options)?.map(|it| TakeOverStage::Founding {
        change,
        nodes: it.nodes,
        former_era,
    });
    let Some(record) = stage.and_then(|it| hub.new_take_over_record(generation.clone(), it)) else {
        return retryable("this server does not know its cluster yet; try again");
    };
    check_is_newest()?;
    let stored = record.clone();
    // No other server may hear of it before it is on disk, because they would wait for this one.
    run_blocking(move || generation::write(options, Some(&stored))).await?;
    if check_is_newest().is_ok() {
        hub.set_take_over_record(record);
    }
    Ok(())
}

/// On the founder, after its restart: adds the other nodes under their old ids, and then records
/// the take-over in the failover state machine, which Raft replicates. Does nothing on other
/// servers.
pub(crate) async fn finish_founding(hub: &Hub) -> Result<()> {
    if hub.must_restart() {
        return Ok(());
    }
    let record = hub.take_over_record();
    let Some(TakeOverRecord {
        stage: TakeOverStage::Founding { change, nodes, former_era },
        generation,
        ..
    }) = record
    else {
        return Ok(());
    };
    let Ok(report) = hub.node.report(Op::LeaderStatus).await else { return Ok(()) };
    let cluster =
        hub.node.connect().await?.read(Freshness::Linearizable, REQUEST_LIMIT).await?.cluster;
    let Some(cluster) = cluster else { return retryable("the node has no state of the servers") };
    for (id, (name, address)) in nodes {
        if report.name_of(id).is_none() {
            hub.node.change_members(&Membership::Add { id, name, address }).await?;
        }
        // A node that is left out is demoted, or Raft's leader would give it a vote as soon as it
        // returns. A node that the state machine does not know is spared, because the primary,
        // which later gives the votes back, would never give it one.
        let is_known = cluster.members.contains_key(&id) || cluster.sites.places.contains_key(&id);
        if is_known && !generation.admitted.contains(&id) {
            hub.node.change_members(&Membership::Demote { id }).await?;
        }
    }
    // These commands settle a restore that was under way, and return to `former_era` if it is set.
    for command in preparing_commands(&cluster, former_era) {
        hub.node.command(&command).await?;
    }
    hub.node.command(&Command::Site(change)).await.map(drop)
}
