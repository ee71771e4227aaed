//! The second socket of a node, for other users of this computer (the setting `shared_socket`).
//!
//! Its path comes from a user, so a file at this path may belong to somebody else.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use pgraft_client::socket;
use tokio::net::UnixListener;

/// The listening socket. Its file is deleted when it is dropped.
pub(super) struct SharedSocket {
    pub(super) listener: UnixListener,
    path: PathBuf,
}

impl SharedSocket {
    /// Listens at `path`, for the user and the group of this process.
    pub(super) fn bind(path: &Path) -> io::Result<SharedSocket> {
        let listen = || {
            remove_if_abandoned(path)?;
            let listener = socket::with_short_path(path, |short| UnixListener::bind(short))?;
            let socket = SharedSocket { listener, path: path.to_owned() };
            fs::set_permissions(path, Permissions::from_mode(0o660))?;
            Ok(socket)
        };
        listen().map_err(|error: io::Error| {
            let message = format!("setting shared_socket is \"{}\": {error}", path.display());
            io::Error::new(error.kind(), message)
        })
    }
}

impl Drop for SharedSocket {
    fn drop(&mut self) {
        let _already_gone = fs::remove_file(&self.path);
    }
}

/// Deletes the socket that a killed node has left, but no other file.
fn remove_if_abandoned(path: &Path) -> io::Result<()> {
    let Ok(existing) = fs::symlink_metadata(path) else { return Ok(()) };
    if !existing.file_type().is_socket() {
        return Err(io::Error::other("this file exists and is not a socket; choose another path"));
    }
    match socket::with_short_path(path, |short| std::os::unix::net::UnixStream::connect(short)) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        _ => Err(io::Error::other("this socket is in use; choose another path")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_abandoned_socket_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let refusal = |path: &Path| SharedSocket::bind(path).err().unwrap().to_string();
        let (file, path) = (folder.path().join("raft.db"), folder.path().join("shared.sock"));
        fs::write(&file, "data").unwrap();
        assert!(refusal(&file).contains("raft.db\": this file exists and is not a socket"));
        assert_eq!(fs::read_to_string(&file).unwrap(), "data");
        assert!(refusal(&folder.path().join("none/a.sock")).contains("No such file"));

        let other = UnixListener::bind(&path).unwrap();
        assert!(refusal(&path).contains("in use"));
        drop(other);
        drop(SharedSocket::bind(&path).unwrap());
        assert!(!path.exists());
    }
}
