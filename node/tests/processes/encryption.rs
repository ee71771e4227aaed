//! Tests of encrypted connections: docs/SECURITY.md, wrong certificates, and the bytes on the wire.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use pgraft_servers::page::{self, Section};
use pgraft_tls::{Certificate, Files, Tls};
use pgraft_transport::{Encryption, Tcp, join};

use crate::cluster::{Cluster, Node, WAIT_TIMEOUT, wait_until};
use crate::operations::shell_on;
use crate::survival::{assert_no_write_is_lost, write_keys};

const PAGE: &str = "docs/SECURITY.md";
/// Flags for the certificates in the cluster's folder. `{dir}` ends with the name of the node.
const FLAGS: [&str; 6] =
    ["--cert-file", "{dir}.crt", "--key-file", "{dir}.key", "--trusted-ca-file", "{dir}/../ca.crt"];

/// Runs `pgraft cert`, and returns its error output; empty after a success.
fn cert(arguments: &[&str], dir: &Path) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft"));
    let output = command.args(["cert", arguments[0]]).arg(dir).args(&arguments[1..]).output();
    String::from_utf8(output.unwrap().stderr).unwrap()
}

/// Creates an authority and the certificates of these nodes in a folder.
fn issue(dir: &Path, names: &[&str]) {
    assert_eq!(cert(&["init"], dir), "");
    for name in names {
        assert_eq!(cert(&["issue", "--name", name], dir), "");
    }
}

fn folder(cluster: &Cluster) -> &Path {
    cluster.nodes[0].dir.parent().unwrap()
}

/// A cluster whose nodes have certificates.
fn encrypted(count: usize) -> Cluster {
    let mut cluster = Cluster::assemble(count, &FLAGS);
    issue(folder(&cluster), &["node1", "node2", "node3", "node4"]);
    (0..count).for_each(|at| cluster.boot(at));
    cluster.leader();
    cluster
}

/// Whether the node is connected to all others, with or without encryption.
fn is_connected(node: &Node, encrypted: bool) -> bool {
    let Some(status) = node.status() else { return false };
    let members = status["members"].as_array().unwrap();
    let mut others = members.iter().filter(|member| member["id"] != status["node_id"]);
    others.all(|member| member["connected"] == true && member["encrypted"] == encrypted)
}

fn wait_connected(cluster: &Cluster, encrypted: bool) {
    wait_until("all nodes are connected", || {
        cluster.nodes.iter().all(|node| is_connected(node, encrypted))
    });
}

/// Forwards connections to an address, and records all bytes.
fn recorder(to: String) -> (String, Arc<Mutex<Vec<u8>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let recorded = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&recorded);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let Ok(onward) = TcpStream::connect(&to) else { continue };
            let back = (onward.try_clone().unwrap(), stream.try_clone().unwrap());
            for (from, to) in [(stream, onward), back] {
                let recorded = Arc::clone(&shared);
                std::thread::spawn(move || forward(from, to, &recorded));
            }
        }
    });
    (address, recorded)
}

fn forward(mut from: TcpStream, mut to: TcpStream, recorded: &Mutex<Vec<u8>>) {
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        recorded.lock().unwrap().extend_from_slice(&buffer[..read]);
        if to.write_all(&buffer[..read]).is_err() {
            break;
        }
    }
    let _closed = to.shutdown(Shutdown::Both);
}

/// Puts a key on a cluster whose nodes reach each other only through a recorder. Returns whether
/// its value was on the wire.
fn is_value_on_the_wire(flags: &[&str]) -> bool {
    let mut cluster = Cluster::assemble(2, flags);
    issue(folder(&cluster), &["node1", "node2"]);
    let mut recordings = Vec::new();
    for node in &cluster.nodes {
        let (address, recorded) = recorder(node.address.clone());
        cluster.members = cluster.members.replace(&node.address, &address);
        recordings.push(recorded);
    }
    (0..2).for_each(|at| cluster.boot(at));
    cluster.leader();
    cluster.nodes[0].put("key", "a-value-that-is-secret").unwrap();
    cluster.converge();
    let secret = b"a-value-that-is-secret";
    let mut bytes = 0;
    let mut found = false;
    for recorded in &recordings {
        let recorded = recorded.lock().unwrap();
        bytes += recorded.len();
        found |= recorded.windows(secret.len()).any(|window| window == secret);
    }
    assert!(bytes > 1000, "only {bytes} bytes were recorded");
    found
}

#[test]
fn no_plain_text_is_on_the_wire() {
    assert!(!is_value_on_the_wire(&FLAGS));
}

#[test]
fn canary_without_certificates_the_recorder_finds_the_value() {
    assert!(is_value_on_the_wire(&[]));
}

/// A running node keeps its certificate. After a restart, it has only the wrong one.
#[test]
fn wrong_certificates_are_refused_until_the_files_are_replaced() {
    let mut cluster = encrypted(3);
    wait_connected(&cluster, true);
    let (foreign, expired) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    issue(foreign.path(), &["node3"]);
    for file in ["ca.crt", "ca.key"] {
        fs::copy(folder(&cluster).join(file), expired.path().join(file)).unwrap();
    }
    assert_eq!(cert(&["issue", "--name", "node3", "--days", "0"], expired.path()), "");
    for restarts in [false, true] {
        for (from, why) in [(&foreign, "not in our trusted_ca_file"), (&expired, "has expired")] {
            for file in ["node3.key", "node3.crt"] {
                fs::copy(from.path().join(file), folder(&cluster).join(file)).unwrap();
            }
            if restarts {
                assert!(cluster.nodes[2].stop());
                cluster.boot(2);
                wait_until("the others refuse it", || cluster.nodes[0].log().contains(why));
                assert!(!is_connected(&cluster.nodes[2], true));
            } else {
                let is_kept = |line: &str| line.contains("stay in use") && line.contains(why);
                wait_until("the node refuses it", || cluster.nodes[2].log().lines().any(is_kept));
                wait_connected(&cluster, true);
            }
        }
    }
    let victim = &cluster.nodes[2];
    wait_until("the node itself says so", || victim.log().contains("has expired; other nodes"));
    wait_until("the others work", || cluster.nodes[0].put("meanwhile", "value").is_ok());

    assert_eq!(cert(&["renew"], folder(&cluster)), "");
    wait_connected(&cluster, true);
    wait_until("the node catches up", || {
        victim.get_stale("meanwhile").is_ok_and(|value| value.as_deref() == Some("value"))
    });
}

#[test]
fn a_folder_is_renewed_completely_or_not_at_all() {
    let (own, foreign) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let dir = own.path();
    let read = |name: &str| fs::read_to_string(dir.join(format!("{name}.crt"))).unwrap();
    let days = || {
        let all = ["a", "b", "c"].map(|name| Certificate::from_pem(&read(name)).unwrap());
        all.map(|it| (it.expires - it.valid_from) / (24 * 60 * 60))
    };
    issue(dir, &["a"]);
    assert_eq!(cert(&["issue", "--name=b", "--days=1"], dir), "");
    assert_eq!(cert(&["issue", "--name=c", "--days=1", "--client"], dir), "");
    fs::write(dir.join("b.crt"), read("b") + &read("ca")).unwrap();
    issue(foreign.path(), &["d"]);
    fs::copy(foreign.path().join("d.crt"), dir.join("d.crt")).unwrap();
    assert!(cert(&["renew"], dir).contains("another authority; nothing was renewed"));
    assert_eq!(days(), [1826, 1, 1]);

    fs::remove_file(dir.join("d.crt")).unwrap();
    assert_eq!(cert(&["renew", "--days=9"], dir), "");
    assert_eq!(days(), [1826, 9, 9]);
    assert_eq!(cert(&["renew"], dir), "");
    assert_eq!(days(), [1826, 1826, 365]);
    assert!(read("b").ends_with(&read("ca")));
    assert!(cert(&["renew", "--days=9999"], dir).contains("ends with that of the authority"));
    assert_eq!(days(), [3650; 3]);
    fs::copy(foreign.path().join("ca.key"), dir.join("ca.key")).unwrap();
    assert!(cert(&["renew"], dir).contains("does not belong"));
}

#[test]
fn a_node_does_not_start_with_the_certificate_of_another() {
    let mut cluster = encrypted(3);
    assert!(cluster.nodes[2].stop());
    let (right, wrong) = (folder(&cluster).join("node3"), folder(&cluster).join("node2"));
    for end in ["crt", "key"] {
        fs::copy(wrong.with_extension(end), right.with_extension(end)).unwrap();
    }
    cluster.boot(2);
    assert_eq!(cluster.nodes[2].wait_for_end(), Some(1));
    let log = cluster.nodes[2].log();
    assert!(log.contains("is for \"node2\", but this node is named \"node3\""), "{log}");
    assert!(log.contains("pgraft cert issue DIR --name node3"), "{log}");
}

#[test]
fn a_new_node_joins_with_its_certificate_only() {
    let mut cluster = encrypted(1);
    cluster.nodes[0].put("key", "value").unwrap();
    let at = cluster.start_joining_node();
    let (id, name) = (2, cluster.nodes[at].name.clone());
    let address = cluster.nodes[at].address.clone();
    let add = ["member", "add", &name, &address];
    let added =
        shell_on(&cluster.nodes[0]).args(["-c", "pgraft \"$@\"", "pgraft"]).args(add).status();
    assert!(added.unwrap().success());
    wait_until("the node votes", || cluster.nodes[0].role_of(id).as_deref() == Some("voter"));
    wait_connected(&cluster, true);

    // The same node without certificates is refused, and knows the reason.
    assert!(cluster.nodes[at].stop());
    let mut plain = shell_on(&cluster.nodes[at]);
    let members = format!("{},{name}={address}", cluster.members);
    let log = fs::File::create(folder(&cluster).join("plain.log")).unwrap();
    plain.args(["-c", "exec pgraft node \"$@\"", "pgraft", "--name", &name]);
    plain.args(["--listen-address", &address, "--initial-cluster", &members]);
    let mut plain = plain.stderr(log).spawn().unwrap();
    wait_until("the node is told why", || {
        let log = fs::read_to_string(folder(&cluster).join("plain.log")).unwrap();
        log.contains("connections between nodes are not encrypted")
            && log.contains("accepts only encrypted connections")
    });
    plain.kill().unwrap();
    plain.wait().unwrap();
}

/// The settings in the n-th `conf` block of a section, as a file for `pgraft node`.
fn settings(title: &str, number: usize) -> BTreeMap<String, String> {
    let blocks = page::blocks(&page::read(PAGE)).into_iter();
    let block = blocks.filter(|it| it.is_in(title) && it.language == "conf").nth(number).unwrap();
    let lines = block.text.lines().filter_map(|line| line.trim().split_once(" = "));
    let setting = |(name, value): (&str, &str)| {
        let name = name.strip_prefix("pgraft.").unwrap().to_owned();
        let value = match value {
            "on" => "true".to_owned(),
            "off" => "false".to_owned(),
            text => text.replace('\'', "\""),
        };
        (name, value)
    };
    lines.map(setting).collect()
}

/// Follows both runbooks of docs/SECURITY.md while a client writes.
#[test]
fn encryption_is_introduced_and_the_authority_replaced_while_the_cluster_works() {
    // A busy computer must not cause elections, because the test counts them.
    let flags = ["--config", "{dir}.toml", "--election-timeout", "5000"];
    let mut cluster = Cluster::assemble(3, &flags);
    let folder = folder(&cluster).to_owned();
    let write = |at: usize, settings: &BTreeMap<String, String>| {
        let lines = settings.iter().map(|(name, value)| format!("{name} = {value}\n"));
        let text: String = lines.collect();
        let name = format!("node{}", at + 1);
        let text = text.replace("node1", &name);
        let text = text.replace("/etc/pgraft", &folder.join("etc").join(&name).to_string_lossy());
        fs::write(folder.join(format!("{name}.toml")), text).unwrap();
    };
    (0..3).for_each(|at| write(at, &BTreeMap::new()));
    (0..3).for_each(|at| cluster.boot(at));
    cluster.leader();
    wait_connected(&cluster, false);
    assert_eq!(cluster.nodes[0].status().unwrap()["encryption"], "off");
    let writer = write_keys(&cluster, 0);
    wait_until("there are writes", || writer.count() > 0);
    let elections = elections(&cluster);

    const ENCRYPT: &str = "Encrypt the connections";
    let mut section = Section::of(&page::read(PAGE), ENCRYPT);
    section.run(&mut shell_on(&cluster.nodes[0]));
    section.run(&mut shell_on(&cluster.nodes[0]));
    let copy = |from: &Path, at: usize, file: &str| {
        let to = folder.join(format!("etc/node{}", at + 1));
        fs::create_dir_all(&to).unwrap();
        fs::copy(folder.join(from), to.join(file)).unwrap();
    };
    let copy_certificate = |from: &str, at: usize| {
        for end in ["key", "crt"] {
            let file = format!("node{}.{end}", at + 1);
            copy(&Path::new(from).join(&file), at, &file);
        }
    };
    let mut current = settings(ENCRYPT, 0);
    for at in 0..3 {
        copy(Path::new("certs/ca.crt"), at, "ca.crt");
        copy_certificate("certs", at);
        write(at, &current);
        cluster.nodes[at].process().signal(libc::SIGHUP);
    }
    wait_connected(&cluster, true);
    current.extend(settings(ENCRYPT, 1));
    for at in 0..3 {
        write(at, &current);
        cluster.nodes[at].process().signal(libc::SIGHUP);
        wait_until("encryption is required", || {
            cluster.nodes[at].status().is_some_and(|status| status["encryption"] == "required")
        });
        wait_connected(&cluster, true);
    }

    Section::of(&page::read(PAGE), "Replace certificates and their authority")
        .run(&mut shell_on(&cluster.nodes[0]));
    let step = |change: &dyn Fn(usize)| {
        for at in 0..3 {
            let count = || cluster.nodes[at].log().matches("nodes are encrypted").count();
            let before = count();
            change(at);
            // The first node notices the change by itself, after a few seconds.
            if at > 0 {
                cluster.nodes[at].process().signal(libc::SIGHUP);
            }
            wait_until("the node has read the files", || count() > before);
            wait_connected(&cluster, true);
        }
    };
    step(&|at| copy(Path::new("both.crt"), at, "ca.crt"));
    step(&|at| copy_certificate("new", at));
    step(&|at| copy(Path::new("new/ca.crt"), at, "ca.crt"));
    assert_eq!(self::elections(&cluster), elections, "a follower lost its leader");
    assert_no_write_is_lost(&cluster, &writer.finish());
}

/// Number of elections that the nodes have started.
fn elections(cluster: &Cluster) -> u64 {
    let started = |node: &Node| node.status().unwrap()["elections_started"].as_u64().unwrap();
    cluster.nodes.iter().map(started).sum()
}

/// The request is that of `pgraft member rejoin`, for a member that is down.
#[test]
fn a_member_is_replaced_only_at_the_request_of_a_node_with_its_name() {
    let mut cluster = encrypted(3);
    wait_connected(&cluster, true);
    cluster.nodes[2].kill();
    let ask = |name: &str, claimed: &str, at: &str| {
        let file = |name: String| folder(&cluster).join(name);
        let tls = Tls::load(Files {
            etcd_rules: None,
            cert_file: file(format!("{name}.crt")),
            key_file: file(format!("{name}.key")),
            trusted_ca_file: file("ca.crt".to_owned()),
            client_cert_auth: true,
        });
        let mut request = pgraft_node::rpc::Writer::body();
        for field in [&b"pgraft"[..], at.as_bytes(), &[7; 16], claimed.as_bytes()] {
            request.bytes(field);
        }
        let (net, encryption) = (Tcp::new(WAIT_TIMEOUT), Encryption::Required(tls.unwrap()));
        let (address, request) = (&cluster.nodes[0].address, request.into_body().into());
        let join = join(&net, address, "pgraft".into(), request, WAIT_TIMEOUT, &encryption);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(join).map_err(|error| error.to_string())
    };
    // An address is not enough, even if its member has never run.
    let vacant = format!("127.0.0.1:{}", crate::cluster::free_ports(1)[0]);
    let add =
        pgraft_membership::Command::Add { id: 9, name: "node9".into(), address: vacant.clone() };
    wait_until("it is added", || {
        cluster.nodes[0].change(&add).is_ok() || cluster.nodes[0].role_of(9).is_some()
    });
    for address in [&cluster.nodes[2].address, &vacant] {
        wait_until("it is refused", || {
            ask("node4", "node4", address).unwrap_err().contains("not node4")
        });
    }
    let ask_as = |name: &str| ask(name, "node3", &cluster.nodes[2].address);
    let refused = ask_as("node4").unwrap_err();
    assert!(refused.contains("does not contain its name node3"), "{refused}");
    assert_eq!(cluster.nodes[0].role_of(3).as_deref(), Some("voter"));
    wait_until("its own certificate is accepted", || ask_as("node3").is_ok());
    wait_until("it is replaced", || cluster.nodes[0].role_of(3).as_deref() == Some("gone"));
}
