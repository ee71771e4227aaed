//! Calls one function in a fresh instance of a module and classifies failures. Only [`query_in`]
//! uses an instance again.
//!
//! A [`Call`] is the state of one call: the tables that it works on and what it has changed. The
//! host functions (`imports.rs`) work on it while the guest runs. Each function here returns it
//! together with the result, also after a failure.
//!
//! A failure that is equal on every replica becomes a [`Rejection`]. A failure of this node alone
//! becomes a [`Fault`]. `classify` makes that decision.

pub(crate) mod call;
pub(crate) mod imports;
pub(crate) mod interface;
pub(crate) mod module;
pub(crate) mod spare;
pub(crate) mod verdict;

use std::cell::RefCell;

use wasmtime::component::{ComponentExportIndex, ComponentNamedList, Instance, Lift, Lower};
use wasmtime::{OutOfMemory, Store, Trap};

use crate::fault::Fault;
use crate::guest::call::Call;
use crate::guest::imports::State;
use crate::guest::interface::{
    Context, GuestCommand, GuestError, GuestOutcome, Manifest, Progress, Trigger,
};
use crate::guest::module::{Export, Module};
use crate::limits::{HOSTCALL_BYTES_MAX, INSTANTIATION_FUEL, START_FUEL};
use crate::rejection::{HostCode, Rejection};
use crate::tables::Tables;
#[cfg(test)]
use crate::tests::{Mistake, canary, is_planted};

/// Why a call, or a change of the machines, failed.
#[derive(Debug)]
pub(crate) enum CallError {
    /// It fails in the same way on every replica.
    Rejected(Rejection),
    /// Only this node failed.
    Fault(Fault),
}

impl CallError {
    /// Separates the rejection, which is an outcome, from the fault, which stops this node.
    pub(crate) fn split<T>(result: Result<T, CallError>) -> Result<Result<T, Rejection>, Fault> {
        match result {
            Ok(done) => Ok(Ok(done)),
            Err(CallError::Rejected(why)) => Ok(Err(why)),
            Err(CallError::Fault(fault)) => Err(fault),
        }
    }
}

impl From<Rejection> for CallError {
    fn from(rejection: Rejection) -> CallError {
        CallError::Rejected(rejection)
    }
}

impl From<Fault> for CallError {
    fn from(fault: Fault) -> CallError {
        CallError::Fault(fault)
    }
}

/// The call, and the result of the function or why the call failed.
pub(crate) type Returned<R> = (Call, Result<R, CallError>);

/// Applies the commands of one entry for one machine.
pub(crate) fn apply(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
    commands: &[GuestCommand<'_>],
) -> Returned<Vec<GuestOutcome>> {
    invoke(module, Export::Apply, call, fuel, (context, commands))
}

/// Tells a machine that its wake time has come or that an effect is done.
pub(crate) fn react(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
    trigger: Trigger,
) -> Returned<Result<(), GuestError>> {
    invoke(module, Export::React, call, fuel, (context, trigger))
}

/// Passes the first configuration to a new machine.
pub(crate) fn init(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
    config: &[u8],
) -> Returned<Result<(), GuestError>> {
    invoke(module, Export::Init, call, fuel, (context, config))
}

/// Runs a query on a snapshot.
pub(crate) fn query(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
    request: &[u8],
) -> Returned<GuestOutcome> {
    invoke(module, Export::Query, call, fuel, (context, request))
}

/// An instance that answers several queries, which saves the time to create one for each. Use it
/// only for modules that keep nothing in their memory between two calls.
pub(crate) struct KeptInstance(Store<State>, Instance);

/// Like [`query`], but uses the instance in `kept` if there is one. After a successful call, the
/// instance is in `kept`.
pub(crate) fn query_in(
    kept: &mut Option<KeptInstance>,
    module: &Module,
    mut call: Call,
    fuel: u64,
    context: Context,
    request: &[u8],
) -> Returned<GuestOutcome> {
    let no_call = Call::new(Tables::Nothing, call.rights.clone(), 1);
    let (mut store, instance) = match kept.take() {
        Some(KeptInstance(store, instance)) => {
            call.instantiating = false;
            store.data().replace(call);
            (store, instance)
        }
        None => match enter(module, call, fuel) {
            Ok(entered) => entered,
            Err((call, failure)) => return (call, Err(failure)),
        },
    };
    let result = run(&mut store, &instance, module.export(Export::Query), fuel, (context, request));
    let mut call = store.data().replace(no_call);
    *kept = result.is_ok().then_some(KeptInstance(store, instance));
    let result = result.map_err(|error| failure_of(&mut call, Export::Query, &error));
    (call, result.map(|(outcome,)| outcome))
}

/// Asks a machine whether it would accept a command, before the command enters the log.
pub(crate) fn check(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
    command: GuestCommand<'_>,
) -> Returned<Result<(), GuestError>> {
    invoke(module, Export::Check, call, fuel, (context, command))
}

/// Runs one step of the migration from `from_schema` to the module's own schema.
pub(crate) fn migrate(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
    from_schema: u32,
    step: u32,
) -> Returned<Result<Progress, GuestError>> {
    invoke(module, Export::Migrate, call, fuel, (context, from_schema, step))
}

/// The key that a command touches. Only for modules that export `verification`, like the two
/// functions below.
pub(crate) fn command_key(
    module: &Module,
    call: Call,
    fuel: u64,
    payload: &[u8],
) -> Returned<Option<Vec<u8>>> {
    invoke(module, Export::CommandKey, call, fuel, (payload,))
}

/// The key that a query touches.
pub(crate) fn query_key(
    module: &Module,
    call: Call,
    fuel: u64,
    request: &[u8],
) -> Returned<Option<Vec<u8>>> {
    invoke(module, Export::QueryKey, call, fuel, (request,))
}

/// Checks the machine's invariant. The error describes the violation.
pub(crate) fn invariant(
    module: &Module,
    call: Call,
    fuel: u64,
    context: Context,
) -> Returned<Result<(), String>> {
    invoke(module, Export::Invariant, call, fuel, (context,))
}

/// Creates an instance and drops it. Checks that [`START_FUEL`] is enough for that, and that the
/// exports have the expected types.
pub(crate) fn check_instantiation(module: &Module, call: Call) -> Returned<Result<(), String>> {
    let mut store = store(module, call);
    match instantiate(module, &mut store, START_FUEL) {
        Ok(instance) => {
            let types = types(module, &mut store, &instance).map_err(|why| format!("{why:#}"));
            (store.into_data().into_inner(), Ok(types))
        }
        Err(error) => {
            let mut call = store.into_data().into_inner();
            let failure = match error.downcast_ref::<Trap>() {
                Some(Trap::OutOfFuel) => CallError::Rejected(Rejection::host(HostCode::OutOfFuel)),
                _ => classify_start(&mut call, &error),
            };
            (call, Err(failure))
        }
    }
}

fn types(module: &Module, store: &mut Store<State>, instance: &Instance) -> wasmtime::Result<()> {
    fn has<P, R>(
        module: &Module,
        store: &mut Store<State>,
        instance: &Instance,
        export: Export,
    ) -> wasmtime::Result<()>
    where
        P: ComponentNamedList + Lower,
        R: ComponentNamedList + Lift + 'static,
    {
        instance
            .get_typed_func::<P, R>(&mut *store, module.export(export))
            .map(|_| ())
            .map_err(|why| why.context(format!("its export {} has another type", export.name())))
    }
    type Done = Result<(), GuestError>;
    type Step = Result<Progress, GuestError>;
    type Holds = Result<(), String>;
    type Key = Option<Vec<u8>>;
    has::<(), (Manifest,)>(module, store, instance, Export::Describe)?;
    has::<(Context, &[u8]), (Done,)>(module, store, instance, Export::Init)?;
    has::<(Context, GuestCommand<'_>), (Done,)>(module, store, instance, Export::Check)?;
    has::<(Context, &[GuestCommand<'_>]), (Vec<GuestOutcome>,)>(
        module,
        store,
        instance,
        Export::Apply,
    )?;
    has::<(Context, Trigger), (Done,)>(module, store, instance, Export::React)?;
    has::<(Context, &[u8]), (GuestOutcome,)>(module, store, instance, Export::Query)?;
    has::<(Context, u32, u32), (Step,)>(module, store, instance, Export::Migrate)?;
    if module.verifies() {
        has::<(&[u8],), (Key,)>(module, store, instance, Export::CommandKey)?;
        has::<(&[u8],), (Key,)>(module, store, instance, Export::QueryKey)?;
        has::<(Context,), (Holds,)>(module, store, instance, Export::Invariant)?;
    }
    Ok(())
}

/// Asks a module for its manifest.
pub(crate) fn describe(module: &Module, call: Call, fuel: u64) -> Returned<Manifest> {
    invoke(module, Export::Describe, call, fuel, ())
}

/// Asks a module that exports `layout` for the description of its tables.
pub(crate) fn tables(module: &Module, call: Call, fuel: u64) -> Returned<String> {
    invoke(module, Export::Tables, call, fuel, ())
}

/// Calls a function that returns one value.
fn invoke<P, R>(
    module: &Module,
    export: Export,
    call: Call,
    fuel: u64,
    parameters: P,
) -> Returned<R>
where
    P: ComponentNamedList + Lower,
    (R,): ComponentNamedList + Lift + 'static,
{
    let (mut store, instance) = match enter(module, call, fuel) {
        Ok(entered) => entered,
        Err((call, failure)) => return (call, Err(failure)),
    };
    let result = run::<P, (R,)>(&mut store, &instance, module.export(export), fuel, parameters);
    let left = store.get_fuel().unwrap_or_default();
    let mut call = leave(module, store, instance, result.is_ok());
    call.fuel_used = fuel.saturating_sub(left);
    let result = result.map_err(|error| failure_of(&mut call, export, &error));
    (call, result.map(|(value,)| value))
}

/// Classifies and logs a failed call.
fn failure_of(call: &mut Call, export: Export, error: &wasmtime::Error) -> CallError {
    let failure = classify(call, error);
    tracing::debug!(
        machine = &*call.rights.name, index = call.rights.index.0, ?export, ?failure,
        error = %format_args!("{error:#}"), "call into a module failed"
    );
    failure
}

/// Creates a fresh instance whose host functions work on `call`.
#[expect(clippy::result_large_err, reason = "the call comes back, it is not copied on the way")]
fn enter(
    module: &Module,
    call: Call,
    #[cfg_attr(not(test), expect(unused_variables, reason = "a canary uses it"))] fuel: u64,
) -> Result<(Store<State>, Instance), (Call, CallError)> {
    #[cfg(test)]
    let call = match canary::enter(module, call) {
        Ok(entered) => return Ok(entered),
        Err(call) => *call,
    };
    // Instantiation must never run out of fuel: how much it uses depends on the allocator (wasmtime
    // issue 14331), so it could fail on some replicas and succeed on others.
    #[cfg(test)]
    let start =
        if is_planted(Mistake::FuelBeforeInstantiation) { fuel } else { INSTANTIATION_FUEL };
    #[cfg(not(test))]
    let start = INSTANTIATION_FUEL;
    let mut store = store(module, call);
    match instantiate(module, &mut store, start) {
        Ok(instance) => Ok((store, instance)),
        Err(error) => {
            let mut call = store.into_data().into_inner();
            let failure = classify_start(&mut call, &error);
            Err((call, failure))
        }
    }
}

fn store(module: &Module, call: Call) -> Store<State> {
    let mut store: Store<State> = Store::new(module.engine(), RefCell::new(call));
    store.limiter(|state| state.get_mut());
    store.set_hostcall_fuel(HOSTCALL_BYTES_MAX);
    store
}

fn instantiate(module: &Module, store: &mut Store<State>, fuel: u64) -> wasmtime::Result<Instance> {
    store.set_fuel(fuel)?;
    let instance = module.instantiate(store)?;
    store.data_mut().get_mut().instantiating = false;
    Ok(instance)
}

fn run<P, R>(
    store: &mut Store<State>,
    instance: &Instance,
    export: &ComponentExportIndex,
    fuel: u64,
    parameters: P,
) -> wasmtime::Result<R>
where
    P: ComponentNamedList + Lower,
    R: ComponentNamedList + Lift + 'static,
{
    let function = instance.get_typed_func::<P, R>(&mut *store, export)?;
    #[cfg(test)]
    let fuel = match is_planted(Mistake::FuelBeforeInstantiation) {
        true => store.get_fuel()?,
        false => fuel,
    };
    store.set_fuel(fuel)?;
    function.call(store, parameters)
}

/// Drops the instance and returns the call.
#[cfg_attr(not(test), expect(unused_variables, reason = "a canary uses them"))]
fn leave(module: &Module, store: Store<State>, instance: Instance, ended_well: bool) -> Call {
    #[cfg(test)]
    if ended_well && is_planted(Mistake::InstanceKept) {
        return canary::leave(module, store, instance);
    }
    store.into_data().into_inner()
}

/// Classifies a failed instantiation. A start function gets no input, so a trap in it is equal on
/// every replica. Any other error is a failure of this node.
fn classify_start(call: &mut Call, error: &wasmtime::Error) -> CallError {
    match error.downcast_ref::<Trap>() {
        _ if call.fault.is_some() || call.ended.is_some() => classify(call, error),
        Some(Trap::OutOfFuel) | None => {
            CallError::Fault(call.engine_fault("instantiate a module", error))
        }
        Some(_) => classify(call, error),
    }
}

fn classify(call: &mut Call, error: &wasmtime::Error) -> CallError {
    if let Some(fault) = call.fault.take() {
        return CallError::Fault(fault);
    }
    if let Some(code) = call.ended {
        return CallError::Rejected(Rejection::host(code));
    }
    if error.is::<OutOfMemory>() {
        return CallError::Fault(call.engine_fault("allocate memory", error));
    }
    match error.downcast_ref::<Trap>() {
        Some(Trap::StackOverflow) => CallError::Fault(Fault::StackOverflow {
            machine: call.rights.name.to_string(),
            index: call.rights.index,
        }),
        Some(Trap::OutOfFuel) => CallError::Rejected(Rejection::host(HostCode::OutOfFuel)),
        Some(trap) => CallError::Rejected(call.trapped(*trap)),
        // The engine could not decode the data that the guest passed or returned.
        None => CallError::Rejected(Rejection::host(HostCode::BadInterface)),
    }
}
