//! Converts guests to components and compiles them ahead of time. Available only with the feature
//! `compiler`.
//!
//! Never compile on the apply thread or inside a PostgreSQL process. A small guest takes tens of
//! milliseconds, a large one a minute. wasmtime does not guarantee that malicious input compiles in
//! bounded time or without a panic: its security policy excludes denial of service during
//! compilation.

use std::panic::{AssertUnwindSafe, catch_unwind};

use wasmtime::{Config, Engine, Error, OptLevel, Result, format_err};

use crate::depth::add_depth_counters;
use crate::frames::frames_fit_costs;
use crate::survey::survey;
use crate::{Options, Place, config};

/// Settings that only a compiler has.
pub(crate) fn configure(config: &mut Config, options: Options) {
    config.cranelift_nan_canonicalization(true);
    config.cranelift_opt_level(if options.optimised { OptLevel::Speed } else { OptLevel::None });
}

/// Offset of the version field in a WASM file. The version is 1 for a core module and higher for a
/// component.
const VERSION_AT: usize = 4;

/// Converts a guest to a component. A core module must contain the description of its interface, as
/// compilers embed it. A component is returned unchanged.
///
/// # Errors
/// When `guest` is not WASM, or is a core module without an interface description.
pub fn component(guest: &[u8]) -> Result<Vec<u8>> {
    match guest {
        [0, b'a', b's', b'm', ..] if guest[VERSION_AT..].starts_with(&[1, 0, 0, 0]) => {
            let encoder = wit_component::ComponentEncoder::default().validate(true);
            let encoded = encoder.module(guest).and_then(|mut encoder| encoder.encode());
            encoded.map_err(|why| format_err!("not a guest with an interface: {why:#}"))
        }
        [0, b'a', b's', b'm', ..] => Ok(guest.to_vec()),
        _ => {
            Err(format_err!("not WASM: the file begins with {:02x?}", &guest[..guest.len().min(4)]))
        }
    }
}

/// Returns the full names of all imports of a component, sorted.
///
/// # Errors
/// When `component` is not a valid component, or its interface cannot be decoded.
pub fn imports(component: &[u8]) -> Result<Vec<String>> {
    let decoded = wit_component::decode(component)
        .map_err(|why| format_err!("not a component that can be read: {why:#}"))?;
    let wit_component::DecodedWasm::Component(resolve, world) = decoded else {
        return Err(format_err!("a description of an interface, and no component"));
    };
    let names = resolve.worlds[world].imports.keys().map(|key| resolve.name_world_key(key));
    let mut names: Vec<String> = names.collect();
    names.sort();
    Ok(names)
}

/// Compiles `component` for the architecture of this program.
///
/// The code uses only the baseline instructions of the architecture, so it runs on every CPU of
/// that architecture. Takes 60 to 190 ms for a guest of 37 KB.
///
/// # Errors
/// When `component` is not a valid component for this engine.
pub fn precompile(component: &[u8]) -> Result<Vec<u8>> {
    compile(component, &target(), Options::default(), false)
}

/// Like [`precompile`], for a module that is built into the program. It is optimised even on
/// architectures on which the stack frames of compiled code cannot be checked.
///
/// # Errors
/// As [`precompile`].
pub fn precompile_built_in(component: &[u8]) -> Result<Vec<u8>> {
    compile(component, &target(), Options::default(), true)
}

/// Like [`precompile`], with specific [`Options`], for tests that compare engines.
///
/// # Errors
/// As [`precompile`].
pub fn precompile_with(component: &[u8], options: Options) -> Result<Vec<u8>> {
    compile(component, &target(), options, false)
}

fn compile(component: &[u8], target: &str, options: Options, ours: bool) -> Result<Vec<u8>> {
    let surveyed = survey(component).map_err(Error::msg)?;
    let limited = add_depth_counters(component, &surveyed).map_err(Error::msg)?;
    let fit = |code: &[u8]| frames_fit_costs(code, &surveyed).map_err(Error::msg);
    if options.optimised {
        let code = translate(&limited, target, options)?;
        // Accept unknown frame sizes only for built-in modules, because they are trusted.
        if fit(&code)?.unwrap_or(ours) {
            return Ok(code);
        }
    }
    let code = translate(&limited, target, Options { optimised: false, ..options })?;
    match fit(&code)? {
        Some(true) | None => Ok(code),
        Some(false) => {
            Err(format_err!("the stack frame of a function is too large for its number of values"))
        }
    }
}

fn translate(component: &[u8], target: &str, options: Options) -> Result<Vec<u8>> {
    // A compiler does not need the address space of the pool.
    let mut config = config(Place::Program, Options { pooled: false, ..options });
    // Setting a target disables the detection of extensions of this CPU.
    config.target(target)?;
    let engine = Engine::new(&config)?;
    // wasmtime's compiler has panicked on unusual components. A panic is reported as an error.
    let compile = || {
        catch_unwind(AssertUnwindSafe(|| engine.precompile_component(component)))
            .unwrap_or_else(|_| Err(format_err!("the compiler panicked on this component")))
    };
    #[cfg(feature = "shared-code")]
    let compile = || crate::shared_code::get(&engine, component, compile);
    compile()
}

/// The target triple of this computer.
fn target() -> String {
    let (system, environment) = match std::env::consts::OS {
        "macos" => ("apple", "darwin"),
        "linux" => ("unknown", "linux-gnu"),
        other => ("unknown", other),
    };
    format!("{}-{system}-{environment}", std::env::consts::ARCH)
}
