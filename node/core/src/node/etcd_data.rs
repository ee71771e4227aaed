//! Recognises a data directory of etcd. pgraft cannot read it. A node that started there would
//! serve an empty store without users, in place of the store that its clients expect.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The data directory contains data of etcd, and none of pgraft.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} contains data of etcd, which pgraft cannot read. Keep these files, and give pgraft \
     another data directory. To copy the data, stop etcd and run `pgraft import` with \
     its file member/snap/db"
)]
pub struct EtcdData(PathBuf);

/// Checks a data directory before anything is written into it. A directory in which a node has run
/// already stays usable.
pub(crate) fn check(dir: &Path) -> Result<(), EtcdData> {
    let has_files = |member: &Path| member.join("snap").is_dir() || member.join("wal").is_dir();
    let member = dir.join("member");
    // etcd lets only its own user open this folder.
    let is_closed = fs::read_dir(&member).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied);
    let is_member_itself = dir.join("snap/db").is_file();
    if !(has_files(&member) || (is_closed && member.is_dir()) || is_member_itself) {
        return Ok(());
    }
    if !dir.join("raft.db").exists() {
        return Err(EtcdData(dir.to_owned()));
    }
    tracing::warn!("{} also contains data of etcd, which this node does not use", dir.display());
    Ok(())
}
