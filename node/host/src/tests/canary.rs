//! Deliberate mistakes in the host. They show that the tests notice such mistakes.
//!
//! They exist only in test builds and are switched on per thread.

use std::cell::{Cell, RefCell};

use wasmtime::Store;
use wasmtime::component::Instance;

use crate::guest::call::Call;
use crate::guest::imports::State;
use crate::guest::module::Module;
use crate::tables::Tables;

/// A deliberate mistake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mistake {
    /// The writes of a trapped call are kept.
    ForgottenRollback,
    /// Instantiation uses the fuel of the command.
    FuelBeforeInstantiation,
    /// An instance is used for more than one entry.
    InstanceKept,
    /// `rollback_to` of [`crate::tables::memory::MemoryTables`] does not restore the rows.
    RowsKeptAfterRollback,
}

thread_local! {
    static MISTAKE: Cell<Option<Mistake>> = const { Cell::new(None) };
    static KEPT: RefCell<Vec<(usize, Store<State>, Instance)>> = const { RefCell::new(Vec::new()) };
}

/// Whether this mistake is switched on.
pub(crate) fn is_planted(mistake: Mistake) -> bool {
    MISTAKE.get() == Some(mistake)
}

/// Returns an instance that an earlier entry used, with the new call as its state.
pub(crate) fn enter(
    module: &Module,
    mut call: Call,
) -> Result<(Store<State>, Instance), Box<Call>> {
    let address = std::ptr::from_ref(module).addr();
    let kept = KEPT.with_borrow_mut(|kept| {
        let place = kept.iter().position(|(kept_address, ..)| *kept_address == address)?;
        Some(kept.swap_remove(place))
    });
    let Some((_, mut store, instance)) = kept else { return Err(Box::new(call)) };
    call.instantiating = false;
    *store.data_mut() = RefCell::new(call);
    Ok((store, instance))
}

/// Keeps an instance for the next entry.
pub(crate) fn leave(module: &Module, store: Store<State>, instance: Instance) -> Call {
    let address = std::ptr::from_ref(module).addr();
    let rights = store.data().borrow().rights.clone();
    let call = store.data().replace(Call::new(Tables::Nothing, rights, 1));
    KEPT.with_borrow_mut(|kept| kept.push((address, store, instance)));
    call
}

/// Runs `work` with a mistake switched on.
pub(crate) fn with<R>(mistake: Option<Mistake>, work: impl FnOnce() -> R) -> R {
    MISTAKE.set(mistake);
    let result = work();
    MISTAKE.set(None);
    KEPT.with_borrow_mut(Vec::clear);
    result
}
