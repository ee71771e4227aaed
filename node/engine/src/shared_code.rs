//! Lets the processes of the tests share compiled code: hundreds of them need the same modules.
//!
//! Only development builds contain this file. They read and fill the folder that the environment
//! variable `PGRAFT_TEST_CODE` names. They also read the folder `pgraft-code` beside the program,
//! which `scripts/install --dev` fills. A process that cannot use either compiles the module.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::path::{Path, PathBuf};

use wasmtime::{Engine, Result};

/// Smaller components compile quickly, and tests generate many of them.
const COMPONENT_BYTES_MIN: usize = 16 << 10;

/// The code of `component` for `engine`, from the shared folder or from `compile`.
pub(crate) fn get(
    engine: &Engine,
    component: &[u8],
    compile: impl FnOnce() -> Result<Vec<u8>>,
) -> Result<Vec<u8>> {
    let input = (engine.precompile_compatibility_hash(), component);
    let compile = || {
        let folder = std::env::current_exe().map(|it| it.with_file_name("pgraft-code"));
        folder.and_then(|it| fs::read(path_in(&it, &input))).or_else(|_| compile())
    };
    match std::env::var_os("PGRAFT_TEST_CODE").map(PathBuf::from) {
        Some(folder) if folder.is_absolute() && component.len() >= COMPONENT_BYTES_MIN => {
            get_in(&folder, &input, compile)
        }
        _ => compile(),
    }
}

fn path_in(folder: &Path, input: impl Hash) -> PathBuf {
    let mut hasher = DefaultHasher::new();
    input.hash(&mut hasher);
    folder.join(format!("{:016x}", hasher.finish()))
}

fn get_in(
    folder: &Path,
    input: impl Hash,
    compile: impl FnOnce() -> Result<Vec<u8>>,
) -> Result<Vec<u8>> {
    let path = path_in(folder, input);
    if let Ok(code) = fs::read(&path) {
        return Ok(code);
    }
    let code = compile()?;
    let writer = format!("{}-{:?}", std::process::id(), std::thread::current().id());
    let unfinished = path.with_extension(writer);
    let _not_shared = fs::create_dir_all(folder)
        .and_then(|()| fs::write(&unfinished, &code))
        .and_then(|()| fs::rename(&unfinished, &path));
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_input_is_compiled_once_and_failures_are_not_kept() {
        let folder = std::env::temp_dir().join(format!("pgraft-code-{}", std::process::id()));
        let _of_an_earlier_process = fs::remove_dir_all(&folder);
        assert!(get_in(&folder, "a", || Err(wasmtime::Error::msg("invalid"))).is_err());
        assert_eq!(get_in(&folder, "a", || Ok(vec![1])).unwrap(), [1]);
        assert_eq!(get_in(&folder, "a", || Ok(vec![2])).unwrap(), [1]);
        assert_eq!(get_in(&folder, "b", || Ok(vec![3])).unwrap(), [3]);
        fs::remove_dir_all(&folder).unwrap();
        assert_eq!(get_in(Path::new("/dev/null/a"), "a", || Ok(vec![4])).unwrap(), [4]);
    }
}
