//! Decides who may read the files of a node. Other users may not; the group may, if the
//! administrator has permitted it.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use pgraft_client::socket;
use rustix::fs::Mode;
use rustix::process::umask;

const OWNER: u32 = 0o700;
const GROUP: u32 = 0o070;
const GROUP_READS: u32 = 0o050;
const OTHERS: u32 = 0o007;

/// From now on, other users cannot read the files that this process creates, and the group cannot
/// change them. This protects the files in a directory whose mode the node cannot change.
pub(crate) fn restrict_new_files() {
    let before = umask(Mode::RWXG | Mode::RWXO);
    umask(before | Mode::WGRP | Mode::RWXO);
}

/// Creates the data directory if it does not exist, and sets its mode if this is permitted.
pub(super) fn prepare(path: &Path) -> io::Result<()> {
    let whole = std::path::absolute(path)?;
    let missing = whole.ancestors().take_while(|folder| !folder.exists()).count();
    if let Some(parent) = path.parent().filter(|_| !path.exists()) {
        fs::create_dir_all(parent)?;
    }
    restrict_new_files();
    DirBuilder::new().recursive(true).mode(OWNER).create(path)?;
    for parent in whole.ancestors().skip(1).take(missing) {
        // A folder that this user may only write to cannot be opened.
        fs::File::open(parent).map_or(Ok(()), |folder| folder.sync_all())?;
    }
    let mode_of = |path: &Path| fs::metadata(path).map(|it| it.permissions().mode() & 0o7777);
    let server = socket::server_around(path).and_then(|server| mode_of(&server).ok());
    let mode = mode_of(path)?;
    let wanted = wanted_mode(mode, server);
    // This fails for a directory of another user, for example a volume in Kubernetes.
    if wanted != mode
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(wanted))
        && mode & 0o002 != 0
    {
        tracing::warn!(
            path = %path.display(),
            %error,
            "every user can replace the files of this node; run \"chmod o-w\" for its directory"
        );
    }
    Ok(())
}

/// `server` is the mode of the data directory of PostgreSQL that contains the node's directory.
fn wanted_mode(mode: u32, server: Option<u32>) -> u32 {
    // A directory that is open to all users has the default mode of `mkdir`. In any other
    // directory, the administrator has chosen the rights of the group.
    let kept = if mode & OTHERS == 0 { mode } else { mode & !(GROUP | OTHERS) };
    // After `initdb --allow-group-access`, a backup by a member of the group reads all folders.
    kept | OWNER | server.map_or(0, |server| server & GROUP_READS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_chosen_rights_of_the_group_are_kept() {
        for (mode, server, wanted) in [
            (0o755, None, 0o700),
            (0o2775, None, 0o2700),
            (0o500, None, 0o700),
            (0o750, None, 0o750),
            (0o2770, None, 0o2770),
            (0o700, Some(0o700), 0o700),
            (0o700, Some(0o750), 0o750),
        ] {
            assert_eq!(wanted_mode(mode, server), wanted, "{mode:o} in {server:?}");
        }
    }
}
