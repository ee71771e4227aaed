//! Runs the top level of a project's files in the engine, and returns the engine's memory.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::io::Write as _;
use std::path::PathBuf;
use std::{env, fs, thread};

use pgraft_engine::{Options, Place, STACK_BYTES_MAX};
use wasmtime::{Caller, Engine, Error, Extern, Linker, Memory, Module, Result, Store, Trap};

use super::JAVASCRIPT_ENGINE;
use super::sources::Sources;

/// Ends an endless loop after some seconds.
const FUEL: u64 = 20_000_000_000;

pub(super) struct Started {
    pub(super) memory: Vec<u8>,
    /// The description of the tables; empty if there is none.
    pub(super) tables: String,
}

struct Host {
    sources: Sources,
    tables: String,
    /// The lines that the engine has logged. After a trap, the last one is the reason.
    log: String,
}

/// The error is a message for the user.
pub(super) fn start(sources: Sources) -> Result<Started, String> {
    let thread = thread::Builder::new().stack_size(2 * STACK_BYTES_MAX).spawn(|| run(sources));
    let started = thread.map_err(|why| why.to_string())?.join();
    started.expect("the thread does not panic").map_err(|why| format!("{why:#}"))
}

fn run(sources: Sources) -> Result<Started> {
    let options = Options { pooled: false, optimised: false, ..Options::default() };
    let engine = pgraft_engine::engine_with(Place::Program, options)?;
    let module = compiled(&engine)?;
    let mut linker = Linker::new(&engine);
    linker.func_wrap("pgraft:machine/storage@0.1.0", "get", answer)?;
    linker.func_wrap("pgraft:machine/log@0.1.0", "write", log)?;
    linker.define_unknown_imports_as_traps(&module)?;
    let host = Host { sources, tables: String::new(), log: String::new() };
    let mut store = Store::new(&engine, host);
    store.set_fuel(FUEL)?;
    let instance = linker.instantiate(&mut store, &module)?;
    for name in super::snapshot::START_FUNCTIONS {
        let done = instance.get_typed_func::<(), ()>(&mut store, name)?.call(&mut store, ());
        let log = store.data().log.trim_end();
        done.map_err(|why| match why.downcast_ref() {
            Some(Trap::OutOfFuel) => Error::msg("its top level does not end; look for a loop"),
            Some(Trap::UnreachableCodeReached) if !log.is_empty() => Error::msg(log.to_owned()),
            _ => Error::msg(why.root_cause().to_string()),
        })?;
    }
    let _not_shown = std::io::stderr().write_all(store.data().log.as_bytes());
    let memory = instance.get_memory(&mut store, "memory").expect("the engine exports it");
    Ok(Started { memory: memory.data(&store).to_vec(), tables: store.into_data().tables })
}

/// Stands in for `storage.get`, and answers the function `ask` of glue.c.
fn answer(mut caller: Caller<'_, Host>, at: u32, length: u32, result_at: u32) -> Result<()> {
    let question = text(&mut caller, at, length)?;
    let host = caller.data_mut();
    let answer = match question.split('\0').collect::<Vec<_>>()[..] {
        ["resolve", importer, path] => host.sources.resolve(importer, path).map(Vec::from),
        ["read", name, _] => host.sources.read(name),
        ["tables", tables, _] => {
            tables.clone_into(&mut host.tables);
            Ok(Vec::new())
        }
        _ => Err(format!("the engine asks {question:?}")),
    };
    let mut answer = answer.map_err(Error::msg)?;
    answer.push(0);
    let length = u32::try_from(answer.len())?;
    let allocate = caller.get_export("cabi_realloc").and_then(Extern::into_func);
    let allocate = allocate.expect("the engine exports it").typed(&caller)?;
    let at: u32 = allocate.call(&mut caller, (0, 0, 1, length))?;
    let (memory, some) = (memory(&mut caller), [1, at, length].map(u32::to_le_bytes));
    memory.write(&mut caller, at as usize, &answer)?;
    Ok(memory.write(&mut caller, result_at as usize, some.as_flattened())?)
}

fn log(mut caller: Caller<'_, Host>, _level: u32, at: u32, length: u32) -> Result<()> {
    let line = text(&mut caller, at, length)? + "\n";
    caller.data_mut().log += &line;
    Ok(())
}

fn memory(caller: &mut Caller<'_, Host>) -> Memory {
    caller.get_export("memory").and_then(Extern::into_memory).expect("the engine exports it")
}

fn text(caller: &mut Caller<'_, Host>, at: u32, length: u32) -> Result<String> {
    let mut bytes = vec![0; length as usize];
    memory(caller).read(caller, at as usize, &mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Compiles the engine, which takes seconds, or loads it from the user's cache.
#[expect(unsafe_code, reason = "compiled code cannot be checked, only its hash")]
fn compiled(engine: &Engine) -> Result<Module> {
    let folder = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = folder("XDG_CACHE_HOME").or_else(|| Some(folder("HOME")?.join(".cache")));
    let Some(cache) = cache.map(|cache| cache.join("pgraft")) else {
        return Module::new(engine, JAVASCRIPT_ENGINE);
    };
    let input = hash((engine.precompile_compatibility_hash(), JAVASCRIPT_ENGINE));
    let file = cache.join(format!("javascript-{input:016x}"));
    if let Some((code, sum)) = fs::read(&file).unwrap_or_default().split_last_chunk()
        && hash(code).to_le_bytes() == *sum
        // SAFETY: the lines below wrote this file, and the hash shows that it is complete.
        && let Ok(module) = unsafe { Module::deserialize(engine, code) }
    {
        return Ok(module);
    }
    let module = Module::new(engine, JAVASCRIPT_ENGINE)?;
    let mut code = module.serialize()?;
    code.extend(hash(&code).to_le_bytes());
    let _not_kept = fs::create_dir_all(cache).and_then(|()| fs::write(file, code));
    Ok(module)
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
