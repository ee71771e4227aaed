//! Stores the compiled code of modules in files on this node.
//!
//! The helper process `pgraft-compile` compiles a module. The node stores the code here and finds
//! it again after a restart. A file is used only if the hashes of the code, the component and the
//! engine version match. Otherwise the file counts as absent and the module is compiled again.
//! Reading the cache needs no compiler.
//!
//! Layout of a file: magic 8 bytes, SHA-256 of the component, SHA-256 of the engine version,
//! SHA-256 of the code, the code.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::command::fields::hex;
use crate::modules::Code;

const MAGIC: &[u8; 8] = b"pgrcode1";
const HEADER_BYTES: usize = 8 + 3 * 32;
/// Largest file that is read. It has room for the compiled code of a large interpreter.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The cache's folder or a file in it cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{doing} {}", path.display())]
pub struct CacheError {
    doing: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// A folder of compiled code.
#[derive(Clone, Debug)]
pub struct CodeCache {
    folder: PathBuf,
}

/// Compiled code that passed every check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedCode {
    compiled: Vec<u8>,
    compiled_sha256: [u8; 32],
}

impl CachedCode {
    /// The code in the form that [`crate::LoadedModules::load`] needs.
    pub fn code<'a>(&'a self, name: &'a str, component: &'a [u8]) -> Code<'a> {
        let CachedCode { compiled, compiled_sha256 } = self;
        Code { name, component, compiled, compiled_sha256: *compiled_sha256 }
    }
}

impl CodeCache {
    /// A cache in `folder`. The folder is created with the first file.
    pub fn new(folder: &Path) -> CodeCache {
        CodeCache { folder: folder.to_owned() }
    }

    /// Returns the code of a component for this program's engine, if there is an undamaged file.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn find(&self, component_sha256: &[u8; 32]) -> Result<Option<CachedCode>, CacheError> {
        let path = self.path(component_sha256);
        // Earlier versions put the whole hash into the name.
        let _absent = fs::rename(self.path_with(component_sha256), &path);
        let read = || -> io::Result<Option<Vec<u8>>> {
            match fs::metadata(&path) {
                Ok(metadata) if metadata.len() > FILE_BYTES_MAX => Ok(None),
                Ok(_) => fs::read(&path).map(Some),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        };
        let file = read().map_err(doing("read compiled code", &path))?;
        let code = file.and_then(|file| checked(file, component_sha256));
        if code.is_none() {
            tracing::debug!(path = %path.display(), "no usable compiled code");
        }
        Ok(code)
    }

    /// Stores the code of a component and replaces an older file. After the return the file is
    /// complete and on disk.
    ///
    /// # Errors
    /// When the folder cannot be written. An older file is unchanged then.
    pub fn keep(&self, component_sha256: &[u8; 32], compiled: &[u8]) -> Result<(), CacheError> {
        let path = self.path(component_sha256);
        // The name needs no random part: only one thread of one process writes in a data directory.
        let unfinished = path.with_extension("unfinished");
        let write = || -> io::Result<()> {
            fs::create_dir_all(&self.folder)?;
            let mut file = File::create(&unfinished)?;
            file.write_all(MAGIC)?;
            file.write_all(component_sha256)?;
            file.write_all(&engine_sha256())?;
            file.write_all(&Sha256::digest(compiled))?;
            file.write_all(compiled)?;
            file.sync_all()?;
            fs::rename(&unfinished, &path)?;
            File::open(&self.folder)?.sync_all()
        };
        write().map_err(doing("write compiled code", &path))
    }

    /// The name is short, because `pg_basebackup` fails at a path of 100 bytes or more in the data
    /// directory of PostgreSQL. The file contains the whole hash.
    fn path(&self, component_sha256: &[u8; 32]) -> PathBuf {
        self.path_with(&component_sha256[..8])
    }

    fn path_with(&self, hash: &[u8]) -> PathBuf {
        let engine = hex(&engine_sha256()[..4]);
        self.folder.join(format!("{}-{engine}.code", hex(hash)))
    }
}

/// SHA-256 of the engine version. wasmtime checks compiled code itself; with this hash, a file of
/// another version is not even loaded.
fn engine_sha256() -> [u8; 32] {
    Sha256::digest(pgraft_engine::fingerprint()).into()
}

fn checked(mut file: Vec<u8>, component_sha256: &[u8; 32]) -> Option<CachedCode> {
    let header = file.get(..HEADER_BYTES)?;
    let (magic, header) = header.split_at(8);
    let (component, header) = header.split_at(32);
    let (engine, code) = header.split_at(32);
    let compiled_sha256: [u8; 32] = code.try_into().expect("the last 32 bytes of the header");
    let ours = magic == MAGIC && component == component_sha256 && engine == engine_sha256();
    let compiled = file.split_off(HEADER_BYTES);
    let whole = <[u8; 32]>::from(Sha256::digest(&compiled)) == compiled_sha256;
    (ours && whole).then_some(CachedCode { compiled, compiled_sha256 })
}

fn doing(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CacheError {
    let path = path.to_owned();
    move |source| CacheError { doing, path, source }
}
