//! Creates the instance for the next entry, and frees that of the last one, while nobody waits.
//!
//! Each call still gets an instance that has never run. A new instance depends only on the module
//! and on the limit for its memory, so no result depends on whether it was created in advance.

use std::sync::Arc;

use wasmtime::Store;

use super::call::{Call, CallRights};
use super::imports::State;
use super::interface::{Context, GuestCommand, GuestOutcome};
use super::module::{Export, Module};
use super::{KeptInstance, Returned, apply, enter, failure_of, run};
use crate::limits::INSTANTIATION_FUEL;
use crate::tables::Tables;

/// Appliers of one engine that may hold an instance. Simulated nodes share an engine and its pool.
const HOLDERS_MAX: usize = 2;

/// Holds at most one instance.
#[derive(Default)]
pub(crate) struct SpareInstance {
    /// The last call of `apply`. The next one is probably for the same machine.
    last: Option<(Arc<Module>, CallRights)>,
    fresh: Option<KeptInstance>,
    used: Option<Store<State>>,
    /// Counts this value among the holders.
    place: Option<Arc<()>>,
}

impl SpareInstance {
    /// A failure is ignored, because the next call then tries it again.
    pub(crate) fn prepare(&mut self, holders: &Arc<()>) {
        self.used = None;
        if self.place.is_none() && Arc::strong_count(holders) > HOLDERS_MAX {
            return;
        }
        if let (None, Some((module, rights))) = (&self.fresh, &self.last) {
            self.place = Some(Arc::clone(holders));
            let call = Call::new(Tables::Nothing, rights.clone(), 1);
            let entered = enter(module, call, INSTANTIATION_FUEL).ok();
            self.fresh = entered.map(|(store, instance)| KeptInstance(store, instance));
        }
    }

    /// Like [`apply`].
    pub(crate) fn apply(
        &mut self,
        module: &Arc<Module>,
        mut call: Call,
        fuel: u64,
        (context, commands): (Context, &[GuestCommand<'_>]),
    ) -> Returned<Vec<GuestOutcome>> {
        self.used = None;
        let last = self.last.replace((Arc::clone(module), call.rights.clone()));
        let fits = last.is_some_and(|(last, rights)| {
            Arc::ptr_eq(&last, module) && rights.limits == call.rights.limits
        });
        let Some(KeptInstance(mut store, instance)) = self.fresh.take().filter(|_| fits) else {
            return apply(module, call, fuel, context, commands);
        };
        call.instantiating = false;
        let no_call = store.data().replace(call);
        let export = module.export(Export::Apply);
        let result = run(&mut store, &instance, export, fuel, (context, commands));
        let mut call = store.data().replace(no_call);
        call.fuel_used = fuel.saturating_sub(store.get_fuel().unwrap_or_default());
        self.used = Some(store);
        let result = result.map_err(|error| failure_of(&mut call, Export::Apply, &error));
        (call, result.map(|(outcomes,)| outcomes))
    }
}
