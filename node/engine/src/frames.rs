//! Checks that the native stack frames are not too large for the costs that `depth.rs` counts.
//! Reads the frame size of each function from the compiled code.
//!
//! The cost of a function covers every value that it can hold at the same time. An optimising
//! compiler also keeps computed values that it needs again later. A malicious module can thereby
//! get frames a hundred times larger than its cost. Optimised code with such frames is not used.
//! Without optimisation, the cost covers every value.

use object::{Architecture, Object, ObjectSection, ObjectSymbol};

use crate::survey::Survey;
use crate::{DEPTH_COST_MAX, STACK_BYTES_MAX};

/// Maximum bytes of native stack per unit of cost.
const STACK_BYTES_PER_COST_MAX: u64 = 2;
/// Bytes of every frame: the return address and the saved frame pointer of the caller.
const LINK_BYTES: u64 = 16;
/// Stack that the counter does not cover: one function that exceeds the limit or makes no calls,
/// and wasmtime's entry code.
const UNCOUNTED_BYTES: u64 =
    STACK_BYTES_PER_COST_MAX * crate::limits::FUNCTION_COST_MAX + (64 << 10);

const _: () = {
    let counted = STACK_BYTES_PER_COST_MAX * DEPTH_COST_MAX as u64;
    assert!(counted + UNCOUNTED_BYTES <= STACK_BYTES_MAX as u64, "what is allowed must fit");
};

/// Whether every frame is small enough. `None` if this program cannot read the frames of the
/// architecture.
///
/// # Errors
/// When `code` was not compiled by the engine.
pub(crate) fn frames_fit_costs(code: &[u8], survey: &Survey) -> Result<Option<bool>, String> {
    let file = object::File::parse(code).map_err(|why| format!("read the compiled code: {why}"))?;
    if file.architecture() != Architecture::X86_64 {
        return Ok(None);
    }
    let text = file.section_by_name(".text").ok_or("the compiled code has no section .text")?;
    let bytes = text.data().map_err(|why| format!("read the compiled code: {why}"))?;
    let mut seen = 0;
    for symbol in file.symbols() {
        let Some((module, function)) = symbol.name().ok().and_then(parse_symbol) else { continue };
        let module = survey.modules.get(module).ok_or("code of a module that is not there")?;
        let body = function.checked_sub(module.imported_functions as usize);
        // The last function was added by `depth.rs` and needs almost no stack.
        let Some(cost) = body.and_then(|body| module.functions.get(body)).map(|f| f.cost) else {
            continue;
        };
        let at = usize::try_from(symbol.address()).map_err(|_| "a symbol beyond memory")?;
        let frame = bytes.get(at..).and_then(frame);
        if frame.is_none_or(|frame| frame > STACK_BYTES_PER_COST_MAX * u64::from(cost)) {
            return Ok(Some(false));
        }
        seen += 1;
    }
    let all: usize = survey.modules.iter().map(|module| module.functions.len()).sum();
    if seen == all {
        Ok(Some(true))
    } else {
        Err(format!("{seen} of {all} functions are in the compiled code"))
    }
}

/// Parses the module index and function index from a symbol such as `wasm[0]::function[12]::name`.
fn parse_symbol(symbol: &str) -> Option<(usize, usize)> {
    let (module, rest) = symbol.strip_prefix("wasm[")?.split_once("]::function[")?;
    let (function, _) = rest.split_once(']')?;
    Some((module.parse().ok()?, function.parse().ok()?))
}

/// `push rbp; mov rbp, rsp`.
const PROLOGUE: &[u8] = &[0x55, 0x48, 0x89, 0xe5];
/// `mov r11, rsp; sub r11, n`. A loop that touches each page down to `r11` follows.
const PROBE_LOOP: &[u8] = &[0x49, 0x89, 0xe3, 0x49, 0x81, 0xeb];
/// `sub rsp, 4096; mov dword ptr [rsp], 0`. Touches one page.
const PROBE: &[u8] = &[0x48, 0x81, 0xec, 0, 0x10, 0, 0, 0xc7, 0x04, 0x24, 0, 0, 0, 0];
/// `add rsp, n`. Restores the stack pointer after the pages were touched.
const RESTORE_AFTER_PROBE: &[u8] = &[0x48, 0x81, 0xc4];
/// `sub rsp, n`, where `n` has four bytes or one byte.
const ENLARGE: &[u8] = &[0x48, 0x81, 0xec];
const ENLARGE_BYTE: &[u8] = &[0x48, 0x83, 0xec];
/// Number of bytes searched for unknown code that enlarges the frame.
const UNKNOWN_WITHIN_BYTES: usize = 64;

/// Frame size of a function in x86-64 code. `None` if the start of the function is not recognised.
fn frame(code: &[u8]) -> Option<u64> {
    let number =
        |bytes: &[u8]| bytes.first_chunk().map(|four| u64::from(u32::from_le_bytes(*four)));
    let mut rest = code.strip_prefix(PROLOGUE)?;
    if let Some(pages) = rest.strip_prefix(PROBE_LOOP) {
        // The size is rounded up to a whole page.
        return Some(LINK_BYTES + number(pages)?);
    }
    let mut probed = false;
    while let Some(more) = rest.strip_prefix(PROBE) {
        (rest, probed) = (more, true);
    }
    if probed {
        rest = rest.strip_prefix(RESTORE_AFTER_PROBE)?.get(4..)?;
    }
    if let Some(size) = rest.strip_prefix(ENLARGE) {
        return Some(LINK_BYTES + number(size)?);
    }
    if let Some([size, ..]) = rest.strip_prefix(ENLARGE_BYTE) {
        return Some(LINK_BYTES + u64::from(*size));
    }
    let head = &rest[..rest.len().min(UNKNOWN_WITHIN_BYTES)];
    let enlarges = |known: &[u8]| head.windows(known.len()).any(|bytes| bytes == known);
    let unknown = probed || enlarges(ENLARGE) || enlarges(&PROBE_LOOP[..3]);
    (!unknown).then_some(LINK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::frame;

    #[test]
    fn frames_are_read() {
        let begun = |rest: &[u8]| [super::PROLOGUE, rest, &[0x90; 80]].concat();
        assert_eq!(frame(&begun(&[])), Some(16));
        assert_eq!(frame(&begun(&[0x48, 0x83, 0xec, 0x20])), Some(16 + 0x20));
        assert_eq!(frame(&begun(&[0x48, 0x81, 0xec, 0, 3, 0, 0])), Some(16 + 0x300));
        let pages = [0x49, 0x89, 0xe3, 0x49, 0x81, 0xeb, 0, 0x80, 0, 0];
        assert_eq!(frame(&begun(&pages)), Some(16 + 0x8000));
        let probes = [super::PROBE, super::PROBE, &[0x48, 0x81, 0xc4, 0, 0x20, 0, 0]].concat();
        let probed = [&probes[..], &[0x48, 0x81, 0xec, 0x10, 0x2f, 0, 0]].concat();
        assert_eq!(frame(&begun(&probed)), Some(16 + 0x2f10));
        // Unknown code must not be treated as a small frame.
        assert_eq!(frame(&begun(&[0x90, 0x48, 0x81, 0xec, 0, 3, 0, 0])), None);
        assert_eq!(frame(&[0x90; 80]), None);
    }
}
