//! Queries. They run in read-only instances on a snapshot of state.db and do not block the writer.
//! The engine's pool of instances limits how many run at the same time.

pub(crate) mod listing;
pub(crate) mod rehearsal;
pub(crate) mod table_snapshot;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use pgraft_layout::Layout;
use pgraft_replica::Index;
use pgraft_store::{AllTotals, Meta, ReadTables, StateReader, Totals};

use crate::command::change::Sha256Bytes;
use crate::command::fields::Malformed;
use crate::fault::Fault;
use crate::guest::call::{Call, CallRights};
use crate::guest::interface::{Caller, Context, GuestCommand, GuestOutcome, Manifest};
use crate::guest::module::Module;
use crate::guest::verdict::{self, CheckedOutcome, query_outcome};
use crate::guest::{self, KeptInstance, Returned};
use crate::host_rows::events::{self, KeptEvent};
use crate::host_rows::registration::Registration;
use crate::host_rows::{blobs, registry, rows};
use crate::limits::{HOST, Limits, NAME_BYTES_MAX, PAGE_ROWS_MAX, QUERY_FUEL};
use crate::modules::LoadedModules;
use crate::rejection::{HostCode, Outcome, rejected};
use crate::tables::{Tables, saved_rows};

/// The result of a query or check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryResult {
    /// Applied index of the snapshot that was read.
    pub index: Index,
    /// The machine's answer, or a rejection.
    pub outcome: Outcome,
}

/// Information about one machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Name of the machine.
    pub name: String,
    /// The manifest of its module, if the module is loaded.
    pub manifest: Option<Manifest>,
    /// Number of rows.
    pub rows: u64,
    /// Bytes of the keys and values of all rows.
    pub bytes: u64,
    /// The machine's registration.
    pub row: Registration,
    /// The description of its tables, if its module has one.
    pub layout: Option<Arc<Layout>>,
    /// Bytes of the kept copy.
    pub copy_bytes: u64,
    /// The time of its timer, Unix milliseconds.
    pub wake_ms: Option<u64>,
}

/// Answers queries on one database connection, one at a time.
pub struct Querier {
    pub(crate) modules: Arc<LoadedModules>,
    pub(crate) reader: Option<StateReader>,
    stop: Option<Arc<AtomicBool>>,
    /// The snapshot that stays open for the next query.
    open: Option<OpenSnapshot>,
    keeps_open: bool,
}

/// The position of an open snapshot, and the machine that was called last.
struct OpenSnapshot {
    meta: Meta,
    called: Option<(Arc<Module>, CallRights)>,
    /// The instance of that machine, if it can answer the next query, too.
    instance: Kept,
}

type Kept = Option<KeptInstance>;

impl Querier {
    /// Creates a querier that owns the connection `reader`.
    ///
    /// # Errors
    /// None at present.
    pub fn open(modules: Arc<LoadedModules>, reader: StateReader) -> Result<Querier, Fault> {
        Ok(Querier { modules, reader: Some(reader), stop: None, open: None, keeps_open: false })
    }

    /// From now on, each query leaves its snapshot open for the next one. Closes a snapshot that
    /// does not contain the entry `index`. Call [`Querier::close_snapshot`] when no query follows:
    /// an open snapshot lets the WAL grow.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn reuse_snapshot(&mut self, index: Index) -> Result<(), Fault> {
        self.keeps_open = true;
        match &self.open {
            Some(open) if open.meta.applied < index => self.close_snapshot(),
            _ => Ok(()),
        }
    }

    /// Closes the snapshot that was kept open, if there is one.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn close_snapshot(&mut self) -> Result<(), Fault> {
        self.open = None;
        self.end()
    }

    /// From now on, calls end when `stop` becomes true. The caller sets it when the client
    /// no longer waits.
    pub fn stop_when(&mut self, stop: Arc<AtomicBool>) {
        self.stop = Some(stop);
    }

    /// Runs a query on the open snapshot ([`Querier::reuse_snapshot`]), or else on the newest
    /// committed state. A small query takes about 25 us.
    ///
    /// # Errors
    /// When this node fails. The querier must not be used again then.
    pub fn query(
        &mut self,
        machine: &str,
        principal: &str,
        request: &[u8],
    ) -> Result<QueryResult, Fault> {
        tracing::trace!(machine, principal, "query");
        self.ask(machine, |module, call, context, kept| {
            // Reuse an instance only if its module came with the program (`component` is set).
            // Other modules might keep data in their memory between calls.
            let (call, returned) = match crate::is_built_in(machine) && module.component.is_some() {
                true => guest::query_in(kept, module, call, QUERY_FUEL, context, request),
                false => guest::query(module, call, QUERY_FUEL, context, request),
            };
            (call, returned.map(verdict::outcome))
        })
    }

    /// Runs a query on the rows of a built-in machine, with another module and the default limits.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn query_with(
        &mut self,
        sha256: &Sha256Bytes,
        machine: &str,
        request: &[u8],
    ) -> Result<QueryResult, Fault> {
        self.close_snapshot()?;
        let meta = self.reader.as_mut().expect("not used again after a fault").begin()?;
        let rights =
            registry::fixed_id(machine).map(|id| CallRights::new(id, machine, Limits::DEFAULT));
        let called = self.modules.module(sha256).zip(rights);
        self.open = Some(OpenSnapshot { meta, called, instance: None });
        let result = self.query(machine, "", request)?;
        self.close_snapshot()?;
        Ok(result)
    }

    /// Asks a machine whether it would accept a command, before the command enters the log. `Ok` is
    /// no guarantee: the state can change before the command is applied.
    ///
    /// The machine gets the time of the last entry. If it refuses, and `now_ms` is given, it is
    /// asked again with that time, on the same snapshot. So a replay of the log can confirm each
    /// refusal, although the log does not contain `now_ms`.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn check(
        &mut self,
        machine: &str,
        principal: &str,
        payload: &[u8],
        now_ms: Option<u64>,
    ) -> Result<QueryResult, Fault> {
        let kept_open = std::mem::replace(&mut self.keeps_open, true);
        let mut check_at = |time_ms: u64| {
            self.ask(machine, |module, call, context, kept| {
                *kept = None;
                let context = Context { time_ms: time_ms.max(context.time_ms), ..context };
                let caller = Caller { principal, session: 0, seq: 0 };
                let command = GuestCommand { caller, payload };
                let (call, returned) = guest::check(module, call, QUERY_FUEL, context, command);
                (call, returned.map(|accepted| verdict::outcome(accepted.map(|()| Vec::new()))))
            })
        };
        let answer = check_at(0)?;
        let is_refused =
            answer.outcome.as_ref().is_err_and(|why| crate::is_caused_by_module(why.code));
        let answer = now_ms.filter(|_| is_refused).map_or(Ok(answer), check_at)?;
        self.keeps_open = kept_open;
        if !kept_open {
            self.close_snapshot()?;
        }
        Ok(answer)
    }

    /// Runs a command like a query, without the log. This is for commands that change nothing.
    /// Others are rejected with [`HostCode::ReadOnly`].
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn evaluate(
        &mut self,
        machine: &str,
        principal: &str,
        payload: &[u8],
    ) -> Result<QueryResult, Fault> {
        let caller = Caller { principal, session: 0, seq: 0 };
        self.ask(machine, |module, call, context, kept| {
            *kept = None;
            let commands = [GuestCommand { caller, payload }];
            let (call, returned) = guest::apply(module, call, QUERY_FUEL, context, &commands);
            let only = |mut outcomes: Vec<GuestOutcome>| match (outcomes.pop(), outcomes.len()) {
                (Some(outcome), 0) => verdict::outcome(outcome),
                _ => Err(HostCode::BadInterface),
            };
            (call, returned.map(only))
        })
    }

    /// Lists all machines by name.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn machines(&mut self) -> Result<Vec<Listed>, Fault> {
        self.on_snapshot(|modules, reader, totals| {
            let rows = rows::all(reader, rows::MACHINE)?;
            let listed = |(name, row): (Vec<u8>, Vec<u8>)| -> Result<Listed, Fault> {
                let (name, row) = registry::decode(name, &row)?;
                let manifest = modules.manifest(&row.sha256);
                let Totals { rows, bytes, .. } = totals.get(&row.id).copied().unwrap_or_default();
                let layout = modules.layout(&row.sha256);
                let copy_bytes = totals.get(&saved_rows::keyspace(row.id)).map_or(0, |it| it.bytes);
                let timer = reader.get(HOST, &rows::key(rows::WAKE, &[&row.id.to_be_bytes()]))?;
                let wake_ms = timer.and_then(|time| time.try_into().ok()).map(u64::from_le_bytes);
                Ok(Listed { name, manifest, rows, bytes, row, layout, copy_bytes, wake_ms })
            };
            rows.into_iter().map(listed).collect()
        })
    }

    /// Returns at most `limit` stored events of a machine, from number `since` on; `None` if there
    /// is no such machine.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn events(
        &mut self,
        machine: &str,
        since: u64,
        limit: u32,
    ) -> Result<Option<Vec<KeptEvent>>, Fault> {
        self.on_snapshot(|_, reader, _| {
            let Some(row) = row_of(reader, machine)? else { return Ok(None) };
            events::list(reader, row.id, since, limit.min(PAGE_ROWS_MAX)).map(Some)
        })
    }

    /// Returns the component with this hash, or `None` while bytes of it are missing.
    ///
    /// # Errors
    /// Same as [`Querier::query`].
    pub fn component(&mut self, sha256: &Sha256Bytes) -> Result<Option<Vec<u8>>, Fault> {
        self.on_snapshot(|_, reader, _| blobs::read(reader, sha256))
    }

    fn on_snapshot<T>(
        &mut self,
        work: impl FnOnce(&LoadedModules, &StateReader, &AllTotals) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        self.close_snapshot()?;
        let reader = self.reader.as_mut().expect("not used again after a fault");
        let (_, totals) = reader.begin_with_totals()?;
        let done = work(&self.modules, reader, &totals)?;
        self.end()?;
        Ok(done)
    }

    /// Calls a machine. The pool has room for one instance per querier, so `make` must use or drop
    /// the kept instance.
    fn ask(
        &mut self,
        machine: &str,
        make: impl FnOnce(&Module, Call, Context, &mut Kept) -> Returned<CheckedOutcome>,
    ) -> Result<QueryResult, Fault> {
        let open = match self.open.take() {
            Some(open) => open,
            None => {
                let reader = self.reader.as_mut().expect("not used again after a fault");
                OpenSnapshot { meta: reader.begin()?, called: None, instance: None }
            }
        };
        let OpenSnapshot { meta, called, mut instance } = open;
        let index = meta.applied;
        let found = match called {
            Some((module, rights)) if *rights.name == *machine => Ok((module, rights)),
            _ => {
                instance = None;
                self.look_up(machine, &meta)?
            }
        };
        let (module, rights) = match found {
            Ok(found) => found,
            Err(code) => {
                self.end()?;
                return Ok(QueryResult { index, outcome: rejected(code) });
            }
        };
        let reader = self.reader.take().expect("looked up over it a moment ago");
        let context = Context { index: index.0, term: meta.term.0, time_ms: meta.time_ms, seed: 0 };
        let mut call = Call::new(Tables::Reader(reader), rights.clone(), 1);
        call.stop.clone_from(&self.stop);
        let (call, returned) = make(&module, call, context, &mut instance);
        let Tables::Reader(reader) = call.tables else { unreachable!("it went in as a reader") };
        self.reader = Some(reader);
        if self.keeps_open {
            self.open = Some(OpenSnapshot { meta, called: Some((module, rights)), instance });
        } else {
            self.end()?;
        }
        Ok(QueryResult { index, outcome: query_outcome(returned)? })
    }

    pub(crate) fn end(&mut self) -> Result<(), Fault> {
        self.reader.as_mut().expect("no call is going on").end().map_err(Fault::from)
    }

    fn look_up(
        &self,
        name: &str,
        meta: &Meta,
    ) -> Result<Result<(Arc<Module>, CallRights), HostCode>, Fault> {
        let reader = self.reader.as_ref().expect("no call is going on");
        let Some(row) = row_of(reader, name)? else { return Ok(Err(HostCode::UnknownMachine)) };
        if row.migration.is_some() {
            return Ok(Err(HostCode::Migrating));
        }
        let module = self.modules.for_machine(name, &row.sha256)?;
        let rights = CallRights::new(row.id, name, row.limits);
        Ok(Ok((module, CallRights { index: meta.applied, ..rights })))
    }
}

/// Reads the registration of a machine; `None` if there is no such machine.
pub(crate) fn row_of(reader: &StateReader, name: &str) -> Result<Option<Registration>, Fault> {
    if name.len() > NAME_BYTES_MAX {
        return Ok(None);
    }
    let Some(row) = reader.get(HOST, &rows::key(rows::MACHINE, &[name.as_bytes()]))? else {
        return Ok(None);
    };
    Registration::decode(&row).map(Some).map_err(|Malformed| Fault::Row("machine"))
}
