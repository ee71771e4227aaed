//! The wasmtime configuration. The program, PostgreSQL and simulations all use it.
//!
//! Replicas compute identical results only with this configuration: a fixed fuel table, canonical
//! NaNs, no threads, no relaxed SIMD and no signal handlers. Compiled code can be loaded in every
//! [`Place`], because only run-time settings differ: the allocator and the size of its pool.
//!
//! The steps from a component to compiled code:
//!
//! ```text
//!  survey.rs            depth.rs                  wasmtime     frames.rs
//!  checks the limits -> adds a counter of the  -> compiles  -> checks the size of
//!  of a module          stack depth                            the stack frames
//! ```
//!
//! `pgraft-host` loads modules, provides the host functions and limits each call. A compiler is
//! included only with the feature `compiler`.
#![warn(missing_docs)]

#[cfg(feature = "compiler")]
mod compile;
pub mod compiler_protocol;
#[cfg(feature = "compiler")]
mod depth;
#[cfg(feature = "compiler")]
mod frames;
#[cfg(feature = "compiler")]
mod inspect;
mod interface;
pub mod limits;
#[cfg(feature = "shared-code")]
mod shared_code;
#[cfg(feature = "compiler")]
mod survey;

use wasmtime::{
    Config, Enabled, Engine, InstanceAllocationStrategy, OperatorCost, PoolingAllocationConfig,
    Result,
};

#[cfg(feature = "compiler")]
pub use compile::{component, imports, precompile, precompile_built_in, precompile_with};
#[cfg(feature = "compiler")]
pub use inspect::{Facts, inspect};
pub use interface::{PACKAGE, VERSION, check_supported, unversioned_name};

/// Maximum size of a guest's linear memory, in bytes. Compiled code assumes that this much address
/// space is reserved.
pub const MEMORY_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a guest's table, in elements.
pub const TABLE_ELEMENTS_MAX: usize = 20_000;
/// Native stack available to a guest, in bytes. A thread that calls guests needs at least twice as
/// much. It is large enough for [`DEPTH_COST_MAX`], so a guest never overflows the native stack.
pub const STACK_BYTES_MAX: usize = 4 << 20;
/// Maximum stack cost of all active functions of a guest together. A function costs 64, plus 8 or
/// 16 for each of its values (`survey.rs`).
pub const DEPTH_COST_MAX: u32 = 7 << 18;
/// Maximum size of the special table that `depth.rs` adds to a module. A guest whose stack is too
/// deep tries to grow this table. The host recognises the stack overflow by this maximum.
pub const TOO_DEEP_TABLE_MAX: usize = 0;
/// Version of the stack accounting. Increase it whenever a change could end a call at another
/// point.
pub const DEPTH_VERSION: u32 = 1;
/// Fuel that each operator of a guest costs: the defaults of wasmtime, with one exception. Fuel
/// decides whether a command succeeds, so every node must use the same costs.
pub const COSTS: OperatorCost = {
    let mut costs = OperatorCost::new();
    // The default is 0, but the kernel must clear the 64 KiB of each new page.
    costs.variable.memory_grow_per_page = 255;
    costs
};
/// Version of [`COSTS`], a part of the [`fingerprint`]. Increase it whenever a cost changes.
pub const COSTS_VERSION: u32 = 1;
/// When a pool slot is freed, the process fills this many bytes of its memory with zeros and keeps
/// them. It returns the rest to the kernel.
const MEMORY_KEEP_RESIDENT_BYTES: usize = 2 << 20;
/// The same for the table in a pool slot.
const TABLE_KEEP_RESIDENT_BYTES: usize = 64 << 10;
/// Core instances per component instance: the guest, and small adapters that `wit-component` adds
/// for indirect calls and other interfaces.
const CORE_INSTANCES_PER_COMPONENT: u32 = 8;
/// Tables per component instance.
const TABLES_PER_COMPONENT: u32 = 16;

/// The wasmtime version in the workspace manifest. A test compares the two.
pub const WASMTIME_VERSION: &str = "48.0.11";

/// Where the engine runs. This determines how many guests can exist at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// The program `pgraft`, with one apply thread and several reader threads.
    Program,
    /// A background worker of a PostgreSQL server.
    PostgreSql,
    /// A simulation with many nodes in one process.
    Simulation,
}

impl Place {
    /// Maximum number of guests at the same time. Instantiation fails above it.
    pub const fn instances_max(self) -> u32 {
        match self {
            Place::Program | Place::PostgreSql => 36,
            Place::Simulation => 16,
        }
    }
}

/// Settings that may differ between two engines without changing any result of a guest. The tests
/// of `pgraft-host` compare several combinations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Memory comes from a pool mapped in advance. Otherwise each memory is mapped when it is
    /// needed.
    pub pooled: bool,
    /// Memories start as copy-on-write images. Code must be compiled and loaded with the same
    /// value.
    pub copy_on_write: bool,
    /// The compiler optimises. Has no effect without the feature `compiler`.
    pub optimised: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options { pooled: true, copy_on_write: true, optimised: true }
    }
}

/// Returns the configuration of an engine.
pub fn config(place: Place, options: Options) -> Config {
    let mut config = Config::new();
    // A call must be interrupted at the same instruction on every replica. Fuel guarantees this;
    // epochs depend on the clock.
    config.consume_fuel(true).operator_cost(COSTS).epoch_interruption(false);
    config
        .wasm_relaxed_simd(false)
        .wasm_memory64(false)
        .wasm_custom_page_sizes(false)
        .wasm_tail_call(false)
        .wasm_wide_arithmetic(false)
        // wasmtime 48 panics on a component with several modules if this is `false`.
        .wasm_multi_memory(true)
        .concurrency_support(false);
    // Do not install signal handlers: PostgreSQL uses SIGFPE, and Rust uses SIGSEGV.
    config.signals_based_traps(false).macos_use_mach_ports(false);
    // Do not reserve 4 GiB per memory, so that the engine also starts under `ulimit -v`. A memory
    // that cannot move fails to grow at the same size on every node.
    config
        .memory_reservation(MEMORY_BYTES_MAX as u64)
        .memory_may_move(false)
        .memory_reservation_for_growth(0)
        .memory_guard_size(0)
        .guard_before_linear_memory(false)
        .memory_init_cow(options.copy_on_write)
        .max_wasm_stack(STACK_BYTES_MAX)
        // Async stacks are not used, but wasmtime requires this size to be at least
        // `max_wasm_stack`.
        .async_stack_size(STACK_BYTES_MAX);
    config.native_unwind_info(false).generate_address_map(true);
    #[cfg(feature = "compiler")]
    compile::configure(&mut config, options);
    if options.pooled {
        config.allocation_strategy(InstanceAllocationStrategy::Pooling(pool(place)));
    } else {
        config.allocation_strategy(InstanceAllocationStrategy::OnDemand);
    }
    config
}

/// The pool has room for [`Place::instances_max`] guests.
fn pool(place: Place) -> PoolingAllocationConfig {
    let instances = place.instances_max();
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(instances)
        .total_core_instances(instances * CORE_INSTANCES_PER_COMPONENT)
        .total_memories(instances)
        .total_tables(instances * TABLES_PER_COMPONENT)
        .max_tables_per_module(TABLES_PER_COMPONENT)
        .max_core_instances_per_component(CORE_INSTANCES_PER_COMPONENT)
        .max_tables_per_component(TABLES_PER_COMPONENT)
        .max_memories_per_component(1)
        .max_memory_size(MEMORY_BYTES_MAX)
        .table_elements(TABLE_ELEMENTS_MAX)
        .linear_memory_keep_resident(MEMORY_KEEP_RESIDENT_BYTES)
        .table_keep_resident(TABLE_KEEP_RESIDENT_BYTES)
        .pagemap_scan(Enabled::Auto);
    pool
}

/// Creates an engine for `place`. If the address space is too small for the pool (`ulimit -v`), it
/// allocates guest memory on demand. This costs about 40 us more per instance. The compiled code is
/// the same.
///
/// Takes much less than a millisecond. Reserves address space of [`MEMORY_BYTES_MAX`] per slot.
///
/// # Errors
/// When the engine cannot be created even without a pool.
pub fn engine(place: Place) -> Result<Engine> {
    let options = Options::default();
    match Engine::new(&config(place, options)) {
        Ok(engine) => Ok(engine),
        Err(error) => {
            tracing::warn!(
                %error,
                "not enough address space for the memory pool (see ulimit -v); allocating guest \
                 memory on demand"
            );
            Engine::new(&config(place, Options { pooled: false, ..options }))
        }
    }
}

/// Creates an engine with specific [`Options`], for programs that compare engines.
///
/// # Errors
/// When the engine cannot be created.
pub fn engine_with(place: Place, options: Options) -> Result<Engine> {
    Engine::new(&config(place, options))
}

/// Identifies everything that affects compiled code and its results. Code compiled under one
/// fingerprint must not run under another.
pub fn fingerprint() -> String {
    let (arch, os) = (std::env::consts::ARCH, std::env::consts::OS);
    format!("wasmtime {WASMTIME_VERSION} costs {COSTS_VERSION} depth {DEPTH_VERSION} {arch} {os}")
}
