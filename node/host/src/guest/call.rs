//! The state of one call into a guest: its tables, its rights, and its changes so far.
//!
//! The call owns the store while the guest runs and returns it afterwards. Then the host keeps or
//! drops the rows that the call wrote and its [`Changes`]. `imports.rs` registers the host
//! functions; `guest.rs` decides what a failed call means.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pgraft_engine::TOO_DEEP_TABLE_MAX;
use pgraft_replica::Index;
use pgraft_store::{Page, ReadTables};
use wasmtime::{ResourceLimiter, Result, format_err};
use xxhash_rust::xxh3::Xxh3;

use crate::fault::Fault;
use crate::guest::interface::Level;
use crate::limits::{
    CALL_EFFECTS_MAX, EFFECT_BYTES_MAX, EFFECT_KIND_BYTES_MAX, EVENT_BYTES_MAX, EVENTS_BYTES_MAX,
    EVENTS_MAX, GET_MANY_BYTES_MAX, LOG_LINE_BYTES_MAX, LOG_LINES_MAX, Limits, MARKS_MAX,
    MESSAGE_BYTES_MAX, PAGE_BYTES_MAX, PAGE_ROWS_MAX,
};
use crate::rejection::{HostCode, Rejection};
use crate::tables::access::WriteTables;
use crate::tables::{Tables, saved_rows};

/// The effect kind that only the machine `membership` may use.
const CONF_CHANGE: &str = "conf-change";
/// The effect kind that sends a command to another machine.
pub(crate) const COMMAND: &str = "command";

/// The machine that is called, and its rights in this call.
#[derive(Clone, Debug)]
pub(crate) struct CallRights {
    pub(crate) machine: u32,
    pub(crate) name: Arc<str>,
    pub(crate) index: Index,
    pub(crate) limits: Limits,
    /// Only the machine `membership` may request configuration changes.
    pub(crate) may_change_conf: bool,
    /// Old rows are saved before they change (`saved_rows.rs`).
    pub(crate) saves_old_rows: bool,
}

impl CallRights {
    /// The rights to read and to write rows, and no others.
    pub(crate) fn new(machine: u32, name: &str, limits: Limits) -> CallRights {
        CallRights {
            machine,
            name: name.into(),
            index: Index::ZERO,
            limits,
            may_change_conf: false,
            saves_old_rows: false,
        }
    }
}

/// An effect that the guest requested in this call.
#[derive(Clone, Debug)]
pub(crate) struct RequestedEffect {
    pub(crate) id: u64,
    pub(crate) kind: String,
    pub(crate) payload: Vec<u8>,
}

/// Everything that a call changed except rows.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) events: Vec<(Vec<u8>, Vec<u8>)>,
    pub(crate) effects: Vec<RequestedEffect>,
    /// Time of the last `wake-at` call, if there was one; 0 clears the wake time.
    pub(crate) wake: Option<u64>,
}

/// A point to which `rollback-to` can return. The store has one savepoint per mark.
#[derive(Debug)]
struct Mark {
    id: u32,
    events: usize,
    effects: usize,
    wake: Option<u64>,
}

/// The state of one call.
pub(crate) struct Call {
    pub(crate) tables: Tables,
    pub(crate) rights: CallRights,
    pub(crate) changes: Changes,
    /// The id of the machine's next effect. `rollback-to` does not reset it.
    pub(crate) next_effect: u64,
    /// Hash of all writes of the guest in order, including those that it rolled back. It becomes
    /// part of the machine's chain hash.
    pub(crate) written: Xxh3,
    /// The reason why the host ended the call; equal on every replica.
    pub(crate) ended: Option<HostCode>,
    /// The failure of this node, if there was one. It takes precedence over all other results.
    pub(crate) fault: Option<Fault>,
    /// Fuel that the guest and its host calls used; set after the call.
    pub(crate) fuel_used: u64,
    /// True while the instance is created. Host calls are refused during that time, so that all new
    /// instances of a module are equal.
    pub(crate) instantiating: bool,
    /// Becomes true when the client of a query no longer waits. The next read then ends the call.
    pub(crate) stop: Option<Arc<AtomicBool>>,
    /// Whether the guest has read a row.
    pub(crate) has_read: bool,
    /// The last error that the guest logged. The SDKs log the message of a panic in this way.
    last_error: Option<String>,
    marks: Vec<Mark>,
    next_mark: u32,
    written_bytes: u64,
    event_bytes: usize,
    log_lines: u32,
    growth_approved: bool,
}

impl Call {
    pub(crate) fn new(tables: Tables, rights: CallRights, next_effect: u64) -> Call {
        Call {
            tables,
            rights,
            changes: Changes::default(),
            next_effect,
            written: Xxh3::new(),
            ended: None,
            fault: None,
            fuel_used: 0,
            instantiating: true,
            stop: None,
            has_read: false,
            last_error: None,
            marks: Vec::new(),
            next_mark: 1,
            written_bytes: 0,
            event_bytes: 0,
            log_lines: 0,
            growth_approved: false,
        }
    }

    /// Ends the call with a code that is equal on every replica.
    pub(crate) fn end<T>(&mut self, code: HostCode) -> Result<T> {
        self.ended.get_or_insert(code);
        Err(format_err!("the host ended the call: {code:?}"))
    }

    fn fail<T>(&mut self, fault: impl Into<Fault>) -> Result<T> {
        self.fault.get_or_insert(fault.into());
        Err(format_err!("the host failed"))
    }

    fn require(&mut self, condition: bool, code: HostCode) -> Result<()> {
        if condition { Ok(()) } else { self.end(code) }
    }

    fn require_key(&mut self, key: &[u8]) -> Result<()> {
        self.require(key.len() as u64 <= self.rights.limits.key_bytes, HostCode::Quota)
    }

    fn read<T>(
        &mut self,
        read: impl FnOnce(&dyn ReadTables, u32) -> Result<T, pgraft_store::Fault>,
    ) -> Result<T> {
        self.has_read = true;
        if self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed)) {
            return self.end(HostCode::OutOfFuel);
        }
        let machine = self.rights.machine;
        let outcome = match self.tables.reader() {
            Ok(tables) => read(tables, machine),
            Err(code) => return self.end(code),
        };
        outcome.or_else(|fault| self.fail(fault))
    }

    fn write<T>(
        &mut self,
        write: impl FnOnce(&mut dyn WriteTables, u32) -> Result<T, pgraft_store::Fault>,
    ) -> Result<T> {
        let machine = self.rights.machine;
        let outcome = match self.tables.writer() {
            Ok(tables) => write(tables, machine),
            Err(code) => return self.end(code),
        };
        outcome.or_else(|fault| self.fail(fault))
    }

    /// Ends the call unless it may change state.
    fn require_writer(&mut self) -> Result<()> {
        match self.tables.writer() {
            Ok(_) => Ok(()),
            Err(code) => self.end(code),
        }
    }

    /// Adds a write to the hash `written`. The lengths are part of the hash, so that two different
    /// writes never hash the same bytes.
    fn hash_write(&mut self, tag: u8, parts: [&[u8]; 2]) {
        let mut head = [tag, 0, 0, 0, 0, 0, 0, 0, 0];
        head[1..5].copy_from_slice(&(parts[0].len() as u32).to_le_bytes());
        head[5..9].copy_from_slice(&(parts[1].len() as u32).to_le_bytes());
        self.written.update(&head);
        for part in parts {
            self.written.update(part);
        }
    }
}

/// Reading and writing rows.
impl Call {
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.require_key(key)?;
        self.read(|tables, machine| tables.get(machine, key))
    }

    pub(crate) fn get_many<'a>(
        &mut self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Vec<Option<Vec<u8>>>> {
        let (mut values, mut bytes) = (Vec::new(), 0);
        for key in keys {
            let value = self.get(key)?;
            bytes += value.as_ref().map_or(0, Vec::len);
            self.require(bytes <= GET_MANY_BYTES_MAX, HostCode::Quota)?;
            values.push(value);
        }
        Ok(values)
    }

    pub(crate) fn size_of(&mut self, key: &[u8]) -> Result<Option<u32>> {
        self.require_key(key)?;
        self.read(|tables, machine| tables.size_of(machine, key))
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.require_key(key)?;
        self.require(value.len() as u64 <= self.rights.limits.value_bytes, HostCode::Quota)?;
        self.written_bytes += (key.len() + value.len()) as u64;
        self.require(self.written_bytes <= self.rights.limits.written_bytes, HostCode::Quota)?;
        let total_bytes_max = self.rights.limits.total_bytes;
        let saves_old_rows = self.rights.saves_old_rows;
        let total = self.write(|tables, machine| {
            if saves_old_rows {
                saved_rows::save_row(tables, machine, key)?;
            }
            tables.put(machine, key, value)?;
            Ok(tables.size(machine))
        })?;
        self.require(total <= total_bytes_max, HostCode::Quota)?;
        self.hash_write(1, [key, value]);
        Ok(())
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool> {
        self.require_key(key)?;
        self.hash_write(2, [key, &[]]);
        let saves_old_rows = self.rights.saves_old_rows;
        self.write(|tables, machine| {
            if saves_old_rows {
                saved_rows::save_row(tables, machine, key)?;
            }
            tables.delete(machine, key)
        })
    }

    pub(crate) fn delete_range(&mut self, start: &[u8], end: &[u8]) -> Result<u64> {
        self.require_key(start)?;
        self.require_key(end)?;
        self.hash_write(3, [start, end]);
        let saves_old_rows = self.rights.saves_old_rows;
        self.write(|tables, machine| {
            if saves_old_rows {
                saved_rows::save_range(tables, machine, start, end)?;
            }
            tables.delete_range(machine, start, end)
        })
    }

    pub(crate) fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        limit: u32,
        max_bytes: u32,
        reverse: bool,
        keys_only: bool,
    ) -> Result<Page> {
        self.require_key(start)?;
        self.require_key(end)?;
        // The host's own page limits apply too. `more` tells the guest that rows are left.
        let (limit, max_bytes) = (limit.min(PAGE_ROWS_MAX), max_bytes.min(PAGE_BYTES_MAX));
        self.read(|tables, machine| {
            tables.scan(machine, start, end, limit, max_bytes, reverse, keys_only)
        })
    }

    pub(crate) fn count(&mut self, start: &[u8], end: &[u8], limit: u32) -> Result<u32> {
        self.require_key(start)?;
        self.require_key(end)?;
        self.read(|tables, machine| tables.count(machine, start, end, limit))
    }
}

/// Marks: rolling back a part of a call.
impl Call {
    pub(crate) fn mark(&mut self) -> Result<u32> {
        self.require(self.marks.len() < MARKS_MAX, HostCode::Quota)?;
        if let Ok(tables) = self.tables.writer()
            && let Err(fault) = tables.savepoint()
        {
            return self.fail(fault);
        }
        let id = self.next_mark;
        // Each mark costs fuel, so no call can open 2^32 of them.
        self.next_mark = id.checked_add(1).expect("each mark costs fuel");
        let Changes { events, effects, wake } = &self.changes;
        self.marks.push(Mark { id, events: events.len(), effects: effects.len(), wake: *wake });
        Ok(id)
    }

    pub(crate) fn release(&mut self, id: u32) -> Result<()> {
        let place = self.place_of(id)?;
        for _ in place..self.marks.len() {
            if let Ok(tables) = self.tables.writer()
                && let Err(fault) = tables.release()
            {
                return self.fail(fault);
            }
        }
        self.marks.truncate(place);
        Ok(())
    }

    pub(crate) fn rollback_to(&mut self, id: u32) -> Result<()> {
        let place = self.place_of(id)?;
        for _ in place..self.marks.len() {
            if let Ok(tables) = self.tables.writer()
                && let Err(fault) = tables.rollback_to()
            {
                return self.fail(fault);
            }
        }
        let mark = &self.marks[place];
        self.changes.events.truncate(mark.events);
        self.changes.effects.truncate(mark.effects);
        self.changes.wake = mark.wake;
        self.marks.truncate(place);
        self.hash_write(4, [&[], &[]]);
        Ok(())
    }

    fn place_of(&mut self, id: u32) -> Result<usize> {
        match self.marks.iter().rposition(|mark| mark.id == id) {
            Some(place) => Ok(place),
            None => self.end(HostCode::BadInterface),
        }
    }

    /// Releases the savepoints of marks that the guest left open. The savepoint around the call is
    /// then the innermost one again.
    pub(crate) fn close_marks(&mut self) -> Result<(), Fault> {
        if let Ok(tables) = self.tables.writer() {
            for _ in self.marks.drain(..) {
                tables.release()?;
            }
        }
        Ok(())
    }
}

/// Wake time, events, effects and log lines.
impl Call {
    pub(crate) fn wake_at(&mut self, time_ms: u64) -> Result<()> {
        self.require_writer()?;
        self.changes.wake = Some(time_ms);
        Ok(())
    }

    pub(crate) fn emit(&mut self, topic: &[u8], payload: &[u8]) -> Result<()> {
        self.require_writer()?;
        // Events that are rolled back later count too, because they also used memory.
        let bytes = topic.len() + payload.len();
        self.event_bytes += bytes;
        let fits = bytes <= EVENT_BYTES_MAX
            && self.changes.events.len() < EVENTS_MAX
            && self.event_bytes <= EVENTS_BYTES_MAX;
        self.require(fits, HostCode::Quota)?;
        self.changes.events.push((topic.to_vec(), payload.to_vec()));
        Ok(())
    }

    pub(crate) fn request(&mut self, kind: &str, payload: &[u8]) -> Result<u64> {
        self.require_writer()?;
        let fits = kind.len() <= EFFECT_KIND_BYTES_MAX && payload.len() <= EFFECT_BYTES_MAX;
        self.require(fits && self.changes.effects.len() < CALL_EFFECTS_MAX, HostCode::Quota)?;
        let allowed = kind == COMMAND || (kind == CONF_CHANGE && self.rights.may_change_conf);
        self.require(allowed, HostCode::BadInterface)?;
        let id = self.next_effect;
        self.next_effect = id.checked_add(1).expect("effects are not numbered up to 2^64");
        self.hash_write(5, [kind.as_bytes(), payload]);
        let (kind, payload) = (kind.to_owned(), payload.to_vec());
        self.changes.effects.push(RequestedEffect { id, kind, payload });
        Ok(id)
    }

    /// The rejection of a call that trapped, with the panic message if there is one. The message
    /// depends only on the module, its rows and the command, so it is equal on every replica.
    pub(crate) fn trapped(&mut self, cause: wasmtime::Trap) -> Rejection {
        let plain = Rejection::host(HostCode::Trap);
        match self.last_error.take() {
            Some(text) => {
                Rejection::with_message(HostCode::Trap, format!("{}: {text}", plain.message))
            }
            // The cause cannot be in the message, which nodes of earlier releases must give, too.
            None => {
                self.log(Level::Warn, &cause.to_string());
                plain
            }
        }
    }

    /// Writes a log line of the guest to the node's log. Long lines are cut. Lines beyond the limit
    /// are dropped.
    pub(crate) fn log(&mut self, level: Level, message: &str) {
        if matches!(level, Level::Error) {
            let cut = message.floor_char_boundary(MESSAGE_BYTES_MAX / 2);
            self.last_error = Some(message[..cut].to_owned());
        }
        self.log_lines += 1;
        if self.log_lines > LOG_LINES_MAX {
            return;
        }
        let cut = message.floor_char_boundary(LOG_LINE_BYTES_MAX);
        // The field cannot be called `message`: `tracing` uses that name itself.
        let (machine, index, text) = (&*self.rights.name, self.rights.index.0, &message[..cut]);
        match level {
            Level::Error => tracing::error!(machine, index, text, "log line of a machine"),
            Level::Warn => tracing::warn!(machine, index, text, "log line of a machine"),
            Level::Info => tracing::info!(machine, index, text, "log line of a machine"),
            Level::Debug => tracing::debug!(machine, index, text, "log line of a machine"),
        }
    }
}

impl ResourceLimiter for Call {
    fn memory_growing(&mut self, _: usize, desired: usize, maximum: Option<usize>) -> Result<bool> {
        // Too much memory ends the call. If `memory.grow` returned -1 instead, the guest would
        // decide how to fail.
        let limit = usize::try_from(self.rights.limits.memory_bytes).unwrap_or(usize::MAX);
        self.growth_approved = maximum.is_none_or(|maximum| desired <= maximum);
        self.require(desired <= limit, HostCode::OutOfMemory)?;
        Ok(true)
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> Result<()> {
        // Growth beyond the maximum that the memory declares fails on every replica: the guest gets
        // -1. Any other failure means that this node has no memory left.
        if std::mem::take(&mut self.growth_approved) {
            return self.fail(self.engine_fault("grow memory", &error));
        }
        Ok(())
    }

    fn table_growing(&mut self, _: usize, desired: usize, maximum: Option<usize>) -> Result<bool> {
        // If recursion is too deep, the compiled code grows this special table to report it; see
        // `depth.rs` of pgraft-engine.
        let too_deep = desired > 0 && maximum == Some(TOO_DEEP_TABLE_MAX);
        self.require(!too_deep, HostCode::StackOverflow)?;
        self.require(desired <= pgraft_engine::TABLE_ELEMENTS_MAX, HostCode::OutOfMemory)?;
        Ok(true)
    }
}

impl Call {
    pub(crate) fn engine_fault(&self, doing: &'static str, error: &wasmtime::Error) -> Fault {
        Fault::Engine {
            doing,
            machine: self.rights.name.to_string(),
            index: self.rights.index,
            why: format!("{error:#}"),
        }
    }
}
