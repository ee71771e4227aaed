//! Tells systemd when the node is ready, for units with `Type=notify`.

use std::ffi::OsStr;
use std::io;
use std::net::TcpStream;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use pgraft_node::client::Client;
use pgraft_node::rpc::{Answer, Op};
use pgraft_node::settings::Settings;

const PAUSE: Duration = Duration::from_millis(50);

/// As in etcd, a node is ready when it serves clients and has the newest data. So a script can
/// restart the members one after the other.
pub(super) fn tell_systemd(settings: &Settings) {
    let Some(systemd) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let settings = settings.clone();
    std::thread::spawn(move || {
        while !is_ready(&settings) {
            std::thread::sleep(PAUSE);
        }
        if let Err(error) = send(&systemd) {
            tracing::warn!(%error, "systemd could not be told that the node is ready");
        }
    });
}

fn is_ready(settings: &Settings) -> bool {
    let read = Client::connect(&settings.socket, Duration::from_secs(1))
        .and_then(|mut node| node.ask(Op::Machines { stale: false }));
    let addresses = settings.client_addresses().unwrap_or_default();
    matches!(read, Ok(Answer::Json(_)))
        && addresses.iter().all(|address| TcpStream::connect(address.to_string()).is_ok())
}

fn send(systemd: &OsStr) -> io::Result<usize> {
    let address = match systemd.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(systemd)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)
}
