//! Simulates WAL archiving in runs with an operator: PostgreSQL's archiver, `restore_command`, and
//! the transfer of segments between servers.
//!
//! A new primary *inherits* the WAL that its predecessor has not archived. The real
//! [`ArchiveBacklog`] decides which files it fetches, archives or gives up. A *review* is one round
//! of this work.
//!
//! A recovery to `latest` follows the archive's history files, and must arrive at the present
//! primary. So a skipped timeline gets a *placeholder*, an empty history file. A *foreign*
//! timeline, which a server outside of the cluster has archived, can lead the recovery astray.

use std::collections::BTreeSet;

use pgraft_failover::{Lsn, Position, ServerId, TAKE_OVER_GAP, Timeline};
use pgraft_supervisor::Gate;
use pgraft_supervisor::archive::{
    ArchiveBacklog, ArchiveStatus, ArchiverStats, PendingLookup, PgWalFolder, WalFile,
    whole_segments,
};
use pgraft_supervisor::keeper::{Event, Observation};

use super::Driver;
use crate::network::{LOG, Message};
use crate::outcome::Property;
use crate::planted_bug::PlantedBug;
use crate::world::World;
use crate::world::archive::{SEGMENT, WalFolder};

/// The files that the archiver takes between two reviews.
const BATCH: usize = 20;
/// How long a backlog may stay the same while the archive works and all servers answer.
const REVIEWS_MAX: u32 = 100;

/// What a primary has in its memory and in `pg_wal`.
#[derive(Default)]
pub(super) struct Archiving {
    timeline: Timeline,
    backlog: ArchiveBacklog,
    pg_wal: WalFolder,
    archiver: ArchiverStats,
    /// PostgreSQL has marked its own segments as ready up to this LSN.
    ready_until: Lsn,
    /// Whether `archive_command` fails for an equal file, too.
    refuses_duplicates: bool,
    /// Whether the archiver hangs at the first own segment, so that the next primary inherits much.
    hangs: bool,
    /// The number of reviews in a row in which the backlog could have shrunk, but has not.
    idle_reviews: u32,
}

impl Driver {
    /// A standby learns how far the primary has archived. A primary archives, and reports that.
    /// The keeper, which makes the server's decisions, sets the gate (replication proxy) to
    /// `Follow` on a standby, and to `Lead` on a primary.
    pub(super) fn advance_archiving(&mut self, world: &mut World) {
        if let Gate::Follow { primary, epoch } = self.keeper.gate() {
            let primary_server = world.server(primary);
            if primary_server.gate == (Gate::Lead { epoch }) && world.reaches(self.id, primary) {
                self.handle(
                    world,
                    Event::Observed(Observation::Archived(primary_server.persistent.archived)),
                );
            }
            // Sometimes a standby removes its old WAL, although that may not be archived yet.
            if world.one_in(30) {
                world.archive.removed.insert(self.id, self.keeper.flushed().lsn);
            }
        } else if self.keeper.gate_leads() && self.postgres.is_some() {
            let others = self.keeper.cluster().into_iter().flat_map(|it| it.members.keys());
            let others = others.copied().filter(|id| *id != self.id).collect();
            self.archiving.review(world, self.id, &others);
            // A deposed primary is one whose commits the operator has given up.
            if self.keeper.takes_commits() && !world.is_deposed(self.id) {
                self.report_archive(world);
            }
        }
    }

    /// Fills the backlog with the unarchived WAL, during the promotion to `timeline`.
    pub(super) fn inherit_unarchived_wal(&mut self, world: &mut World, timeline: Timeline) {
        let wal = self.keeper.wal().clone();
        let state = self.keeper.persistent_state();
        let end = Position { lsn: wal.end().lsn.align_down(SEGMENT), ..wal.end() };
        // The inherited WAL begins where the archive is known to end. If that is unknown, or this
        // era (database) has no base backup yet, the simulation assumes one at `from`.
        let mut from = state.archived.map_or(end, |it| Position { lsn: it.lsn.min(end.lsn), ..it });
        if state.archived.is_none() || !world.archive.backups.contains_key(&state.era) {
            world.archive.backups.insert(state.era, from);
        }
        self.handle(world, Event::Observed(Observation::Archived(Some(from))));
        if world.bug == Some(PlantedBug::NoPlaceholders) {
            // With this bug, no history file is inherited, so no placeholder is archived.
            from.timeline = timeline;
        }
        let mut folder = WalFolder {
            statuses: [(WalFile::History(timeline), ArchiveStatus::Ready)].into(),
            first: world.first_kept(self.id).min(end.lsn),
            timelines: wal.0.iter().map(|it| it.timeline).collect(),
            ..WalFolder::default()
        };
        world.archive.removed.insert(self.id, folder.first);
        let mut backlog = ArchiveBacklog::default();
        let refuses_duplicates = world.one_in(2);
        // With `Timeline(0)`, each history file is archived without a prior lookup.
        let Ok(()) = backlog.inherit(&mut folder, &wal, from, timeline, Timeline(0));
        self.archiving = Archiving {
            timeline,
            backlog,
            pg_wal: folder,
            ready_until: end.lsn,
            refuses_duplicates,
            hangs: world.one_in(3),
            ..Archiving::default()
        };
    }

    /// Reports how far the archive is complete. Sometimes it also adds a foreign timeline to the
    /// archive, and checks that a recovery would still reach this primary.
    fn report_archive(&mut self, world: &mut World) {
        let Archiving { timeline, ref mut backlog, pg_wal: ref folder, .. } = self.archiving;
        let Ok(archived) = backlog
            .advance_archive_end(folder, Position { timeline, lsn: self.keeper.commit_lsn() });
        let is_complete = !backlog.has_inherited() && archived.timeline == timeline;
        // The world has a second model of the archive, with records instead of files, from which
        // restores read. This call fills it. Only WAL that both models have counts as archived.
        let lsn = world.archive_records(self.id, self.keeper.commit_lsn()).lsn.min(archived.lsn);
        self.handle(
            world,
            Event::Observed(Observation::Archived(Some(Position { lsn, ..archived }))),
        );
        let is_newest = world.cluster().is_some_and(|it| it.timeline == timeline);
        if !(is_newest && world.archive_works() && world.reaches_log(self.id) && world.one_in(5)) {
            return;
        }
        // In a take-over, one site goes on without the other, and skips `TAKE_OVER_GAP` timelines.
        // The lost site may still fail over, and write to the same archive.
        let take_over = world.generation(self.id).take_overs.last().map(|it| it.timeline);
        if let Some(first) = take_over
            && world.one_in(20)
        {
            world.fail_over_at_old_site(first - TAKE_OVER_GAP);
        } else if is_complete && world.one_in(50) {
            // Somebody tests a backup, and that server archives the next free timeline.
            world.begin_elsewhere(timeline, world.search_archive(timeline, Timeline(0)).last() + 1);
        }
        // The primary searches for foreign timelines. If it finds one, its status warns, which can
        // excuse a recovery that goes astray.
        let search = world
            .search_archive(timeline, self.keeper.last_taken_timeline().unwrap_or(Timeline(0)));
        if is_complete {
            world.check_recovery(self.id, archived, search.foreign().is_some());
        }
        // The failover state machine learns the timeline above which the next primary must begin.
        // `true` makes a failover skip one more number, which may be taken after this search.
        if let Some(command) =
            self.keeper.archive_timelines_command(search.timeline_to_pass(), true)
        {
            world.mail.send(self.id, LOG, Message::Command(command));
        }
    }
}

impl Archiving {
    /// Archives, fetches missing segments from the `others`, and gives up those that none has. It
    /// checks that the disk does not fill up, and that the backlog does not stand still.
    fn review(&mut self, world: &mut World, id: ServerId, others: &BTreeSet<ServerId>) {
        let old_count = self.backlog.pending().len();
        self.run_archiver(world, id);
        let Ok(()) = self.backlog.on_archiver_stats(&mut self.pg_wal, self.archiver);
        let Ok(_) = self.backlog.make_room(&mut self.pg_wal);
        let answering = Vec::from_iter(others.iter().filter(|it| world.reaches(id, **it)));
        answering.iter().for_each(|from| self.fetch(world, **from));
        if self.pg_wal.free_bytes() == Ok(0) {
            world.violate(Property::InheritedWalFits, &format!("the disk of server {id} is full"));
        }
        self.backlog.give_up_missing(others);
        self.look_up(world, id);
        // The own history file cannot be archived if another server has used its number. The
        // status reports that, so it does not count as an unnoticed standstill.
        let can_progress = world.archive_works()
            && answering.len() == others.len()
            && self.archiver.last_failed != Some(WalFile::History(self.timeline));
        let is_idle = can_progress && old_count > 0 && old_count == self.backlog.pending().len();
        self.idle_reviews = if is_idle { self.idle_reviews + 1 } else { 0 };
        if self.idle_reviews > REVIEWS_MAX {
            world.violate(Property::ArchiveLeads, &format!("server {id} keeps {:?}", self.backlog));
        }
    }

    fn run_archiver(&mut self, world: &mut World, id: ServerId) {
        for name in whole_segments(&world.data(id).wal(), self.ready_until, SEGMENT) {
            self.pg_wal.statuses.insert(name, ArchiveStatus::Ready);
            self.ready_until += SEGMENT;
        }
        for _ in 0..BATCH {
            let Some(name) = self.pg_wal.next_ready() else { return };
            let is_segment = name.lsn().is_some();
            if self.hangs && is_segment && !self.backlog.has_inherited() {
                return;
            }
            let content = world.content(id, name);
            let in_archive = world.archive.files.get(&name);
            if !world.archive_works()
                || in_archive.is_some_and(|it| self.refuses_duplicates || *it != content)
            {
                self.archiver.failed_count += 1;
                self.archiver.last_failed = Some(name);
                return;
            }
            world.archive.files.insert(name, content);
            self.pg_wal.statuses.insert(name, ArchiveStatus::Done);
            self.archiver.archived_count += 1;
        }
    }

    /// Asks another server for the segments that this one lacks, as far as the disk has room.
    fn fetch(&mut self, world: &World, from: ServerId) {
        let Ok(room) = self.backlog.fetchable_segments(&self.pg_wal);
        let room = if world.bug == Some(PlantedBug::FetchesAll) { usize::MAX } else { room };
        for name in Vec::from_iter(self.backlog.lacking(from).take(room)) {
            let data = world.server(from).data.as_ref();
            if data.is_some_and(|it| name.is_whole_in(&it.wal(), SEGMENT))
                && name.lsn().is_some_and(|lsn| lsn >= world.first_kept(from))
            {
                self.pg_wal.fetched.insert(name);
            }
            let Ok(()) = self.backlog.on_fetch_result(&mut self.pg_wal, name, from);
        }
    }

    /// Looks in the archive for the files that this server cannot archive. If one is given up, the
    /// operator takes a new base backup.
    fn look_up(&mut self, world: &mut World, id: ServerId) {
        while let Some(PendingLookup { name, needs_lookup }) = self.backlog.next_lookup() {
            let in_archive = world.archive.files.get(&name);
            // A history file, which has no LSN, need only exist. A segment must be equal.
            let is_found = needs_lookup
                && world.archive_works()
                && in_archive
                    .is_some_and(|it| name.lsn().is_none() || *it == world.content(id, name));
            let loss = self.backlog.give_up_reason(name);
            if !is_found && loss.is_some() && world.bug != Some(PlantedBug::GapUnreported) {
                world.trace(format_args!("server {id} gives up {name:?}: {loss:?}"));
                let era = world.server(id).persistent.era;
                let end = world.data(id).end();
                world.archive.backups.insert(era, end);
            }
            let Ok(()) = self.backlog.on_lookup_result(&mut self.pg_wal, name, is_found);
        }
    }
}
