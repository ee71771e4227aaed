//! A loaded module: the functions that it exports and its manifest. `modules.rs` loads modules.

use std::sync::Arc;

use pgraft_layout::Layout;
use wasmtime::component::{ComponentExportIndex, Instance, InstancePre};
use wasmtime::{Engine, Store};

use crate::guest::imports::State;
use crate::guest::interface::Manifest;
use crate::limits::{API_BYTES_MAX, NAME_BYTES_MAX};
use crate::rejection::{HostCode, Rejection};

/// A function that a module exports.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Export {
    Describe,
    Init,
    Check,
    Apply,
    React,
    Query,
    Migrate,
    CommandKey,
    QueryKey,
    Invariant,
    Tables,
}

impl Export {
    /// The functions of the interface `guest`, in the order of [`Export`].
    pub(crate) const GUEST: [(Export, &'static str); 7] = [
        (Export::Describe, "describe"),
        (Export::Init, "init"),
        (Export::Check, "check"),
        (Export::Apply, "apply"),
        (Export::React, "react"),
        (Export::Query, "query"),
        (Export::Migrate, "migrate"),
    ];
    /// The functions of the interface `verification`, which follow in [`Export`].
    pub(crate) const VERIFICATION: [(Export, &'static str); 3] = [
        (Export::CommandKey, "command-key"),
        (Export::QueryKey, "query-key"),
        (Export::Invariant, "invariant"),
    ];

    pub(crate) fn name(self) -> &'static str {
        let mut all = Export::GUEST.iter().chain(&Export::VERIFICATION);
        all.find(|(export, _)| *export as usize == self as usize).map_or("", |(_, name)| name)
    }
}

/// A loaded module with its exports and its manifest.
pub(crate) struct Module {
    /// The component of a module that came with the program. Bootstrap stores it in state.db.
    pub(crate) component: Option<Arc<[u8]>>,
    /// The module's description of itself.
    pub(crate) manifest: Manifest,
    /// The description of its tables, if it has one, or what is wrong with it. Nodes of earlier
    /// versions do not read it, so it must not decide whether the module is loaded or installed.
    pub(crate) layout: Result<Option<Arc<Layout>>, String>,
    /// The function `tables`.
    pub(crate) tables: Option<ComponentExportIndex>,
    linked: InstancePre<State>,
    /// Indexed by [`Export`]. The functions of `verification` are present only if the module
    /// exports them.
    exports: Vec<ComponentExportIndex>,
}

impl Module {
    /// A module whose manifest is not known yet. `exports` has the order of [`Export`].
    pub(crate) fn new(linked: InstancePre<State>, exports: Vec<ComponentExportIndex>) -> Module {
        let manifest = Manifest::default();
        Module { component: None, manifest, layout: Ok(None), tables: None, linked, exports }
    }

    /// The description of its tables, if it has a valid one.
    pub(crate) fn layout(&self) -> Option<&Arc<Layout>> {
        self.layout.as_ref().ok()?.as_ref()
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.linked.engine()
    }

    pub(crate) fn export(&self, export: Export) -> &ComponentExportIndex {
        match (export, &self.tables) {
            (Export::Tables, Some(tables)) => tables,
            _ => &self.exports[export as usize],
        }
    }

    /// Schema version of the rows that the module reads and writes.
    pub(crate) fn schema(&self) -> u32 {
        self.manifest.schema
    }

    /// Whether the module exports the interface `verification`.
    pub(crate) fn verifies(&self) -> bool {
        self.exports.len() > Export::GUEST.len()
    }

    pub(crate) fn instantiate(&self, store: &mut Store<State>) -> wasmtime::Result<Instance> {
        self.linked.instantiate(store)
    }

    /// Checks the lengths and the schema versions in the manifest.
    ///
    /// # Errors
    /// What is wrong with the manifest.
    pub(crate) fn check_manifest(&self) -> Result<(), Rejection> {
        let Manifest { name, version, schema, migrates_from, api, .. } = &self.manifest;
        let bad = |text: String| Err(Rejection::with_message(HostCode::BadModule, text));
        for (what, bytes, most) in [
            ("name", name.len(), NAME_BYTES_MAX),
            ("version", version.len(), NAME_BYTES_MAX),
            ("api", api.len(), API_BYTES_MAX),
        ] {
            if bytes > most {
                return bad(format!(
                    "the module's {what} has {bytes} bytes; at most {most} are allowed"
                ));
            }
        }
        if migrates_from > schema {
            return bad(format!("the module migrates from schema {migrates_from} to {schema}"));
        }
        Ok(())
    }
}
