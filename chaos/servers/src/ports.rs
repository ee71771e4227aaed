//! Chooses the ports of servers that start later.

use std::io;
use std::net::{TcpListener, TcpStream};

/// Finds free ports on the loopback interface. Linux gives them to no other socket for a minute, so
/// neither this test nor another one can get them again before their servers have started.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| reserve().expect("loopback has free ports")).collect()
}

/// Leaves a connection on a new port in the state `TIME_WAIT`. Only a socket that names this port,
/// and has `SO_REUSEADDR` like every server's, can then be bound to it.
fn reserve() -> io::Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let _client = TcpStream::connect(address)?;
    // The side that closes first gets that state.
    drop(listener.accept()?);
    Ok(address.port())
}

#[test]
fn only_its_server_gets_a_free_port() {
    let ports = free_ports(50);
    // Linux draws from about 7,000 ports, so it would hit these 50 many times.
    for _ in 0..2000 {
        let drawn = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        assert!(!ports.contains(&drawn), "the port {drawn} was given out again");
    }
    let servers = ports.iter().map(|port| TcpListener::bind(("127.0.0.1", *port)).unwrap());
    assert_eq!(Vec::from_iter(servers).len(), 50);
}
