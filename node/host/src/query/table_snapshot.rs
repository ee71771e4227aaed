//! Reads ranges of stored rows for a client that decodes them itself. docs/FORMATS.md has the
//! encoding of the answers.

use pgraft_store::{AllTotals, ReadTables as _, StateReader};

use crate::fault::Fault;
use crate::modules::LoadedModules;
use crate::query::Querier;
use crate::query::listing::{PAGE, running};
use crate::rejection::Outcome;

/// One snapshot of state.db, for any number of reads.
pub struct TableSnapshot {
    reader: StateReader,
    totals: AllTotals,
}

impl TableSnapshot {
    /// # Errors
    /// When the disk fails.
    pub fn open(mut reader: StateReader) -> Result<TableSnapshot, Fault> {
        let (_, totals) = reader.begin_with_totals()?;
        Ok(TableSnapshot { reader, totals })
    }

    /// The number of the rows of a machine, and the description of its tables.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn tables(&self, modules: &LoadedModules, name: &str) -> Result<Outcome, Fault> {
        tables(modules, &self.reader, &self.totals, name)
    }

    /// The number of the ranges that fit completely into one page, and the rows of the page.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn scan(&self, name: &str, ranges: &[[Vec<u8>; 2]]) -> Result<Outcome, Fault> {
        let id = match running(&self.reader, name)? {
            Ok(row) => row.id,
            Err(why) => return Ok(Err(why)),
        };
        let (mut rows, mut complete) = (Vec::new(), 0u32);
        for [start, end] in ranges {
            let page = self.reader.scan(id, start, end, PAGE.0, PAGE.1, false, false)?;
            rows.extend(page.rows);
            complete += u32::from(!page.more);
            if page.more || rows.len() >= PAGE.1 as usize {
                break;
            }
        }
        Ok(Ok([&complete.to_le_bytes()[..], &rows].concat()))
    }
}

impl Querier {
    /// Like [`TableSnapshot::tables`], for the newest state.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn tables(&mut self, name: &str) -> Result<Outcome, Fault> {
        self.on_snapshot(|modules, reader, totals| tables(modules, reader, totals, name))
    }
}

fn tables(
    modules: &LoadedModules,
    reader: &StateReader,
    totals: &AllTotals,
    name: &str,
) -> Result<Outcome, Fault> {
    let row = match running(reader, name)? {
        Ok(row) => row,
        Err(why) => return Ok(Err(why)),
    };
    let module = modules.for_machine(name, &row.sha256)?;
    let rows = totals.get(&row.id).map_or(0, |totals| totals.rows);
    let text = module.layout().map_or(r#"{"tables":[]}"#, |layout| layout.text());
    Ok(Ok([&rows.to_le_bytes(), text.as_bytes()].concat()))
}
