//! The crate `pgraft-client` against a real node.

use pgraft_client::rpc::{Op, VERSION};
use pgraft_client::status::State;
use pgraft_client::{Client, ClientError, HostCode};

use crate::cluster::{Cluster, DEADLINE, wait_until};

#[path = "../../client/examples/counter.rs"]
#[expect(dead_code, reason = "the test has its own main function")]
mod example;

#[test]
fn typed_calls_and_the_example_work() {
    let cluster = Cluster::start(1);
    let connect = || Client::connect(&cluster.nodes[0].socket(), DEADLINE).unwrap();
    let mut client = connect();
    assert_eq!(client.version().unwrap(), VERSION);
    let report = client.status().unwrap();
    assert_eq!((report.state, report.name_of(1)), (State::Leader, Some("node1")));
    assert!(report.other.is_empty() && report.lease_us > Some(0), "{report:?}");
    assert_eq!(client.members().unwrap()[0].name, "node1");

    let revision = client.put("a", "1").unwrap();
    assert_eq!(client.get("a").unwrap().unwrap().mod_revision, revision);
    assert!(client.delete("a").unwrap() && !client.delete("a").unwrap());
    let Err(ClientError::Rejected(why)) = client.command("none", Vec::new()) else {
        panic!("a machine that does not exist has answered");
    };
    assert_eq!(why.host_code(), Some(HostCode::UnknownMachine));

    std::thread::scope(|scope| {
        for mut client in [connect(), connect(), connect()] {
            scope.spawn(move || {
                for _ in 0..10 {
                    example::increment(&mut client, "visits").unwrap();
                }
            });
        }
    });
    assert_eq!(client.get("visits").unwrap().unwrap().value, b"30");
}

#[test]
fn the_first_attached_server_is_the_main_server_until_it_disconnects() {
    let cluster = Cluster::start(1);
    let connect = || Client::connect(&cluster.nodes[0].socket(), DEADLINE).unwrap();
    let attach = |client: &mut Client, server| {
        client.call(Op::Attach { server }).unwrap().into_report().unwrap().main_server
    };
    let (mut first, mut second) = (connect(), connect());
    assert_eq!(attach(&mut first, 11), Some(11));
    assert_eq!(attach(&mut second, 22), Some(11));
    drop(first);
    wait_until("the second server is selected", || attach(&mut second, 22) == Some(22));
    assert_eq!(connect().status().unwrap().main_server, Some(22));
}
