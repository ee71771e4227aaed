//! The decisions of `pgraft failover restart`, which restarts PostgreSQL on one server at a time:
//! when to wait, when to restart the next server, and when to stop. [`RestartRound`] chooses the
//! order. The caller does all I/O, and reads the clock.
//!
//! All servers must work before each restart. Only an asynchronous standby (the role `copy`) is
//! skipped after a short time, because commits do not depend on it.

use std::collections::BTreeMap;
use std::time::Duration;

use pgraft_run_types::control::Request;
use pgraft_run_types::status::{Overview, Role, ServerStatus, SettingsStatus, WalStatus};
use pgraft_supervisor::restart::{RestartAction, RestartRound};

use crate::link::status::restart_statuses;

/// How long to wait for a server that does not answer, and for an asynchronous standby.
const SILENCE_TIME: Duration = Duration::from_secs(5);
/// How long to wait before the first restart for a server that answers, but does not work.
const FIRST_TIME: Duration = Duration::from_secs(30);
/// How long to wait for such a server after each restart.
const RETURN_TIME: Duration = Duration::from_mins(15);

/// What the caller does before it asks again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RollingAction {
    /// It asks again at once.
    Ask,
    /// It pauses, and shows the text, if any.
    Wait(Option<String>),
    /// It shows the text, carries the request out, and sets its clock to zero.
    Restart(Request, String),
    /// It shows this result, and ends.
    Finish(String),
}

/// One run of the command.
#[derive(Debug, Default)]
pub struct RollingRestart {
    only_pending: bool,
    /// `None` until all servers have worked.
    round: Option<RestartRound>,
    restarted: Vec<RestartedServer>,
    wait: Wait,
}

#[derive(Debug)]
struct RestartedServer {
    id: u64,
    name: String,
}

/// The state of the wait from one restart until all servers work.
#[derive(Debug, Default)]
struct Wait {
    /// Whether all servers worked in the last answer, so that the next question is for their
    /// pending restarts.
    asks_pending: bool,
    /// When each server has last answered, by its id. A busy one can miss a question.
    heard: BTreeMap<u64, Duration>,
    /// The server that was last reported as late.
    told: Option<u64>,
}

impl RollingRestart {
    /// With `only_pending`, a server restarts only if this changes or repairs its settings.
    pub fn new(only_pending: bool) -> RollingRestart {
        RollingRestart { only_pending, ..RollingRestart::default() }
    }

    /// The request whose answer [`advance`](Self::advance) needs.
    pub fn question(&self) -> Request {
        if self.wait.asks_pending { Request::Pending } else { Request::Servers }
    }

    /// The names of the servers, in the order of their restarts.
    pub fn restarted(&self) -> Vec<&str> {
        self.restarted.iter().map(|server| server.name.as_str()).collect()
    }

    /// Decides the next action from the answer to [`question`](Self::question). `now` is the time
    /// since the beginning, or since the last restart.
    ///
    /// # Errors
    /// The reason why no further server may restart.
    pub fn advance(&mut self, overview: &Overview, now: Duration) -> Result<RollingAction, String> {
        let limit = if self.round.is_none() { FIRST_TIME } else { RETURN_TIME };
        if let Some(action) = self.wait.advance(overview, now, limit)? {
            return Ok(action);
        }
        let find = |id| overview.servers.iter().find(|it| it.id == id);
        // `failed` says that the cluster's accepted settings do not work on a server. If its
        // restart has not repaired that, the round stops.
        let last = self.restarted.last().and_then(|server| find(server.id));
        if let Some(ServerStatus { name, settings: SettingsStatus { failed: true, .. }, .. }) = last
        {
            return Err(format!("{name} has older settings; see `pgraft config show --diff`"));
        }
        // These servers restart in any case. The round adds those that have a pending restart.
        let due = overview.servers.iter().filter(|it| !self.only_pending || it.settings.failed);
        let round =
            self.round.get_or_insert_with(|| RestartRound::new(due.map(|it| it.id).collect()));
        let next =
            round.next(&restart_statuses(overview)).and_then(|(id, step)| Some((find(id)?, step)));
        let Some((server, step)) = next else {
            return Ok(RollingAction::Finish(final_message(overview)));
        };
        let name = &server.name;
        let pending = server.postgres.pending_restart.join(", ");
        let (request, how) = match step {
            RestartAction::Restart => (Request::Restart(name.clone()), ""),
            RestartAction::Switchover => {
                (Request::Switch { to: None, wait: true }, " with a switchover")
            }
            RestartAction::GiveUp => {
                return Err(format!("a restart of {name} has not changed {pending}; see its log"));
            }
        };
        self.restarted.push(RestartedServer { id: server.id, name: name.clone() });
        self.wait = Wait::default();
        let why = if pending.is_empty() { pending } else { format!(", for {pending}") };
        let text = format!("restarting the {} {name}{how}{why}", server.role.name());
        Ok(RollingAction::Restart(request, text))
    }
}

impl Wait {
    /// `None` if all servers work, and have said what is pending.
    fn advance(
        &mut self,
        overview: &Overview,
        now: Duration,
        limit: Duration,
    ) -> Result<Option<RollingAction>, String> {
        // A server that does not answer has the role `Unknown`.
        let answering = overview.servers.iter().filter(|it| it.role != Role::Unknown);
        self.heard.extend(answering.map(|it| (it.id, now)));
        let has_asked = self.asks_pending;
        let is_late = now > SILENCE_TIME;
        let unready =
            overview.servers.iter().zip(restart_statuses(overview)).filter(|(it, seen)| {
                // A standby with fresh reads that lacks commits cannot serve reads yet. Waiting for
                // it leaves readers a standby while the next one restarts. But one that cannot keep
                // up must not stop the round.
                let is_stale = it.wal.fresh == Some(false) && !is_late;
                let is_given_up = it.membership.copy && (it.role == Role::Unknown || is_late);
                // The version is 0 if PostgreSQL itself has not answered.
                let is_pending_unknown = has_asked && it.postgres.version == 0;
                (!seen.works || is_stale || is_pending_unknown) && !is_given_up
            });
        // Report a server that only catches up last (`false` sorts first), because it can be held
        // up by another one that does not work.
        let unready = unready.min_by_key(|(it, _)| it.wal.catches_up);
        self.asks_pending = unready.is_none();
        let Some((server, _)) = unready else {
            return Ok((!has_asked).then_some(RollingAction::Ask));
        };
        let ServerStatus { id, name, role, note, wal: WalStatus { catches_up, .. }, .. } = server;
        let is_only_behind = *catches_up && note.is_empty();
        let state = if is_only_behind {
            "it catches up"
        } else if note.is_empty() {
            role.name()
        } else {
            note.as_str()
        };
        if now > limit && is_only_behind {
            return Err(format!("{name} has not caught up with the primary; try again later"));
        }
        let last_heard = self.heard.get(id).copied().unwrap_or_default();
        if now > limit || now > last_heard + SILENCE_TIME {
            return Err(format!("{name} does not work ({state}); repair or remove it first"));
        }
        let must_report = is_late && self.told != Some(*id);
        if must_report {
            self.told = Some(*id);
        }
        Ok(Some(RollingAction::Wait(must_report.then(|| format!("waiting for {name} ({state})")))))
    }
}

fn final_message(overview: &Overview) -> String {
    let unready = overview
        .servers
        .iter()
        .zip(restart_statuses(overview))
        .filter(|(it, seen)| it.membership.copy && !seen.works);
    match Vec::from_iter(unready.map(|(it, _)| it.name.as_str())).join(", ").as_str() {
        "" => "all servers work, and no restart is pending".to_owned(),
        names => format!(
            "these copies do not work, and may still need a restart: {names}\nall other servers \
             work, and no restart is pending there"
        ),
    }
}

#[cfg(test)]
mod tests {
    use pgraft_failover::Timeline;

    use super::*;

    /// The primary a and the standbys b and c work, until `change` is applied to c.
    fn servers(change: fn(&mut ServerStatus)) -> Overview {
        let all = [(1, "a", Role::Primary), (2, "b", Role::Standby), (3, "c", Role::Standby)];
        let mut servers = all.map(|(id, name, role)| {
            let mut it =
                ServerStatus { id, name: name.to_owned(), role, ..ServerStatus::default() };
            (it.membership.voter, it.open, it.health.fit, it.postgres.version) =
                (true, true, true, 170_000);
            it.wal.timeline = Some(Timeline(2));
            it
        });
        change(&mut servers[2]);
        Overview { servers: servers.into(), ..Overview::default() }
    }

    /// The text of the first action that is not a question; empty for a silent wait. The tests
    /// choose `seconds` around the three limits: 5, 30 and 900.
    fn at(rolling: &mut RollingRestart, seconds: u64, change: fn(&mut ServerStatus)) -> String {
        let question = rolling.question();
        match rolling.advance(&servers(change), Duration::from_secs(seconds)) {
            Ok(RollingAction::Ask) => at(rolling, seconds, change),
            Ok(RollingAction::Wait(text)) => text.unwrap_or_default(),
            Ok(RollingAction::Restart(_, text) | RollingAction::Finish(text)) => {
                assert_eq!(question, Request::Pending);
                text
            }
            Err(why) => format!("stop: {why}"),
        }
    }

    #[test]
    fn each_server_restarts_when_the_last_one_works_again() {
        let rolling = &mut RollingRestart::new(false);
        assert_eq!(at(rolling, 0, |_| {}), "restarting the standby b");
        assert_eq!(at(rolling, 0, |_| {}), "restarting the standby c");
        assert_eq!(at(rolling, 1, |c| c.postgres.version = 0), "");
        let late = [6, 900].map(|seconds| at(rolling, seconds, |c| c.health.fit = false));
        assert_eq!(late, ["waiting for c (standby)", ""]);
        assert_eq!(at(rolling, 900, |_| {}), "restarting the primary a with a switchover");
        assert_eq!(
            at(rolling, 6, |c| c.wal.timeline = Some(Timeline(1))),
            "waiting for c (standby)"
        );
        assert_eq!(at(rolling, 0, |_| {}), "all servers work, and no restart is pending");
        assert_eq!(rolling.restarted(), ["b", "c", "a"]);
    }

    #[test]
    fn a_voter_that_stays_silent_or_closed_stops_the_round() {
        let rolling = &mut RollingRestart::new(false);
        // c last answers at 4 s, so its silence is too long after 9 s.
        assert_eq!(at(rolling, 4, |c| c.open = false), "");
        assert!(at(rolling, 9, |c| c.role = Role::Unknown).starts_with("waiting for c"));
        assert!(at(rolling, 10, |c| c.role = Role::Unknown).starts_with("stop: c does not work"));
        assert!(at(rolling, 31, |c| c.open = false).starts_with("stop: c does not work"));
        assert!(
            at(rolling, 31, |c| c.wal.catches_up = true).starts_with("stop: c has not caught up")
        );
    }

    #[test]
    fn a_copy_and_a_stale_standby_get_only_a_short_time() {
        let first = |seconds, change| at(&mut RollingRestart::new(true), seconds, change);
        let closed: fn(&mut ServerStatus) = |c| (c.membership.copy, c.open) = (true, false);
        assert_eq!([first(4, closed), first(4, |c| c.wal.fresh = Some(false))], ["", ""]);
        assert!(first(6, closed).contains("may still need a restart: c\n"));
        assert_eq!(
            first(6, |c| (c.membership.copy, c.wal.timeline) = (true, Some(Timeline(1)))),
            first(6, closed)
        );
        assert!(first(6, |c| c.wal.fresh = Some(false)).starts_with("all servers work"));
        let silent =
            first(0, |c| (c.membership.copy, c.open, c.role) = (true, false, Role::Unknown));
        assert_eq!(silent, first(6, closed));
    }

    #[test]
    fn a_restart_without_its_effect_stops_the_round() {
        let twice = |change: fn(&mut ServerStatus)| {
            let rolling = &mut RollingRestart::new(true);
            [(); 2].map(|()| at(rolling, 0, change)).join("; ")
        };
        let failed = twice(|c| c.settings.failed = true);
        assert!(failed.starts_with("restarting the standby c; stop: c has older"), "{failed}");
        let pending = twice(|c| c.postgres.pending_restart = vec!["port".to_owned()]);
        assert!(pending.contains("c, for port; stop: a restart of c has not changed port"));
    }
}
