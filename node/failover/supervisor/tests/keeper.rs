//! What the simulation leaves out: `force`, a slow first check for defects, and old backups.

use std::cell::Cell;

use pgraft_failover::{
    Cluster, Command, Epoch, Era, Lsn, Member, Position, QuorumRule, Statement, Timeline, decide,
};
use pgraft_run_types::status::ServerStatus;
use pgraft_supervisor::directory::FoundDirectory;
use pgraft_supervisor::keeper::{
    Activity, Clearing, DriftEvent, EndOfWal, Event, FolderContents, InspectedDirectory, Job,
    JobId, JobOutcome, Keeper, KeeperRequest, Observation, PersistentState, PostgresEvent, Setup,
};
use pgraft_supervisor::{Contents, Input, Probe, Pulse, WalHistory};

const START: Position = Position { timeline: Timeline(1), lsn: Lsn(5) };

thread_local! {
    /// The job that has last started PostgreSQL in this test.
    static STARTED: Cell<JobId> = Cell::default();
}

/// Lets each job succeed at once, until the keeper waits or wants to empty the folders.
fn tell(keeper: &mut Keeper, event: Event) -> Option<Clearing> {
    match tell_until(keeper, event, |job| matches!(job, Job::ClearFolders(_))) {
        Some(Job::ClearFolders(how)) => Some(how),
        _ => None,
    }
}

fn tell_until(keeper: &mut Keeper, event: Event, is_last: fn(Job) -> bool) -> Option<Job> {
    begin(keeper, event, is_last).map(|(_, job)| job)
}

fn begin(keeper: &mut Keeper, event: Event, is_last: fn(Job) -> bool) -> Option<(JobId, Job)> {
    let mut events = vec![event];
    while let Some(event) = events.pop() {
        let orders = keeper.step(0, event);
        events.extend(orders.store.map(|_| Event::StateStored(Ok(()))));
        let Some((id, job)) = orders.begin else { continue };
        let marker = Some(keeper.persistent_state().marker);
        let outcome = match job {
            Job::InspectPgdata => JobOutcome::Inspected(InspectedDirectory::Found(
                FoundDirectory { marker, ..FoundDirectory::default() },
                START,
            )),
            Job::Configure(_) | Job::RestoreOldFiles => JobOutcome::SystemId(0),
            Job::Start(_) => {
                STARTED.set(id);
                JobOutcome::Started(0)
            }
            Job::ReadWal => JobOutcome::Replayed(EndOfWal {
                wal: WalHistory(vec![START]),
                ..EndOfWal::default()
            }),
            Job::Promote(timeline) => {
                JobOutcome::Promoted(WalHistory(vec![START, Position { timeline, lsn: Lsn(6) }]))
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

fn first() -> Cluster {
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

fn machine(cluster: Cluster) -> Event {
    Event::Observed(Observation::ClusterState(cluster.epoch.0, Some(cluster), None))
}

fn start(notes: PersistentState, is_appointed: bool) -> Keeper {
    let setup = Setup { has_copy_command: true, ..Setup::default() };
    let mut keeper = Keeper::new(setup, notes, Default::default(), 0);
    tell(&mut keeper, machine(first()));
    tell(&mut keeper, Event::Observed(Observation::Joined(1)));
    // A run has the number of the job after which it began.
    for run in (0..10).filter(|_| is_appointed) {
        tell(&mut keeper, machine(Cluster { epoch: Epoch(2), primary: 1, run, ..first() }));
    }
    assert_eq!(keeper.gate_leads(), is_appointed);
    keeper
}

fn pulse(lsn: Lsn) -> Event {
    let wal = WalHistory(vec![Position { lsn, ..START }]);
    let pulse = Pulse { epoch: first().epoch, wal, checkpointed: true, is_established: true };
    Event::Protocol(Input::Pulse(pulse))
}

fn catch_up(keeper: &mut Keeper) {
    tell(keeper, pulse(START.lsn));
    let follow =
        Command::State { from: 1, ticket: first().ticket(1), statement: Statement::Follow };
    tell(keeper, machine(decide(Some(first()), follow).expect("it may follow")));
    tell(keeper, pulse(START.lsn));
    assert!(keeper.has_caught_up());
}

#[test]
fn a_new_process_opens_only_when_it_knows_that_it_has_no_new_defect() {
    for (defects, stays_closed) in [(vec![], false), (vec![3], false), (vec![3, 4], true)] {
        let keeper = &mut start(
            PersistentState { usual_defects: 1 << 3, ..PersistentState::default() },
            true,
        );
        tell(keeper, Event::Tick);
        assert!(keeper.passes_appointment_on() && keeper.is_intact().is_none());
        tell(
            keeper,
            Event::Observed(Observation::Drift(DriftEvent::Own(
                defects.into_iter().collect(),
                true,
            ))),
        );
        tell(keeper, Event::Tick);
        assert_eq!(keeper.passes_appointment_on(), stays_closed);
    }
}

#[test]
fn a_new_copy_is_deleted_only_if_it_was_never_the_primary() {
    for (is_forced, expected) in [(false, Clearing::Remove), (true, Clearing::MoveAside)] {
        let notes = PersistentState { is_new_copy: true, ..PersistentState::default() };
        let keeper = &mut start(notes, is_forced);
        tell(keeper, machine(Cluster { epoch: Epoch(3), ..first() }));
        // The primary is ahead, because a copy that has caught up is no longer new.
        let wal = WalHistory(vec![Position { lsn: Lsn(9), ..START }]);
        let pulse = Pulse { epoch: Epoch(3), wal, checkpointed: true, is_established: true };
        tell(keeper, Event::Protocol(Input::Pulse(pulse)));
        assert_eq!(tell(keeper, Event::Requested(KeeperRequest::Reinit)), Some(expected));
    }
}

#[test]
fn a_voter_that_has_caught_up_stops_counting_when_it_falls_behind() {
    let keeper = &mut start(PersistentState::default(), false);
    catch_up(keeper);
    for now_ms in (100..=1_500).step_by(100) {
        _ = keeper.step(now_ms, pulse(START.lsn + 4));
        _ = keeper.step(now_ms, Event::Tick);
        let catches_up = keeper.status(ServerStatus::default()).wal.catches_up;
        assert!(catches_up == (now_ms > 1_100) || now_ms == 1_200, "{now_ms}");
    }
}

#[test]
fn a_standby_stops_counting_as_soon_as_it_accepts_a_reinit() {
    let keeper = &mut start(PersistentState::default(), false);
    catch_up(keeper);
    assert!(!keeper.status(ServerStatus::default()).wal.catches_up);
    tell_until(keeper, Event::Requested(KeeperRequest::Reinit), |job| {
        matches!(job, Job::CheckSpace(_))
    })
    .unwrap();
    assert!(keeper.status(ServerStatus::default()).wal.catches_up);
}

#[test]
fn no_backup_fills_a_server_while_a_former_database_is_kept() {
    for (kept, expected) in [(None, Job::RunCopyCommand), (Some(Era(7)), Job::BaseBackup(0))] {
        let keeper = &mut start(PersistentState::default(), false);
        let mut cluster = Cluster { epoch: Epoch(3), ..first() };
        cluster.eras.kept.extend(kept);
        tell(keeper, machine(cluster));
        let wal = WalHistory(vec![Position { lsn: Lsn(9), ..START }]);
        let pulse = Pulse { epoch: Epoch(3), wal, checkpointed: true, is_established: true };
        tell(keeper, Event::Protocol(Input::Pulse(pulse)));
        let fills = |job: Job| matches!(job, Job::BaseBackup(_) | Job::RunCopyCommand);
        assert_eq!(
            tell_until(keeper, Event::Requested(KeeperRequest::Reinit), fills),
            Some(expected)
        );
    }
}

#[test]
fn a_failed_copy_command_is_not_repeated_because_the_old_files_have_caught_up() {
    let keeper = &mut start(
        PersistentState { contents: Contents::Complete, ..PersistentState::default() },
        false,
    );
    tell(keeper, pulse(START.lsn));
    let fills = |job: Job| matches!(job, Job::BaseBackup(_) | Job::RunCopyCommand);
    let (id, job) = begin(keeper, Event::Requested(KeeperRequest::Reinit), fills).unwrap();
    assert_eq!(job, Job::RunCopyCommand);
    let failure = Event::JobDone(id, JobOutcome::Failed("there is no backup".to_owned()));
    let (id, _) = begin(keeper, failure, |job| matches!(job, Job::CheckSpace(_))).unwrap();
    catch_up(keeper);
    assert_eq!(
        tell_until(keeper, Event::JobDone(id, JobOutcome::Done), fills),
        Some(Job::BaseBackup(0))
    );
}

#[test]
fn only_a_command_replaces_a_delayed_standby_whatever_the_machine_says() {
    for (delay_ms, expected) in [(None, Some(Job::Rewind(0))), (Some(9), None)] {
        let keeper = &mut start(PersistentState::default(), false);
        tell(keeper, Event::Observed(Observation::Delayed(delay_ms)));
        tell(keeper, machine(Cluster { epoch: Epoch(3), ..first() }));
        let wal = WalHistory(vec![
            Position { lsn: Lsn(4), ..START },
            Position { timeline: Timeline(2), lsn: Lsn(9) },
        ]);
        let pulse = Pulse { epoch: Epoch(3), wal, checkpointed: true, is_established: true };
        let refills =
            |job: Job| matches!(job, Job::Rewind(_) | Job::BaseBackup(_) | Job::RunCopyCommand);
        assert_eq!(tell_until(keeper, Event::Protocol(Input::Pulse(pulse)), refills), expected);
        if delay_ms.is_some() {
            assert!(keeper.replays_late() && keeper.step(0, Event::Tick).effects.is_readable);
            assert_eq!(
                tell_until(keeper, Event::Requested(KeeperRequest::Reinit), refills),
                Some(Job::BaseBackup(0))
            );
        }
    }
}

#[test]
fn a_refused_release_does_not_advise_to_wait_for_a_delayed_standby() {
    for (delay_ms, advice) in [(None, "wait until"), (Some(9), "role late copy --delay 0")] {
        let keeper = &mut start(PersistentState::default(), true);
        let mut cluster = keeper.cluster().expect("it leads").clone();
        let (name, gate) = ("late".to_owned(), String::new());
        cluster.members.insert(2, Member { name, gate, failover_after_ms: 1_000 });
        cluster.sites.delays.extend(delay_ms.map(|ms| (2, ms)));
        tell(
            keeper,
            Event::Observed(Observation::ClusterState(cluster.epoch.0 + 1, Some(cluster), None)),
        );
        let refusal =
            keeper.step(0, Event::Requested(KeeperRequest::ReleasePrimary(Vec::new()))).refusal;
        assert!(refusal.as_ref().is_some_and(|why| why.contains(advice)), "{refusal:?}");
    }
}

#[test]
fn the_primary_believes_no_position_that_it_has_not_sent() {
    let keeper = &mut start(PersistentState::default(), true);
    for (lsn, durable) in [(Lsn(7), Lsn(0)), (Lsn(6), Lsn(6))] {
        tell(keeper, Event::Protocol(Input::Flushed(0, Position { timeline: Timeline(2), lsn })));
        assert_eq!(keeper.commit_lsn(), durable);
    }
}

#[test]
fn idle_sessions_end_only_on_a_primary_that_may_have_been_replaced() {
    let own = first().timeline;
    // The pause of the process, the voter's timeline in the first 3 s, and the end of the sessions.
    let cases =
        [(0, None, 5_200), (0, Some(own + 1), 5_200), (0, Some(own), 8_200), (10_000, None, 5_100)];
    for (pause_ms, timeline, expected_ms) in cases {
        let keeper = &mut start(PersistentState::default(), true);
        assert_eq!(keeper.voters_to_ask(), [0]);
        let end_ms = (100..9_000).step_by(100).find(|ms| {
            _ = keeper.step(pause_ms + ms, Event::Tick);
            if let Some(timeline) = timeline.filter(|_| *ms <= 3_000) {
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
    let (disk, postmaster) =
        (PostgresEvent::AwaitsDisk(Probe::Disk), PostgresEvent::ProbeSucceeded(Probe::Counter));
    // What the primary sees, and the time between two writes of the standby, if that runs.
    let cases = [
        (&disk, None, false),
        (&disk, Some(99_000), false),
        (&disk, Some(9_000), false),
        (&disk, Some(6_000), true),
        (&disk, Some(100), true),
        (&postmaster, None, false),
        (&postmaster, Some(100), true),
    ];
    for case @ (fact, write_ms, falls_silent) in cases {
        let keeper = &mut start(PersistentState::default(), true);
        for ms in (100..17_000).step_by(100) {
            _ = keeper.step(ms, Event::Postgres(STARTED.get(), fact.clone()));
            if let Some(every) = write_ms {
                let progress = if ms % every == 0 { Activity::Idle } else { Activity::AwaitsDisk };
                _ = keeper.step(ms, Event::Observed(Observation::Progress(0, progress)));
            }
            _ = keeper.step(ms, Event::Tick);
        }
        let supervisor = keeper.supervisor().expect("it keeps running");
        assert_eq!(supervisor.pulse().is_none(), falls_silent, "{case:?}");
        assert_eq!(supervisor.may_send(0, START.lsn), !falls_silent, "{case:?}");
        assert!(
            keeper.failed_probe().is_some() && !keeper.status(ServerStatus::default()).health.fit,
            "{case:?}"
        );
    }
}

#[test]
fn a_standby_with_two_slow_disks_shows_each_finished_write() {
    let keeper = &mut start(PersistentState::default(), false);
    for (ms, fact, expected) in [
        (0, PostgresEvent::AwaitsDisk(Probe::Tables), Activity::AwaitsDisk),
        (100, PostgresEvent::ProbeSucceeded(Probe::Disk), Activity::AwaitsDisk),
        (200, PostgresEvent::AwaitsDisk(Probe::Disk), Activity::AwaitsDisk),
        (300, PostgresEvent::ProbeSucceeded(Probe::Disk), Activity::Advancing),
        (500, PostgresEvent::AwaitsDisk(Probe::Tables), Activity::Advancing),
        (1_000, PostgresEvent::AwaitsDisk(Probe::Tables), Activity::AwaitsDisk),
    ] {
        _ = keeper.step(ms, Event::Postgres(STARTED.get(), fact));
        assert_eq!(keeper.progress(), expected, "at {ms}");
    }
}
