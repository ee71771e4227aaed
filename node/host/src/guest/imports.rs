//! The host functions that a guest can import: the interfaces `storage`, `events`, `effects` and
//! `log`.
//!
//! Each function charges fuel for its own work. So a loop of host calls runs out of fuel like any
//! other loop, and at the same call on every replica. Arguments are read directly from the guest's
//! memory, without a copy.

use std::cell::RefCell;

use pgraft_engine::{PACKAGE, VERSION};
use wasmtime::component::{Linker, LinkerInstance, WasmList, WasmStr};
use wasmtime::{Engine, Result, StoreContextMut, Trap};

use crate::guest::call::Call;
use crate::guest::interface::{GuestPage, Level};
use crate::limits::{
    GET_MANY_KEYS_MAX, HOST_CALL_FUEL, LOG_LINE_BYTES_MAX, READ_FUEL, ROW_FUEL, WRITE_FUEL,
};
use crate::rejection::HostCode;

/// The data in the wasmtime store. The `RefCell` lets arguments stay borrowed from the guest's
/// memory while the call changes. It is never borrowed twice, because host functions do not call
/// each other.
pub(crate) type State = RefCell<Call>;
type Context<'a> = StoreContextMut<'a, State>;

/// All functions that a module may import.
pub(crate) fn linker(engine: &Engine) -> Result<Linker<State>> {
    let mut linker = Linker::new(engine);
    let name = |interface: &str| format!("{PACKAGE}{interface}@{VERSION}");
    reads(&mut linker.instance(&name("storage"))?)?;
    writes(&mut linker.instance(&name("storage"))?)?;
    marks(&mut linker.instance(&name("storage"))?)?;
    linker.instance(&name("types"))?;
    linker.instance(&name("events"))?.func_wrap("emit", emit)?;
    linker.instance(&name("effects"))?.func_wrap("request", request)?;
    linker.instance(&name("log"))?.func_wrap("write", log)?;
    Ok(linker)
}

/// Charges fuel. Every host function calls this first. It refuses host calls during instantiation.
fn charge(context: &mut Context<'_>, fuel: u64) -> Result<()> {
    if context.data().borrow().instantiating {
        return context.data().borrow_mut().end(HostCode::BadInterface);
    }
    match context.get_fuel()?.checked_sub(fuel) {
        Some(left) => context.set_fuel(left),
        None => {
            context.set_fuel(0)?;
            Err(Trap::OutOfFuel.into())
        }
    }
}

fn reads(storage: &mut LinkerInstance<'_, State>) -> Result<()> {
    storage.func_wrap("get", |mut context: Context<'_>, (key,): (WasmList<u8>,)| {
        charge(&mut context, READ_FUEL)?;
        let value = context.data().borrow_mut().get(key.as_le_slice(&context))?;
        charge(&mut context, value.as_ref().map_or(0, Vec::len) as u64)?;
        Ok((value,))
    })?;
    storage.func_wrap("get-many", get_many)?;
    storage.func_wrap("size-of", |mut context: Context<'_>, (key,): (WasmList<u8>,)| {
        charge(&mut context, READ_FUEL)?;
        let size = context.data().borrow_mut().size_of(key.as_le_slice(&context))?;
        Ok((size,))
    })?;
    storage.func_wrap("scan", scan)?;
    storage.func_wrap("count", count)
}

fn get_many(mut context: Context<'_>, (keys,): (Vec<Vec<u8>>,)) -> Result<(Vec<Option<Vec<u8>>>,)> {
    charge(&mut context, READ_FUEL * (1 + keys.len() as u64))?;
    let call = context.data();
    if keys.len() > GET_MANY_KEYS_MAX {
        return call.borrow_mut().end(HostCode::Quota);
    }
    let values = call.borrow_mut().get_many(keys.iter().map(Vec::as_slice))?;
    let bytes: usize = values.iter().flatten().map(Vec::len).sum();
    charge(&mut context, bytes as u64)?;
    Ok((values,))
}

type ScanArguments = (WasmList<u8>, WasmList<u8>, u32, u32, bool, bool);

fn scan(
    mut context: Context<'_>,
    (start, end, limit, max_bytes, reverse, keys_only): ScanArguments,
) -> Result<(GuestPage,)> {
    charge(&mut context, READ_FUEL)?;
    let page = {
        let (start, end) = (start.as_le_slice(&context), end.as_le_slice(&context));
        let mut call = context.data().borrow_mut();
        call.scan(start, end, limit, max_bytes, reverse, keys_only)?
    };
    charge(&mut context, u64::from(page.count) * ROW_FUEL + page.rows.len() as u64)?;
    Ok((GuestPage { rows: page.rows, count: page.count, more: page.more },))
}

/// The maximum number of rows for a host call: the number that the remaining fuel pays for, plus
/// one. Rows are charged after they were counted, so without this limit, a call could work much
/// longer than its fuel allows.
fn rows_max(context: &Context<'_>) -> Result<u32> {
    Ok(u32::try_from(context.get_fuel()? / ROW_FUEL + 1).unwrap_or(u32::MAX))
}

fn count(
    mut context: Context<'_>,
    (start, end, limit): (WasmList<u8>, WasmList<u8>, u32),
) -> Result<(u32,)> {
    charge(&mut context, READ_FUEL)?;
    let limit = limit.min(rows_max(&context)?);
    let rows = {
        let (start, end) = (start.as_le_slice(&context), end.as_le_slice(&context));
        context.data().borrow_mut().count(start, end, limit)?
    };
    charge(&mut context, u64::from(rows) * ROW_FUEL)?;
    Ok((rows,))
}

fn writes(storage: &mut LinkerInstance<'_, State>) -> Result<()> {
    type Row = (WasmList<u8>, WasmList<u8>);
    storage.func_wrap("put", |mut context: Context<'_>, (key, value): Row| {
        charge(&mut context, WRITE_FUEL + (key.len() + value.len()) as u64)?;
        let (key, value) = (key.as_le_slice(&context), value.as_le_slice(&context));
        context.data().borrow_mut().put(key, value)
    })?;
    storage.func_wrap("delete", |mut context: Context<'_>, (key,): (WasmList<u8>,)| {
        charge(&mut context, WRITE_FUEL)?;
        let existed = context.data().borrow_mut().delete(key.as_le_slice(&context))?;
        Ok((existed,))
    })?;
    storage.func_wrap("delete-range", |mut context: Context<'_>, (start, end): Row| {
        charge(&mut context, WRITE_FUEL)?;
        let rows_max = rows_max(&context)?;
        let rows = {
            let (start, end) = (start.as_le_slice(&context), end.as_le_slice(&context));
            let mut call = context.data().borrow_mut();
            match call.count(start, end, rows_max)? {
                // The fuel is not enough for these rows. Delete nothing: the charge below ends the
                // call.
                rows if rows == rows_max => rows.into(),
                _ => call.delete_range(start, end)?,
            }
        };
        charge(&mut context, rows * ROW_FUEL)?;
        Ok((rows,))
    })
}

fn marks(storage: &mut LinkerInstance<'_, State>) -> Result<()> {
    storage.func_wrap("mark", |mut context: Context<'_>, ()| {
        charge(&mut context, HOST_CALL_FUEL)?;
        Ok((context.data().borrow_mut().mark()?,))
    })?;
    storage.func_wrap("release", |mut context: Context<'_>, (mark,): (u32,)| {
        charge(&mut context, HOST_CALL_FUEL)?;
        context.data().borrow_mut().release(mark)
    })?;
    storage.func_wrap("rollback-to", |mut context: Context<'_>, (mark,): (u32,)| {
        charge(&mut context, WRITE_FUEL)?;
        context.data().borrow_mut().rollback_to(mark)
    })?;
    storage.func_wrap("wake-at", |mut context: Context<'_>, (time_ms,): (u64,)| {
        charge(&mut context, HOST_CALL_FUEL)?;
        context.data().borrow_mut().wake_at(time_ms)
    })
}

fn emit(mut context: Context<'_>, (topic, payload): (WasmList<u8>, WasmList<u8>)) -> Result<()> {
    charge(&mut context, HOST_CALL_FUEL + (topic.len() + payload.len()) as u64)?;
    let (topic, payload) = (topic.as_le_slice(&context), payload.as_le_slice(&context));
    context.data().borrow_mut().emit(topic, payload)
}

fn request(mut context: Context<'_>, (kind, payload): (WasmStr, WasmList<u8>)) -> Result<(u64,)> {
    charge(&mut context, WRITE_FUEL + payload.len() as u64)?;
    let kind = kind.to_str(&context)?;
    let payload = payload.as_le_slice(&context);
    Ok((context.data().borrow_mut().request(&kind, payload)?,))
}

fn log(mut context: Context<'_>, (level, message): (Level, WasmStr)) -> Result<()> {
    charge(&mut context, HOST_CALL_FUEL)?;
    // Invalid UTF-8 ends the call: the interface declares `message` as a string.
    let message = message.to_str(&context)?;
    let unread = message.len().saturating_sub(LOG_LINE_BYTES_MAX);
    context.data().borrow_mut().log(level, &message);
    drop(message);
    // Checking a long message takes time, although only its beginning is logged.
    charge(&mut context, unread as u64)
}
