//! Lists the rows of a machine in a snapshot file, without a node.

use std::path::Path;
use std::sync::Arc;

use pgraft_host::{Code, Layout, Lines, LoadedModules, Place, SavedMachine, check_listed};
use pgraft_store::SnapshotParser;
use sha2::{Digest, Sha256};

use crate::chain;
use crate::machines::compiler;
use crate::node::restore::read_snapshot;

/// Calls `each` with the line of every row. A damaged file gives no line. The rows of a machine
/// that was being converted have two layouts, so they are shown as bytes.
///
/// # Errors
/// A message for the user.
pub fn saved_rows(
    file: &Path,
    name: &str,
    table: Option<&str>,
    mut each: impl FnMut(&[u8]),
) -> Result<(), String> {
    check_listed(name)?;
    let mut machine = SavedMachine::default();
    each_row(file, |keyspace, key, value| {
        if keyspace == 0 {
            machine.read(name, key, value);
        }
    })?;
    let missing = || format!("{} has no machine {name:?}; see `snapshot verify`", file.display());
    let row = machine.registration.clone().ok_or_else(missing)?;
    let open = |machine: &SavedMachine| match row.migration {
        Some(_) => Lines::new(None, table),
        None => Lines::new(layout(name, &machine.component())?, table),
    };
    let (mut lines, mut line) = (None, Vec::new());
    each_row(file, |keyspace, key, value| {
        if keyspace == 0 {
            machine.read(name, key, value);
        } else if keyspace == row.id
            && let Ok(lines) = lines.get_or_insert_with(|| open(&machine))
            && key.starts_with(lines.prefix())
        {
            line.clear();
            lines.write(key, value, &mut line);
            each(&line);
        }
    })?;
    lines.unwrap_or_else(|| open(&machine)).map(drop)
}

fn each_row(file: &Path, mut each: impl FnMut(u32, &[u8], &[u8])) -> Result<(), String> {
    let mut parser = SnapshotParser::default();
    read_snapshot(file, |part| {
        parser.write(part, &mut |keyspace, key, value| {
            each(keyspace, key, value);
            Ok(())
        })
    })?;
    parser.finish().map(drop).map_err(|error| format!("{}: {error}", file.display()))
}

fn layout(name: &str, component: &[u8]) -> Result<Option<Arc<Layout>>, String> {
    let code =
        compiler::compile(&compiler::helper_program(), component, compiler::Priority::Urgent);
    let code = code.map_err(|why| format!("compile the module of {name}: {why}"))?;
    let modules = LoadedModules::new(Place::PostgreSql, &[Code::of(name, component, &code)]);
    Ok(modules.map_err(|fault| chain(&fault))?.layout(&Sha256::digest(component).into()))
}
