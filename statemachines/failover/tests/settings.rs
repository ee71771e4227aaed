//! Tests the failover state machine's *tasks* (a restart, or the trial of new settings on one
//! server), and its histories of the settings and of the appointed primaries.
#![allow(clippy::unwrap_used, reason = "a refused command fails the test")]

use pgraft_failover::*;
use pgraft_sdk::native::Host;

/// The error code of `Refusal::Busy`.
const BUSY: u32 = 114;
/// The error code of `Refusal::TooLarge`.
const TOO_LARGE: u32 = 115;

/// The failover state machine in the SDK's test host.
struct Machine(Host<Failover>);

impl Machine {
    fn founded() -> Machine {
        let (mut machine, wanted_voters) = (Machine(Host::new()), [1].into());
        machine.0.init(b"").unwrap();
        let (founder, run, system, timeline, failover_after_ms) = (1, 1, 7, Timeline(1), 2_000);
        let found =
            Command::Found { founder, run, system, timeline, wanted_voters, failover_after_ms };
        machine.send(&found).unwrap();
        machine
    }

    fn send(&mut self, command: &Command) -> Result<(), u32> {
        self.0.apply(1, &Encoding::Json.encode(command)).map(drop).map_err(|error| error.code)
    }

    fn ask<T: serde::de::DeserializeOwned>(&mut self, query: Query) -> T {
        Encoding::Json.decode(&self.0.query(&Encoding::Json.encode(&query)).unwrap()).unwrap()
    }

    fn state(&mut self) -> (Cluster, SettingsState) {
        self.ask(Query::State)
    }

    fn settings(&mut self) -> SettingsState {
        let (_, settings) = self.state();
        settings
    }

    /// Begins a trial on server 2, with server 3 as the next tester. `after` must be the number of
    /// the last task. The new task and its version of the settings get the next number.
    fn propose(&mut self, after: u64, value: &str) -> Result<(), u32> {
        let (settings, testers) = ([("a".to_owned(), value.to_owned())].into(), vec![2, 3]);
        self.send(&Command::Order(SettingsCommand::Propose {
            after,
            settings,
            testers,
            author: String::new(),
        }))
    }

    /// Ends a task, and returns the versions that the servers 1 to 3 must then use.
    fn finish(&mut self, job: u64, server: u64, verdict: TaskResult) -> [u64; 3] {
        self.send(&Command::Order(SettingsCommand::Finish { job, server, verdict })).unwrap();
        [1, 2, 3].map(|id| self.settings().version_for(id))
    }

    /// Restarts the only voter, so that it is appointed again.
    fn appoint(&mut self) {
        let (cluster, _) = self.state();
        let position = Position { timeline: cluster.timeline, lsn: Lsn(5) };
        let statement = Statement::Leave(LeaveReport { position, fitness: Fitness::Fit, run: 1 });
        let from = cluster.primary;
        self.send(&Command::State { from, ticket: cluster.ticket(from), statement }).unwrap();
    }
}

#[test]
fn one_job_runs_at_a_time_and_only_its_server_ends_it() {
    let mut machine = Machine::founded();
    assert_eq!(machine.propose(0, &"x".repeat(SETTINGS_BYTES_MAX)), Err(TOO_LARGE));
    machine.propose(0, "first").unwrap();
    assert_eq!(
        machine.send(&Command::Order(SettingsCommand::Restart { after: 1, server: 3 })),
        Err(BUSY)
    );
    // It is server 2's turn, so the result of server 3 is ignored.
    assert_eq!(machine.finish(1, 3, TaskResult::Good), [0, 1, 0]);
    // Server 2 overrides the setting locally, so the trial passes on to server 3.
    assert_eq!(machine.finish(1, 2, TaskResult::Overruled), [0, 1, 1]);
    assert_eq!(machine.finish(1, 3, TaskResult::Good), [1, 1, 1]);
    assert_eq!(machine.propose(0, "made without knowing the first"), Err(BUSY));
    machine.propose(1, "second").unwrap();
    // A late result of task 1 does not end task 2.
    assert_eq!(machine.finish(1, 2, TaskResult::Good), [1, 2, 1]);
    // A new appointment rejects the version on trial.
    machine.appoint();
    assert_eq!(machine.finish(2, 2, TaskResult::Good), [1, 1, 1]);
    assert!(
        machine.ask::<SettingsVersion>(Query::Version(2)).rejection.unwrap().contains("primary")
    );
}

#[test]
fn a_take_over_gets_one_row_that_names_the_replaced_primary() {
    let mut machine = Machine::founded();
    let take_overs = vec![TakeOver {
        id: 1,
        site: "west".into(),
        system: 7,
        timeline: Timeline(102),
        lsn: Lsn::INVALID,
    }];
    let [admitted, present, voters] = [(); 3].map(|()| [2].into());
    let generation = Generation { take_overs, admitted };
    let change = SiteChange::TakeOver { generation, furthest: 2, present, voters };
    machine.send(&Command::Site(change)).unwrap();
    machine.appoint();
    let rows: Vec<Appointment> = machine.ask(Query::History);
    let rows = rows.into_iter().map(|it| [it.reason.to_string(), it.former, it.primary]);
    assert_eq!(Vec::from_iter(rows), [["take-over", "server 1", "server 2"]]);
}

#[test]
fn the_histories_have_limits_but_keep_the_accepted_version() {
    let mut machine = Machine::founded();
    machine.propose(0, "good").unwrap();
    machine.finish(1, 2, TaskResult::Good);
    for _ in 0..2 * APPOINTMENTS_MAX {
        let after = machine.settings().task_number;
        machine.propose(after, "taken back").unwrap();
        machine.appoint();
    }
    assert_eq!(machine.ask::<SettingsVersion>(Query::Version(1)).settings["a"], "good");
    assert_eq!(machine.ask::<Vec<Appointment>>(Query::History).len() as u64, APPOINTMENTS_MAX);
    // The machine has 6 rows besides the two limited histories.
    assert_eq!(machine.0.rows().len() as u64, 6 + VERSIONS_MAX + APPOINTMENTS_MAX);
}

#[test]
fn the_reason_of_an_appointment_is_encoded_as_its_string() {
    let known = "switchover failover restart forced take-over restore upgrade undo";
    for encoding in [Encoding::Json, Encoding::Compact] {
        for text in known.split(' ').chain(["later"]) {
            let bytes = encoding.encode(text);
            let reason: AppointmentReason = encoding.decode(&bytes).unwrap();
            assert_eq!(matches!(reason, AppointmentReason::Unknown(_)), text == "later");
            assert_eq!(encoding.encode(&reason), bytes, "{text}");
        }
    }
}
