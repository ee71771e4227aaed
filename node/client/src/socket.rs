//! The place of a node's socket, and how a client finds it.
//!
//! The socket is the file [`NAME`] in the node's data directory, unless this directory is inside
//! the data directory of PostgreSQL. `pg_rewind` tries to read every file there. It fails at a
//! socket, after it has already emptied files of its target. Such a node therefore uses a path that
//! PostgreSQL's tools skip.
//!
//! A client may also name the file [`NAME`] in the data directory of a server with the extension.
//! This file does not exist. The server tells the real path through its *locator*: a socket in
//! Linux's abstract namespace, which needs no file.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};

/// The usual name of the socket in a node's data directory.
pub const NAME: &str = "pgraft.sock";
/// The extension's socket if the node's folder is inside the server's data directory, relative to
/// the latter. PostgreSQL's tools skip the content of `pg_stat_tmp`. The folder exists on every
/// server, so `pg_rewind` never tries to remove it, which would fail if it contained a socket.
pub const IN_SERVER: &str = "pg_stat_tmp/pgraft.sock";
/// The name for `pgraft node` inside a server's data directory. The tools skip this prefix.
const NAME_SKIPPED: &str = "pgsql_tmp.sock";

/// The longest path that fits into a socket address.
const ADDRESS_BYTES_MAX: usize = 107;
/// The longest path that is read from a locator.
const PATH_BYTES_MAX: u64 = 4096;
/// Pause of a locator after a failure, for example when the process has no free file descriptor.
const LOCATOR_PAUSE: Duration = Duration::from_millis(100);

/// The socket of `pgraft node` with this data directory.
pub fn place_in(data_dir: &Path) -> PathBuf {
    data_dir.join(if server_around(data_dir).is_some() { NAME_SKIPPED } else { NAME })
}

/// The data directory of PostgreSQL that contains `folder`, if there is one. `folder` need not
/// exist.
pub fn server_around(folder: &Path) -> Option<PathBuf> {
    let is_server = |folder: &&Path| folder.join("global/pg_control").exists();
    let given = std::path::absolute(folder).ok()?;
    // `pg_rewind` follows symbolic links, so the path as it is written counts, too.
    let is_downward = |above: &&Path| {
        let rest = given.strip_prefix(above);
        rest.is_ok_and(|rest| rest.components().all(|part| part != Component::ParentDir))
    };
    let real = resolved(&given);
    let mut above = real.ancestors().chain(given.ancestors().take_while(is_downward));
    above.find(is_server).map(Path::to_owned)
}

/// An absolute path without symbolic links. Its last parts need not exist.
pub fn resolved(path: &Path) -> PathBuf {
    let resolve = |above: &Path| {
        let (real, rest) = (fs::canonicalize(above).ok()?, path.strip_prefix(above).ok()?);
        Some(rest.iter().fold(real, |real, part| real.join(part)))
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.to_owned())
}

/// Calls `with` with a path of the same file that fits into a socket address.
///
/// # Errors
/// If the folder of a long path cannot be opened, or if `with` fails.
pub fn with_short_path<T>(path: &Path, with: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let is_long = path.as_os_str().len() > ADDRESS_BYTES_MAX;
    let (true, Some(name)) = (is_long, path.file_name()) else { return with(path) };
    let folder = File::options().read(true).custom_flags(libc::O_PATH).open(folder_of(path))?;
    with(&Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name))
}

/// Connects to the node that `path` names. Waits at most `timeout` for a process that is
/// suspended.
///
/// # Errors
/// If no node is found. The error is that of `path` itself.
pub fn connect(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    // The system takes 0 for no limit.
    let timeout = timeout.max(Duration::from_millis(1));
    let open = |path: &Path| with_short_path(path, |short| connect_within(short, timeout));
    open(path).or_else(|error| {
        let is_absent = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused);
        if !is_absent || !path.ends_with(NAME) {
            return Err(error);
        }
        let folder = folder_of(path);
        // The files come first, because they also work from another container.
        open(&folder.join(IN_SERVER))
            .or_else(|_| open(&folder.join(NAME_SKIPPED)))
            .or_else(|_| open(&ask_locator(folder, timeout)?))
            .map_err(|_| error)
    })
}

/// Like [`connect`], for tokio. Blocks the thread while it waits for a locator.
///
/// # Errors
/// As [`connect`], or if the queue of the node is full.
pub async fn connect_async(path: &Path) -> io::Result<tokio::net::UnixStream> {
    match tokio::net::UnixStream::connect(path).await {
        Err(error) if error.kind() != ErrorKind::WouldBlock => {
            let stream = connect(path, Duration::from_secs(1))?;
            stream.set_nonblocking(true)?;
            tokio::net::UnixStream::from_std(stream)
        }
        direct => direct,
    }
}

/// Without a time limit, connecting would wait as long as the queue of the listener is full.
fn connect_within(address: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_write_timeout(Some(timeout))?;
    socket.connect(&SockAddr::unix(address)?)?;
    socket.set_write_timeout(None)?;
    Ok(OwnedFd::from(socket).into())
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Starts the locator of the server with the data directory `server_dir`. Its thread answers with
/// the path `socket` until the process ends.
///
/// # Errors
/// If another process has the locator's address, or the thread cannot be started.
pub fn start_locator(server_dir: &Path, socket: PathBuf) -> io::Result<()> {
    let listener =
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(locator_name(server_dir)?)?)?;
    // While the directory is open, no other one can get its inode, and so its address.
    let directory = File::open(server_dir)?;
    let serve = move || {
        let _open = directory;
        for client in listener.incoming() {
            match client {
                Ok(mut client) => drop(client.write_all(socket.as_os_str().as_bytes())),
                Err(_) => std::thread::park_timeout(LOCATOR_PAUSE),
            }
        }
    };
    std::thread::Builder::new().name("pgraft-locator".to_owned()).spawn(serve).map(drop)
}

/// The name does not depend on how the path of the directory is written.
fn locator_name(server_dir: &Path) -> io::Result<String> {
    let folder = fs::metadata(server_dir)?;
    Ok(format!("pgraft/{}/{}", folder.dev(), folder.ino()))
}

fn ask_locator(server_dir: &Path, timeout: Duration) -> io::Result<PathBuf> {
    let address = format!("\0{}", locator_name(server_dir)?);
    let locator = connect_within(Path::new(&address), timeout)?;
    // Every user can listen at an abstract address. A server runs as the owner of its directory.
    if peer_user(&locator)? != fs::metadata(server_dir)?.uid() {
        return Err(ErrorKind::PermissionDenied.into());
    }
    locator.set_read_timeout(Some(timeout))?;
    let mut path = Vec::new();
    locator.take(PATH_BYTES_MAX).read_to_end(&mut path)?;
    Ok(OsString::from_vec(path).into())
}

/// The id of the user whose process is at the other end of a connection.
#[expect(unsafe_code, reason = "std has no stable wrapper")]
fn peer_user(stream: &UnixStream) -> io::Result<u32> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut bytes = libc::socklen_t::try_from(size_of_val(&peer)).expect("12 bytes");
    let (socket, to) = (stream.as_raw_fd(), (&raw mut peer).cast());
    // SAFETY: the pointers are to local variables, and `bytes` is the size of `peer`.
    let code = unsafe {
        libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERCRED, to, &raw mut bytes)
    };
    if code == 0 { Ok(peer.uid) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn make_server(folder: &Path) {
        fs::create_dir_all(folder.join("global")).unwrap();
        fs::create_dir_all(folder.join("pg_stat_tmp")).unwrap();
        fs::write(folder.join("global/pg_control"), "").unwrap();
    }

    fn listen(path: &Path) -> UnixListener {
        with_short_path(path, |short| UnixListener::bind(short)).unwrap()
    }

    #[test]
    fn a_folder_is_inside_a_server_however_its_path_is_written() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        make_server(&home.join("server"));
        fs::create_dir(home.join("outside")).unwrap();
        std::os::unix::fs::symlink(home.join("server/global"), home.join("inward")).unwrap();
        std::os::unix::fs::symlink(home.join("outside"), home.join("server/outward")).unwrap();
        for inside in ["server", "server/a/b", "inward/a", "server/outward", "outside/../server"] {
            assert_eq!(place_in(&home.join(inside)), home.join(inside).join(NAME_SKIPPED));
        }
        for outside in ["outside", "server2", "server/../new", "server/../outside/new"] {
            assert_eq!(place_in(&home.join(outside)), home.join(outside).join(NAME));
        }
    }

    #[test]
    fn the_usual_name_leads_to_each_place_of_the_socket() {
        let long = format!("{}/{NAME}", "x".repeat(200));
        for place in [NAME, IN_SERVER, NAME_SKIPPED, &long] {
            let server = tempfile::tempdir().unwrap();
            let (usual, real) = (server.path().join(NAME), server.path().join(place));
            fs::create_dir_all(folder_of(&real)).unwrap();
            assert_eq!(connect(&usual, TIMEOUT).unwrap_err().kind(), ErrorKind::NotFound);
            if place != NAME {
                // The file of a process that was killed.
                drop(listen(&usual));
            }
            let listener = listen(&real);
            if place == long {
                start_locator(server.path(), real).unwrap();
            }
            connect(&usual, TIMEOUT).unwrap().write_all(b"x").unwrap();
            assert_eq!(listener.accept().unwrap().0.read(&mut [0]).unwrap(), 1);
            assert!(connect(&server.path().join("other.sock"), TIMEOUT).is_err());
        }
    }

    /// Only root can give the folder to another user.
    #[test]
    fn the_locator_of_another_user_is_not_believed() {
        let server = tempfile::tempdir().unwrap();
        start_locator(server.path(), "/somewhere".into()).unwrap();
        assert_eq!(ask_locator(server.path(), TIMEOUT).unwrap(), Path::new("/somewhere"));
        if std::os::unix::fs::chown(server.path(), Some(65533), None).is_ok() {
            let refused = ask_locator(server.path(), TIMEOUT).unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::PermissionDenied);
        }
    }
}
