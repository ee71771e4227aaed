//! Tests of the settings that the store gives SQLite at run time. This program replaces `fsync` and
//! `fdatasync` of the C library, and only the store uses SQLite in it.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![expect(unsafe_code, reason = "replaces functions of the C library")]

use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_long};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use pgraft_replica::{Entry, EntryKind, HardState, Index, NodeId, Persist, Term};
use pgraft_store::{Disk, Fault, Identity, LogStore};

thread_local! {
    /// The system calls of this thread, each with the inode of its file.
    static CALLS: RefCell<Vec<(c_long, u64)>> = const { RefCell::new(Vec::new()) };
    static FAILS: Cell<bool> = const { Cell::new(false) };
}

#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    record(libc::SYS_fsync, descriptor)
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    record(libc::SYS_fdatasync, descriptor)
}

fn record(call: c_long, descriptor: c_int) -> c_int {
    let file = inode(Path::new(&format!("/proc/self/fd/{descriptor}")));
    CALLS.with_borrow_mut(|calls| calls.push((call, file)));
    // SAFETY: both calls take one descriptor. They fail for an invalid one.
    unsafe { libc::syscall(call, if FAILS.get() { -1 } else { descriptor }) as c_int }
}

fn inode(path: &Path) -> u64 {
    fs::metadata(path).unwrap().ino()
}

/// Creates a log in `dir`, and forgets the system calls of the creation.
fn opened(dir: &Path) -> LogStore {
    let (disk, node) = (Disk::new(dir), NodeId::new(1).unwrap());
    let identity = Identity { cluster: 1, genesis_hash: [1; 32], node, incarnation: 1 };
    LogStore::create(&disk, &identity, b"genesis").unwrap();
    CALLS.take();
    LogStore::open(&disk).unwrap().0
}

fn commit(log: &mut LogStore, index: u64) -> Result<(), Fault> {
    let (index, term, data) = (Index(index), Term(1), Bytes::from_static(b"data"));
    let entries = vec![Entry { index, term, kind: EntryKind::Normal, data }];
    let hard_state = Some(HardState { term, vote: None, commit: Index(0) });
    log.write(&[Persist { number: index.0, hard_state, entries, snapshot: None }])
}

#[test]
fn the_directory_is_synced_first_and_then_a_commit_is_one_fdatasync() {
    let folder = tempfile::tempdir().unwrap();
    let long: PathBuf = std::iter::repeat_n("d".repeat(200), 3).collect();
    for dir in [folder.path().join("short"), folder.path().join(long)] {
        fs::create_dir_all(&dir).unwrap();
        let mut log = opened(&dir);
        commit(&mut log, 1).unwrap();
        let (first, wal) = (CALLS.take(), inode(&dir.join("raft.db-wal")));
        let is_synced = |file| first.iter().any(|(_, synced)| *synced == file);
        assert!(is_synced(wal) && is_synced(inode(&dir)), "{first:?}");
        for index in 2..5 {
            commit(&mut log, index).unwrap();
            assert_eq!(CALLS.take(), [(libc::SYS_fdatasync, wal)]);
        }
    }
}

#[test]
fn a_commit_fails_if_fdatasync_fails() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = opened(folder.path());
    commit(&mut log, 1).unwrap();
    CALLS.take();
    FAILS.set(true);
    assert!(matches!(commit(&mut log, 2), Err(Fault::Io { .. })));
    assert_eq!(CALLS.take()[0].0, libc::SYS_fdatasync);
}

#[test]
fn a_closed_log_leaves_no_descriptor_open() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().canonicalize().unwrap();
    let open_files = || {
        let links = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let files = links.filter_map(|link| fs::read_link(link.path()).ok());
        files.filter(|file| file.starts_with(&dir)).count()
    };
    let log = opened(&dir);
    assert!(open_files() > 0);
    drop(log);
    assert_eq!(open_files(), 0);
}

#[test]
fn sqlite_keeps_no_memory_statistics() {
    let folder = tempfile::tempdir().unwrap();
    let _log = opened(folder.path());
    // SAFETY: the function has no arguments.
    assert_eq!(unsafe { libsqlite3_sys::sqlite3_memory_used() }, 0);
}
