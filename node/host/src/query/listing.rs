//! Lists the rows of a machine as lines of JSON, from state.db or from a saved snapshot.

use std::collections::BTreeMap;

use pgraft_client_types::system;
use pgraft_layout::Lines;
use pgraft_store::{ReadTables as _, StateReader};

use crate::fault::Fault;
use crate::host_rows::registration::Registration;
use crate::host_rows::rows;
use crate::modules::LoadedModules;
use crate::query::row_of;
use crate::rejection::{HostCode, Rejection};
use crate::tables::access::{Paged, Row, prefix_end};

/// Rows and bytes that are read at once.
pub(super) const PAGE: (u32, u32) = (1024, 256 << 10);
/// Size of the text in one part.
const PART_BYTES: usize = 256 << 10;

/// Refuses the system machines. Their rows would show keys and passwords to a reader who has no
/// right to them.
///
/// # Errors
/// A message for the user.
pub fn check_listed(machine: &str) -> Result<(), String> {
    match system::is_system(machine) {
        false => Ok(()),
        true => Err(format!(
            "the rows of the built-in machine {machine:?} are not shown; use the commands or \
             functions for keys, members and users"
        )),
    }
}

/// A machine whose rows can be read now.
pub(super) fn running(
    reader: &StateReader,
    name: &str,
) -> Result<Result<Registration, Rejection>, Fault> {
    Ok(match row_of(reader, name)? {
        None => Err(unknown(format!("there is no machine {name:?}"))),
        Some(row) if row.migration.is_some() => Err(Rejection::host(HostCode::Migrating)),
        Some(row) => Ok(row),
    })
}

fn unknown(text: String) -> Rejection {
    Rejection::with_message(HostCode::UnknownMachine, text)
}

/// The rows of a machine in one snapshot of state.db.
pub struct RowListing {
    reader: StateReader,
    machine: u32,
    lines: Lines,
    pages: Paged,
    rows: std::vec::IntoIter<Row>,
    text: Vec<u8>,
}

impl RowListing {
    /// Opens a snapshot. The inner error says why the rows cannot be listed.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn open(
        modules: &LoadedModules,
        mut reader: StateReader,
        name: &str,
        table: Option<&str>,
    ) -> Result<Result<RowListing, Rejection>, Fault> {
        reader.begin()?;
        let row = match running(&reader, name)? {
            Ok(row) => row,
            Err(why) => return Ok(Err(why)),
        };
        let layout = modules.for_machine(name, &row.sha256)?.layout().cloned();
        Ok(Lines::new(layout, table).map_err(unknown).map(|lines| {
            let pages = Paged::new(lines.prefix(), &prefix_end(lines.prefix()));
            let (rows, text) = Default::default();
            RowListing { reader, machine: row.id, lines, pages, rows, text }
        }))
    }

    /// The next part of the text, which can end within a line; `None` after the last.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn next_part(&mut self) -> Result<Option<Vec<u8>>, Fault> {
        while self.text.len() < PART_BYTES {
            if let Some((key, value)) = self.rows.next() {
                self.lines.write(&key, &value, &mut self.text);
                continue;
            }
            let page = self.pages.next(|start, end| {
                self.reader.scan(self.machine, start, end, PAGE.0, PAGE.1, false, false)
            })?;
            let Some(rows) = page else { break };
            self.rows = rows.into_iter();
        }
        let rest = self.text.split_off(self.text.len().min(4 * PART_BYTES));
        Ok(Some(std::mem::replace(&mut self.text, rest)).filter(|part| !part.is_empty()))
    }
}

/// Finds a machine and its module among the rows of keyspace 0 in a saved snapshot.
#[derive(Debug, Default)]
pub struct SavedMachine {
    /// The machine, once its row was read.
    pub registration: Option<Registration>,
    parts: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl SavedMachine {
    /// Looks at a row. Modules come before machines, so the module is found in a second pass.
    pub fn read(&mut self, name: &str, key: &[u8], value: &[u8]) {
        match (key.split_first(), &self.registration) {
            (Some((&rows::MACHINE, own)), _) if own == name.as_bytes() => {
                self.registration = Registration::decode(value).ok();
            }
            (Some((&rows::BLOB_PART, part)), Some(row)) if part.starts_with(&row.sha256) => {
                self.parts.insert(part.to_vec(), value.to_vec());
            }
            _ => {}
        }
    }

    /// The bytes of its module.
    pub fn component(&self) -> Vec<u8> {
        self.parts.values().flatten().copied().collect()
    }
}
