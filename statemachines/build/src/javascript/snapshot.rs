//! Makes a module that begins with a given memory, like the tool Wizer. The engine has no other
//! state: its table is constant, and its stack pointer is at the top between two calls.

use wasm_encoder::{
    ConstExpr, DataCountSection, DataSection, ExportKind, ExportSection, MemorySection, MemoryType,
    Module, RawSection,
};
use wasmparser::{ExternalKind, Parser, Payload};

/// The exports that have run before the snapshot, and must not run again.
pub(super) const START_FUNCTIONS: [&str; 2] = ["_initialize", "start"];
/// Blocks of zeros are left out. With this size, 64 MiB have fewer segments than a node allows.
const BLOCK_BYTES: usize = 4096;
const PAGE_BYTES: usize = 64 << 10;

pub(super) fn with_memory(engine: &[u8], memory: &[u8]) -> wasmparser::Result<Vec<u8>> {
    let mut data = DataSection::new();
    for (block, at) in memory.chunks(BLOCK_BYTES).zip((0..).step_by(BLOCK_BYTES)) {
        if block != [0; BLOCK_BYTES] {
            data.active(0, &ConstExpr::i32_const(at), block.iter().copied());
        }
    }
    let mut module = Module::new();
    for payload in Parser::new(0).parse_all(engine) {
        match payload? {
            Payload::DataSection(_) => module.section(&data),
            Payload::DataCountSection { .. } => {
                module.section(&DataCountSection { count: data.len() })
            }
            Payload::MemorySection(_) => module.section(MemorySection::new().memory(MemoryType {
                minimum: (memory.len() / PAGE_BYTES) as u64,
                maximum: None,
                memory64: false,
                shared: false,
                page_size_log2: None,
            })),
            Payload::ExportSection(exports) => {
                let mut kept = ExportSection::new();
                for export in exports {
                    let export = export?;
                    let kind = match export.kind {
                        _ if START_FUNCTIONS.contains(&export.name) => continue,
                        ExternalKind::Memory => ExportKind::Memory,
                        _ => ExportKind::Func,
                    };
                    kept.export(export.name, kind, export.index);
                }
                module.section(&kept)
            }
            other => match other.as_section() {
                Some((id, range)) => module.section(&RawSection { id, data: &engine[range] }),
                None => continue,
            },
        };
    }
    Ok(module.finish())
}
