//! Tests the keeper, which makes one server's decisions without I/O, in cases that the simulation
//! leaves out: a forced promotion, a slow first check for defects (such as a missing library), old
//! backups, and exact time limits.
//!
//! The tests play the driver: they send events, and let the ordered jobs succeed at once. The
//! keeper is server 1 of two voters, and server 0 is the first primary. The *machine* is the
//! failover state machine, which appoints one primary for each *epoch*. A *pulse* is the primary's
//! heartbeat, and a *copy* is a new base backup, which the operator requests with `reinit`.

use std::cell::Cell;

use pgraft_failover::{
    Cluster, Command, Epoch, Era, Lsn, Member, Position, QuorumRule, Statement, Timeline, decide,
};
use pgraft_run_types::status::ServerStatus;
use pgraft_supervisor::directory::FoundDirectory;
use pgraft_supervisor::keeper::{
    Activity, Clearing, DriftEvent, EndOfWal, Event, FolderContents, InspectedDirectory, Job,
    JobId, JobOutcome, Keeper, KeeperRequest, KeeperSetup, Observation, PersistentState,
    PostgresEvent,
};
use pgraft_supervisor::{Contents, Input, Probe, Pulse, WalHistory};

/// The end of this server's WAL at each start.
const WAL_END: Position = Position { timeline: Timeline(1), lsn: Lsn(5) };

thread_local! {
    /// The job that has last started PostgreSQL in this test.
    static STARTED: Cell<JobId> = Cell::default();
}

/// Lets each job succeed at once, until the keeper waits or wants to empty the folders.
fn send(keeper: &mut Keeper, event: Event) -> Option<Clearing> {
    match send_until(keeper, event, |job| matches!(job, Job::ClearFolders(_))) {
        Some(Job::ClearFolders(how)) => Some(how),
        _ => None,
    }
}

/// Sends the event, and returns the first job for which `is_last` holds, without finishing it.
fn send_until(keeper: &mut Keeper, event: Event, is_last: fn(Job) -> bool) -> Option<Job> {
    send_until_job(keeper, event, is_last).map(|(_, job)| job)
}

/// Like `send_until`, but also returns the job's id, so that the test can choose the outcome.
fn send_until_job(
    keeper: &mut Keeper,
    event: Event,
    is_last: fn(Job) -> bool,
) -> Option<(JobId, Job)> {
    let mut events = vec![event];
    while let Some(event) = events.pop() {
        let orders = keeper.step(0, event);
        if orders.store.is_some() {
            events.push(Event::StateStored(Ok(())));
        }
        let Some((id, job)) = orders.begin else { continue };
        // The expected marker makes the keeper recognize the data directory as its own.
        let marker = Some(keeper.persistent_state().marker);
        let outcome = match job {
            Job::InspectPgdata => JobOutcome::Inspected(InspectedDirectory::Found(
                FoundDirectory { marker, ..FoundDirectory::default() },
                WAL_END,
            )),
            Job::Configure(_) | Job::RestoreOldFiles => JobOutcome::SystemId(0),
            Job::Start(_) => {
                STARTED.set(id);
                JobOutcome::Started(0)
            }
            Job::ReadWal => JobOutcome::Replayed(EndOfWal {
                wal: WalHistory(vec![WAL_END]),
                ..EndOfWal::default()
            }),
            Job::Promote(timeline) => {
                JobOutcome::Promoted(WalHistory(vec![WAL_END, Position { timeline, lsn: Lsn(6) }]))
            }
            Job::InspectFolders(_) => JobOutcome::Folders(FolderContents {
                has_data: true,
                has_files: true,
                marker,
                ..FolderContents::default()
            }),
            Job::RemoveFailedCopy => JobOutcome::HasOldFiles(true),
            _ if is_last(job) => return Some((id, job)),
            _ => JobOutcome::Done,
        };
        events.push(Event::JobDone(id, outcome));
    }
    None
}

/// The machine's state after the bootstrap.
fn first_cluster() -> Cluster {
    let found = Command::Found {
        founder: 0,
        run: 0,
        system: 0,
        timeline: Timeline(1),
        wanted_voters: [0, 1].into(),
        failover_after_ms: 1_000,
    };
    Cluster {
        rule: QuorumRule::majority([0, 1].into()),
        ..decide(None, found).expect("a new cluster")
    }
}

/// Shows the keeper a state of the machine. The epoch serves as its Raft index, as both only grow.
fn cluster_event(cluster: Cluster) -> Event {
    Event::Observed(Observation::ClusterState {
        index: cluster.epoch.0,
        cluster: Some(cluster),
        settings: None,
    })
}

/// The standby has a *copy command*, which fills the data directory from an existing backup.
fn start_standby(state: PersistentState) -> Keeper {
    let setup = KeeperSetup { has_copy_command: true, ..KeeperSetup::default() };
    let mut keeper = Keeper::new(setup, state, Default::default(), 0);
    send(&mut keeper, cluster_event(first_cluster()));
    send(&mut keeper, Event::Observed(Observation::Joined(1)));
    // The gate is the replication proxy, and leads only on a primary.
    assert!(!keeper.gate_leads());
    keeper
}

/// Starts a standby, and forces its appointment as the primary of epoch 2.
fn start_primary(state: PersistentState) -> Keeper {
    let mut keeper = start_standby(state);
    // An appointment names a run (a start of PostgreSQL) by a job's number, so try each one.
    for run in 0..10 {
        send(
            &mut keeper,
            cluster_event(Cluster { epoch: Epoch(2), primary: 1, run, ..first_cluster() }),
        );
    }
    assert!(keeper.gate_leads());
    keeper
}

fn pulse(lsn: Lsn) -> Event {
    let wal = WalHistory(vec![Position { lsn, ..WAL_END }]);
    let pulse =
        Pulse { epoch: first_cluster().epoch, wal, checkpointed: true, is_established: true };
    Event::Protocol(Input::Pulse(pulse))
}

/// Makes the standby follow server 0, with all its WAL.
fn catch_up(keeper: &mut Keeper) {
    send(keeper, pulse(WAL_END.lsn));
    let follow =
        Command::State { from: 1, ticket: first_cluster().ticket(1), statement: Statement::Follow };
    send(keeper, cluster_event(decide(Some(first_cluster()), follow).expect("it may follow")));
    send(keeper, pulse(WAL_END.lsn));
    assert!(keeper.has_caught_up());
}

#[test]
fn a_new_process_opens_only_when_it_knows_that_it_has_no_new_defect() {
    for (defects, stays_closed) in [(vec![], false), (vec![3], false), (vec![3, 4], true)] {
        // The last primary had defect 3, too.
        let state = PersistentState { primary_defect_mask: 1 << 3, ..PersistentState::default() };
        let keeper = &mut start_primary(state);
        send(keeper, Event::Tick);
        // Until its check is done, it stays closed, ready to hand over to a server without defects.
        assert!(keeper.passes_appointment_on() && keeper.is_intact().is_none());
        let has_checked_all = true;
        let check =
            DriftEvent::OwnDefects { defects: defects.into_iter().collect(), has_checked_all };
        send(keeper, Event::Observed(Observation::Drift(check)));
        send(keeper, Event::Tick);
        assert_eq!(keeper.passes_appointment_on(), stays_closed);
    }
}

/// A server that was the primary can have commits that no other has, so its files are kept.
#[test]
fn a_new_copy_is_deleted_only_if_it_was_never_the_primary() {
    for (is_forced, expected) in [(false, Clearing::Remove), (true, Clearing::MoveAside)] {
        let state = PersistentState { is_new_copy: true, ..PersistentState::default() };
        let keeper = &mut if is_forced { start_primary(state) } else { start_standby(state) };
        send(keeper, cluster_event(Cluster { epoch: Epoch(3), ..first_cluster() }));
        // The primary is ahead, because a copy that has caught up is no longer new.
        let wal = WalHistory(vec![Position { lsn: Lsn(9), ..WAL_END }]);
        let pulse = Pulse { epoch: Epoch(3), wal, checkpointed: true, is_established: true };
        send(keeper, Event::Protocol(Input::Pulse(pulse)));
        assert_eq!(send(keeper, Event::Requested(KeeperRequest::Reinit)), Some(expected));
    }
}

/// `catches_up` in the status means that the standby lacks WAL, or awaits a `reinit`.
#[test]
fn a_voter_that_has_caught_up_stops_counting_when_it_falls_behind() {
    let keeper = &mut start_standby(PersistentState::default());
    catch_up(keeper);
    for now_ms in (100..=1_500).step_by(100) {
        _ = keeper.step(now_ms, pulse(WAL_END.lsn + 4));
        _ = keeper.step(now_ms, Event::Tick);
        let catches_up = keeper.status(ServerStatus::default()).wal.catches_up;
        // The lag begins at 100 ms, and counts after `failover_after`, give or take one tick.
        assert!(catches_up == (now_ms > 1_100) || now_ms == 1_200, "{now_ms}");
    }
}

#[test]
fn a_standby_stops_counting_as_soon_as_it_accepts_a_reinit() {
    let keeper = &mut start_standby(PersistentState::default());
    catch_up(keeper);
    assert!(!keeper.status(ServerStatus::default()).wal.catches_up);
    send_until(keeper, Event::Requested(KeeperRequest::Reinit), |job| {
        matches!(job, Job::CheckSpace(_))
    })
    .unwrap();
    assert!(keeper.status(ServerStatus::default()).wal.catches_up);
}

/// A kept era is a database from before a restore or an upgrade. The copy command could deliver
/// that one, so the base backup must come from server 0.
#[test]
fn no_backup_fills_a_server_while_a_former_database_is_kept() {
    for (kept, expected) in [(None, Job::RunCopyCommand), (Some(Era(7)), Job::BaseBackup(0))] {
        let keeper = &mut start_standby(PersistentState::default());
        let mut cluster = Cluster { epoch: Epoch(3), ..first_cluster() };
        cluster.eras.kept.extend(kept);
        send(keeper, cluster_event(cluster));
        let wal = WalHistory(vec![Position { lsn: Lsn(9), ..WAL_END }]);
        let pulse = Pulse { epoch: Epoch(3), wal, checkpointed: true, is_established: true };
        send(keeper, Event::Protocol(Input::Pulse(pulse)));
        let is_copy = |job: Job| matches!(job, Job::BaseBackup(_) | Job::RunCopyCommand);
        assert_eq!(
            send_until(keeper, Event::Requested(KeeperRequest::Reinit), is_copy),
            Some(expected)
        );
    }
}

#[test]
fn a_failed_copy_command_is_not_repeated_because_the_old_files_have_caught_up() {
    let state = PersistentState { contents: Contents::Complete, ..PersistentState::default() };
    let keeper = &mut start_standby(state);
    send(keeper, pulse(WAL_END.lsn));
    let is_copy = |job: Job| matches!(job, Job::BaseBackup(_) | Job::RunCopyCommand);
    let (id, job) =
        send_until_job(keeper, Event::Requested(KeeperRequest::Reinit), is_copy).unwrap();
    assert_eq!(job, Job::RunCopyCommand);
    let failure = Event::JobDone(id, JobOutcome::Failed("there is no backup".to_owned()));
    // The old files are put back, and catch up while the next attempt checks the free space.
    let (id, _) = send_until_job(keeper, failure, |job| matches!(job, Job::CheckSpace(_))).unwrap();
    catch_up(keeper);
    assert_eq!(
        send_until(keeper, Event::JobDone(id, JobOutcome::Done), is_copy),
        Some(Job::BaseBackup(0))
    );
}

#[test]
fn only_a_command_replaces_a_delayed_standby_whatever_the_machine_says() {
    for (delay_ms, expected) in [(None, Some(Job::Rewind(0))), (Some(9), None)] {
        let keeper = &mut start_standby(PersistentState::default());
        send(keeper, Event::Observed(Observation::StoredDelay(delay_ms)));
        send(keeper, cluster_event(Cluster { epoch: Epoch(3), ..first_cluster() }));
        let wal = WalHistory(vec![
            // The primary has forked at 4, before this server's end at 5.
            Position { lsn: Lsn(4), ..WAL_END },
            Position { timeline: Timeline(2), lsn: Lsn(9) },
        ]);
        let pulse = Pulse { epoch: Epoch(3), wal, checkpointed: true, is_established: true };
        let is_resync =
            |job: Job| matches!(job, Job::Rewind(_) | Job::BaseBackup(_) | Job::RunCopyCommand);
        assert_eq!(send_until(keeper, Event::Protocol(Input::Pulse(pulse)), is_resync), expected);
        if delay_ms.is_some() {
            assert!(
                keeper.runs_as_delayed_standby() && keeper.step(0, Event::Tick).effects.is_readable
            );
            assert_eq!(
                send_until(keeper, Event::Requested(KeeperRequest::Reinit), is_resync),
                Some(Job::BaseBackup(0))
            );
        }
    }
}

/// A release takes the primary out of pgraft's control.
#[test]
fn a_refused_release_does_not_advise_to_wait_for_a_delayed_standby() {
    for (delay_ms, advice) in [(None, "wait until"), (Some(9), "role late copy --delay 0")] {
        let keeper = &mut start_primary(PersistentState::default());
        let mut cluster = keeper.cluster().expect("it leads").clone();
        let name = "late".to_owned();
        let gate = String::new();
        cluster.members.insert(2, Member { name, gate, failover_after_ms: 1_000 });
        cluster.sites.delays.extend(delay_ms.map(|ms| (2, ms)));
        send(
            keeper,
            Event::Observed(Observation::ClusterState {
                index: cluster.epoch.0 + 1,
                cluster: Some(cluster),
                settings: None,
            }),
        );
        let refusal =
            keeper.step(0, Event::Requested(KeeperRequest::ReleasePrimary(Vec::new()))).refusal;
        assert!(refusal.as_ref().is_some_and(|why| why.contains(advice)), "{refusal:?}");
    }
}

#[test]
fn the_primary_believes_no_position_that_it_has_not_sent() {
    let keeper = &mut start_primary(PersistentState::default());
    // The WAL ends at 6 after the promotion, so no standby can have flushed 7.
    for (lsn, commit_lsn) in [(Lsn(7), Lsn(0)), (Lsn(6), Lsn(6))] {
        send(keeper, Event::Protocol(Input::Flushed(0, Position { timeline: Timeline(2), lsn })));
        assert_eq!(keeper.commit_lsn(), commit_lsn);
    }
}

#[test]
fn idle_sessions_end_only_on_a_primary_that_may_have_been_replaced() {
    let own_timeline = first_cluster().timeline;
    // The pause of the process, the voter's timeline in the first 3 s, and the end of the sessions.
    // Sessions of a primary without a lease outlast the earliest possible failover by 5 s, plus one
    // or two ticks. A voter on the same timeline shows that none has happened yet.
    let cases = [
        (0, None, 5_200),
        (0, Some(own_timeline + 1), 5_200),
        (0, Some(own_timeline), 8_200),
        (10_000, None, 5_100),
    ];
    for (pause_ms, timeline, expected_ms) in cases {
        let keeper = &mut start_primary(PersistentState::default());
        assert_eq!(keeper.voters_to_ask(), [0]);
        let end_ms = (100..9_000).step_by(100).find(|ms| {
            _ = keeper.step(pause_ms + ms, Event::Tick);
            if let Some(timeline) = timeline
                && *ms <= 3_000
            {
                let answer = Observation::OnTimeline { server: 0, timeline };
                _ = keeper.step(pause_ms + ms, Event::Observed(answer));
            }
            keeper.ends_idle_sessions()
        });
        assert_eq!(end_ms, Some(expected_ms), "{pause_ms} {timeline:?}");
    }
}

#[test]
fn a_stalled_primary_falls_silent_only_for_a_standby_that_can_write() {
    let slow_disk = PostgresEvent::AwaitsDisk(Probe::WalDisk);
    let hung_postmaster = PostgresEvent::ProbeSucceeded(Probe::WalSender);
    // Each case has the primary's repeated event, the time between two writes of the standby if
    // that runs, and whether the primary stops its pulses. If only the `WalSender` probe succeeds,
    // the postmaster hangs.
    let cases = [
        (&slow_disk, None, false),
        (&slow_disk, Some(99_000), false),
        (&slow_disk, Some(9_000), false),
        (&slow_disk, Some(6_000), true),
        (&slow_disk, Some(100), true),
        (&hung_postmaster, None, false),
        (&hung_postmaster, Some(100), true),
    ];
    for case @ (event, write_ms, falls_silent) in cases {
        let keeper = &mut start_primary(PersistentState::default());
        for ms in (100..17_000).step_by(100) {
            _ = keeper.step(ms, Event::Postgres(STARTED.get(), event.clone()));
            if let Some(every) = write_ms {
                let progress = if ms % every == 0 { Activity::Idle } else { Activity::AwaitsDisk };
                _ = keeper.step(ms, Event::Observed(Observation::PeerActivity(0, progress)));
            }
            _ = keeper.step(ms, Event::Tick);
        }
        let supervisor = keeper.supervisor().expect("it keeps running");
        assert_eq!(supervisor.pulse().is_none(), falls_silent, "{case:?}");
        assert_eq!(supervisor.may_send(0, WAL_END.lsn), !falls_silent, "{case:?}");
        assert!(
            keeper.failed_probe().is_some() && !keeper.status(ServerStatus::default()).health.fit,
            "{case:?}"
        );
    }
}

#[test]
fn a_standby_with_two_slow_disks_shows_each_finished_write() {
    let keeper = &mut start_standby(PersistentState::default());
    for (ms, event, expected) in [
        (0, PostgresEvent::AwaitsDisk(Probe::DataDisks), Activity::AwaitsDisk),
        (100, PostgresEvent::ProbeSucceeded(Probe::WalDisk), Activity::AwaitsDisk),
        (200, PostgresEvent::AwaitsDisk(Probe::WalDisk), Activity::AwaitsDisk),
        // A write that was awaited has ended. For a short time, that outranks the other disk.
        (300, PostgresEvent::ProbeSucceeded(Probe::WalDisk), Activity::Advancing),
        (500, PostgresEvent::AwaitsDisk(Probe::DataDisks), Activity::Advancing),
        (1_000, PostgresEvent::AwaitsDisk(Probe::DataDisks), Activity::AwaitsDisk),
    ] {
        _ = keeper.step(ms, Event::Postgres(STARTED.get(), event));
        assert_eq!(keeper.activity(), expected, "at {ms}");
    }
}
