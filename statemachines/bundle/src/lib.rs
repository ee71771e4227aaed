//! The released modules of the built-in state machines, as WebAssembly components.
//!
//! The files are in `statemachines/released` and are part of the repository. The SHA-256 of a
//! module is part of a cluster's identity, so all nodes need the same bytes, whichever compiler
//! built their programs. A test of `statemachines/test-modules` builds the modules from source and
//! compares them with the files.
#![warn(missing_docs)]

use std::sync::LazyLock;

use sha2::{Digest, Sha256};

/// A module that is part of the program.
#[derive(Clone, Copy, Debug)]
pub struct Module {
    /// Name of the module. Its state machine has the same name, except for [`failover`].
    pub name: &'static str,
    /// The WASM component.
    pub component: &'static [u8],
    /// SHA-256 of `component`: the identity of the module.
    pub sha256: [u8; 32],
}

impl Module {
    /// Computes the hash.
    pub fn new(name: &'static str, component: &'static [u8]) -> Module {
        Module { name, component, sha256: Sha256::digest(component).into() }
    }
}

/// Returns the modules of a new cluster: "kv" and "membership".
pub fn modules() -> &'static [Module] {
    static MODULES: LazyLock<[Module; 2]> = LazyLock::new(|| {
        [
            Module::new("kv", include_bytes!("../../released/kv-1.2.0.wasm")),
            Module::new("membership", include_bytes!("../../released/membership-1.3.0.wasm")),
        ]
    });
    &*MODULES
}

/// Returns the modules with which earlier releases have created their clusters, oldest first. Such
/// a cluster keeps its modules until they are upgraded.
pub fn earlier() -> &'static [Module] {
    static EARLIER: LazyLock<[Module; 5]> = LazyLock::new(|| {
        [
            Module::new("kv", include_bytes!("../../released/kv-1.0.0.wasm")),
            Module::new("kv", include_bytes!("../../released/kv-1.1.0.wasm")),
            Module::new("membership", include_bytes!("../../released/membership-1.0.0.wasm")),
            Module::new("membership", include_bytes!("../../released/membership-1.1.0.wasm")),
            Module::new("membership", include_bytes!("../../released/membership-1.2.0.wasm")),
        ]
    });
    &*EARLIER
}

/// Returns the module "auth". It is not part of a new cluster: a node installs it when a client
/// first adds a user or role.
pub fn auth() -> &'static Module {
    static AUTH: LazyLock<Module> =
        LazyLock::new(|| Module::new("auth", include_bytes!("../../released/auth-1.0.0.wasm")));
    &AUTH
}

/// Returns the module "failover". It is not part of a new cluster: `pgraft run` installs it as the
/// machine "pgraft-failover".
pub fn failover() -> &'static Module {
    static FAILOVER: LazyLock<Module> = LazyLock::new(|| {
        Module::new("failover", include_bytes!("../../released/failover-1.4.0.wasm"))
    });
    &FAILOVER
}

/// Returns the modules "failover" of earlier releases, which `pgraft run` upgrades.
pub fn earlier_failovers() -> [Module; 4] {
    [
        Module::new("failover", include_bytes!("../../released/failover-1.0.0.wasm")),
        Module::new("failover", include_bytes!("../../released/failover-1.1.0.wasm")),
        Module::new("failover", include_bytes!("../../released/failover-1.2.0.wasm")),
        Module::new("failover", include_bytes!("../../released/failover-1.3.0.wasm")),
    ]
}
