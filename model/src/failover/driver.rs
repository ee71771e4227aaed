//! Models the I/O around the real supervisor, which implements one server's part of the failover
//! protocol. This file starts a server, applies the supervisor's effects, performs its tasks, such
//! as a promotion or a rewind, and injects the faults of disks.
//!
//! - The *gate* is the server's replication proxy. A *run* is one start of a server, and an *epoch*
//!   is one choice of a primary. An *era* is one database of the cluster.
//! - `data` is the data directory. Its WAL is a list of records, and an LSN is a number of records.
//! - `contents` is stored outside of it, and says whether it has all commits that the server has
//!   confirmed. With `None`, the server is *blank*: it does not count in a failover.
//! - `lost` is set after damage to the WAL. It has the flush position that the server `remembered`,
//!   whether that `is_exact`, and the records whose changes are in the `tables`.
//! - A primary admits clients for `lease_ms`. A standby serves linearizable reads for
//!   `read_lease_ms`, and its primary must honour such leases for `granted_lease_ms`.
//!
//! Each branch for a `PlantedBug` is wrong on purpose, to prove that the checker finds the error.

use pgraft_failover::{Lsn, Position, ServerId};
use pgraft_model_postgres::Data;
use pgraft_supervisor::reads::{LeaseHolder, READ_INDEX_MS};
use pgraft_supervisor::{
    Contents, Effects, Gate, Input, RunStart, Supervisor, SupervisorConfig, Task, WalDamage,
    release,
};

use super::planted_bug::PlantedBug;
use super::server::{LostWal, Release, Server};
use super::world::{Crash, FAILOVER_AFTER_MS, Scope, World, sender};

impl World {
    /// Performs the server's pending task. A task that stops PostgreSQL ends with a new start.
    pub(super) fn finish_task(&mut self, scope: &Scope, id: ServerId) {
        let server = self.server_mut(id);
        let Some(task) = server.task.take() else { return };
        match task {
            Task::ReadWal => {
                // Only a planted bug sets `read_early`. A server notices damage if its WAL ends
                // before the remembered position. If that is exact, it has confirmed nothing later
                // (`Before`). Otherwise it may have confirmed any position (`Unbounded`).
                let wal = server.read_early.take().unwrap_or_else(|| server.wal());
                let input = match server.lost.filter(|lost| wal.end() < lost.remembered) {
                    Some(_) if scope.bug == Some(PlantedBug::DamageIsEnd) => Input::WalRead(wal),
                    Some(lost)
                        if lost.is_exact || scope.bug == Some(PlantedBug::OldNoteTrusted) =>
                    {
                        Input::WalDamaged(wal, WalDamage::Before(lost.remembered))
                    }
                    Some(_) => Input::WalDamaged(wal, WalDamage::Unbounded),
                    None => Input::WalRead(wal),
                };
                return self.step(scope, id, input);
            }
            Task::Promote(timeline) => {
                // The promotion's record contains the server's id, so that rival ones differ.
                server.append(timeline, id);
                let began_with = server.records().to_vec();
                let wal = server.wal();
                self.step(scope, id, Input::Promoted(wal));
                if let Gate::Lead { epoch } = self.server(id).gate {
                    self.epochs.entry(epoch).or_default().began_with = began_with;
                }
                return;
            }
            Task::Checkpoint => {
                server.is_checkpointed = scope.bug != Some(PlantedBug::NoCheckpoint);
                return self.step(scope, id, Input::Checkpointed);
            }
            Task::RefuseForeignDirectory | Task::RefuseForeignWal => return,
            Task::PrepareShutdown => return self.step(scope, id, Input::Prepared),
            Task::Drain => return self.step(scope, id, Input::Drained),
            // A hand-over to itself is a plain restart.
            Task::HandOver(to) if to == id => {}
            Task::HandOver(_) => {
                let Gate::Lead { epoch } = server.gate else { unreachable!("only a primary does") };
                self.handed_over = Some(epoch);
            }
            Task::Restart => {}
            Task::InitDb => server.data = Some(Data::create(server.run)),
            Task::BaseBackup(from) | Task::Rewind(from) => {
                let lost_before = server.lost;
                self.resync(id, from, task);
                let server = self.server_mut(id);
                // With this bug, the tables keep changes that the new WAL lacks.
                if scope.bug == Some(PlantedBug::TablesKept)
                    && server.lost.is_none()
                    && let Some(lost) = lost_before
                    && server.data.as_ref().is_some_and(|data| !data.contains(lost.tables))
                {
                    server.lost = Some(lost);
                }
            }
        }
        self.start(scope, id);
    }

    /// Takes a base backup, or rewinds. The data directory is lost if the source cannot be reached,
    /// or is no primary any more.
    fn resync(&mut self, id: ServerId, from: ServerId, task: Task) {
        let source = self.server(from).clone();
        let is_reached = self.line.connects(id, from);
        let server = self.server_mut(id);
        // The data on a disk that was not mounted is given up, with all its commits.
        if server.unmounted.is_some() {
            server.unmounted = None;
            server.contents = None;
        }
        // A base backup ends the damage. In a failover, the server still counts with its old flush
        // position if that is exact. Otherwise it is blank.
        if let (Task::BaseBackup(_), Some(lost)) = (task, server.lost) {
            server.lost = None;
            server.contents = match server.contents {
                Some(contents) if lost.is_exact => Some(contents.given_up(lost.remembered)),
                _ => None,
            };
        }
        let is_primary = source.era == server.era && matches!(source.gate, Gate::Lead { .. });
        let from = if is_reached && is_primary { source.data } else { None };
        match (task, &mut server.data, from) {
            (Task::Rewind(_), Some(data), Some(from)) if source.is_checkpointed => {
                data.rewind_to(&from)
            }
            // `pg_rewind` does nothing before the first checkpoint of a promoted source.
            (Task::Rewind(_), _, Some(_)) => {}
            // This is a base backup, or a failure, in which `from` is `None`.
            (_, data, from) => *data = from,
        }
    }

    /// Restarts the server without its last record, or with an empty disk.
    pub(super) fn restore(&mut self, scope: &Scope, id: ServerId, is_empty: bool) {
        let server = self.server_mut(id);
        if !is_empty && let Some(data) = &mut server.data {
            data.records.pop();
        } else {
            server.data = None;
        }
        match scope.bug {
            Some(PlantedBug::PrimaryContinues) if server.lease_ms > 0 && !is_empty => return,
            Some(PlantedBug::NeverBlank) if !is_empty => {}
            _ => server.contents = None,
        }
        // Server 0 bootstraps the cluster. With this bug, it does so again.
        if scope.bug == Some(PlantedBug::FoundedAgain) && is_empty && id == 0 {
            self.cluster = None;
            self.commands.clear();
        }
        self.start(scope, id);
    }

    /// Damages a record, and restarts the server. With records 1 to 5, a kill leaves 1 to 4
    /// readable, and the server remembers 5. A power cut leaves 1 to 3, and the server remembers
    /// only 4, although it may have confirmed 5. In both cases, the tables reflect all five.
    pub(super) fn damage(&mut self, scope: &Scope, id: ServerId, crash: Crash) {
        let is_exact = crash == Crash::Kill;
        let server = self.server_mut(id);
        let data = server.data.as_mut().expect("it has records");
        let tables = data.all();
        data.records.truncate(data.records.len() - usize::from(!is_exact));
        server.lost = Some(LostWal { tables, remembered: data.end(), is_exact });
        data.records.pop();
        self.start(scope, id);
    }

    /// The server starts without its disk, or again with it.
    pub(super) fn remount(&mut self, scope: &Scope, id: ServerId) {
        let server = self.server_mut(id);
        std::mem::swap(&mut server.data, &mut server.unmounted);
        self.start(scope, id);
    }

    /// Performs the next step of a *release*, which turns the primary into an ordinary server. The
    /// first call stops it. The second makes it the only voter, so that no other server can be
    /// appointed. If one has been appointed between the calls, the server starts again instead.
    pub(super) fn release(&mut self, scope: &Scope, id: ServerId) {
        let server = self.server_mut(id);
        if let Gate::Lead { epoch } = server.gate {
            (server.supervisor, server.task, server.gate, server.lease_ms) = Default::default();
            server.release = Some(Release { epoch, is_complete: false });
            self.handed_over = Some(epoch);
            return;
        }
        let Release { epoch, .. } = server.release.expect("it has stopped");
        match self.cluster.as_ref().and_then(|cluster| release::last_command(cluster, epoch)) {
            Some(command) => self.apply(scope, command),
            None => return self.start(scope, id),
        }
        self.server_mut(id).release = Some(Release { epoch, is_complete: true });
    }

    /// Begins a new run, which keeps only what is on disk. An interrupted rewind ruins the data.
    pub(super) fn start(&mut self, scope: &Scope, id: ServerId) {
        let cluster = self.cluster.clone();
        let server = self.server_mut(id);
        if matches!(server.task, Some(Task::Rewind(_))) {
            server.data = None;
        }
        self.switch_era(scope, id);
        let server = self.server_mut(id);
        let era = server.era;
        let era_folders = std::mem::take(&mut server.era_folders);
        let system = server.system();
        let contents = server.contents;
        let run = server.run + 1;
        let data = server.data.take();
        let unmounted = server.unmounted.take();
        let voters = (0..scope.voters).collect();
        let config =
            SupervisorConfig { id, founder: 0, voters, failover_after_ms: FAILOVER_AFTER_MS };
        let granted_lease_ms =
            if scope.bug == Some(PlantedBug::LoanForgotten) { 0 } else { server.granted_lease_ms };
        let start = RunStart {
            read_lease_ms: granted_lease_ms,
            run,
            system_id: system,
            contents: match contents {
                Some(contents) if unmounted.is_none() => contents,
                _ => Contents::Blank,
            },
            // Whether the previous run has created the database: `InitDb` uses the number of its
            // run as the system identifier.
            is_created: system == Some(server.run),
            consistent_at: Position::default(),
            cluster,
        };
        let (supervisor, effects) = Supervisor::start(config, start);
        let supervisor = Some(supervisor);
        *server = Server {
            era,
            era_folders,
            data,
            lost: server.lost,
            unmounted,
            contents,
            run,
            supervisor,
            granted_lease_ms,
            ..Server::default()
        };
        self.carry_out(scope, id, effects);
        if scope.bug == Some(PlantedBug::OpenAtStart) {
            // Any lease above 0 admits clients.
            self.server_mut(id).lease_ms = 1;
        }
    }

    /// A standby asks for a read lease or a read index, and gets the primary's reply at once.
    pub(super) fn request_read_lease(&mut self, scope: &Scope, id: ServerId) {
        let server = self.server(id);
        let Gate::Follow { primary, epoch } = server.gate else { return };
        let run = server.run;
        let is_assumed = scope.bug == Some(PlantedBug::ReplayAssumed);
        let replayed = if is_assumed { server.records().len() } else { server.replayed };
        if self.server(primary).gate != (Gate::Lead { epoch }) {
            return;
        }
        self.step(scope, id, Input::Replayed(id, Lsn(replayed as u64)));
        // The number of acknowledged records serves as the clock. The supervisor returns this time
        // as `fresh_as_of` once it has replayed the read index. The checker then knows how many
        // records the standby must have.
        let at = self.acknowledged().len() as u64;
        self.step(scope, id, Input::RequestingLease { at, declines_lease: scope.declines_lease });
        let request =
            self.server(id).supervisor.as_ref().map(Supervisor::lease_request).unwrap_or_default();
        let holder = LeaseHolder { server: id, connection: run };
        let effects = self.step_supervisor(primary, Input::LeaseRequested(holder, request));
        let mut grant = effects.lease_grant.expect("a primary answers");
        if scope.bug == Some(PlantedBug::IndexWithoutLease) {
            grant.ms = grant.ms.max(READ_INDEX_MS);
        }
        self.carry_out(scope, primary, effects);
        self.step(scope, id, Input::LeaseGranted { grant, age_ms: 0 });
    }

    pub(super) fn step_supervisor(&mut self, id: ServerId, input: Input) -> Effects {
        self.server_mut(id).supervisor.as_mut().map(|it| it.step(input)).unwrap_or_default()
    }

    pub(super) fn step(&mut self, scope: &Scope, id: ServerId, input: Input) {
        let effects = self.step_supervisor(id, input);
        self.carry_out(scope, id, effects);
    }

    /// Applies the effects of one step. Outside of random walks, a quick task ends in the same
    /// step, which keeps the number of states small.
    pub(super) fn carry_out(&mut self, scope: &Scope, id: ServerId, effects: Effects) {
        let Effects { gate, lease_ms, is_readable, confirmed, contents, task, command, .. } =
            effects;
        let server = self.server_mut(id);
        if scope.bug == Some(PlantedBug::ReadBeforeClosing) && task == Some(Task::ReadWal) {
            server.read_early = Some(server.wal());
        }
        // With that bug, the gate stays open until the task ends.
        if server.read_early.is_none() {
            server.gate = gate;
        }
        server.lease_ms = match scope.bug {
            Some(PlantedBug::LongLease) => server.lease_ms.max(2 * lease_ms),
            _ => lease_ms,
        };
        server.is_readable = is_readable || scope.bug == Some(PlantedBug::OpenWhenFollowing);
        server.read_lease_ms = effects.fresh_ms;
        server.granted_lease_ms = effects.read_lease_ms.unwrap_or(server.granted_lease_ms);
        server.read_index = usize::try_from(effects.fresh_as_of).expect("it was a length");
        server.contents = contents.or(server.contents);
        server.task = task.or(server.task);
        let is_quick = server.read_early.is_none()
            && matches!(
                task,
                Some(
                    Task::ReadWal
                        | Task::Checkpoint
                        | Task::PrepareShutdown
                        | Task::Drain
                        | Task::Restart
                )
            );
        if let Some(confirmed) = confirmed {
            self.acknowledge(id, confirmed.lsn);
        }
        if let Gate::Lead { epoch } = gate
            && lease_ms > 0
        {
            // Clients can read all that the primary began with, so it must not be lost either.
            let began_with = self.epochs.get(&epoch).map_or(0, |epoch| epoch.began_with.len());
            self.acknowledge(id, Lsn(began_with as u64));
        }
        // Record what a standby's clients can see, which later primaries must keep.
        self.note_shown(scope, id);
        if let Some(command) = command.filter(|command| !self.commands.contains(command)) {
            self.commands.push(command);
            // The order in which they were sent does not matter.
            self.commands.sort_by_key(sender);
        }
        if is_quick && !scope.is_walk {
            self.finish_task(scope, id);
        }
    }
}
