//! Tests of encrypted connections over real TCP: which nodes reach each other, and what a node
//! reports about the others.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use pgraft_replica::Index;
use pgraft_tls::{Authority, Files, Request, Tls, Usage};
use pgraft_transport::{
    ConnectionRefusal, Encryption, EncryptionSetting, JoinError, Local, Net, PeerStatus, Stream,
    Tcp, join,
};
use tempfile::TempDir;

use crate::memory::Memory;
use crate::node::{Node, WAIT_TIMEOUT, append, id, local, peer, until};

/// An authority, and the folder with its files.
pub(crate) struct Certificates {
    dir: TempDir,
    authority: Authority,
}

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().try_into().unwrap()
}

impl Certificates {
    pub(crate) fn new() -> Certificates {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("test", 1, now()).unwrap();
        std::fs::write(dir.path().join("ca.crt"), &authority.certificate).unwrap();
        Certificates { dir, authority: Authority::open(&authority).unwrap() }
    }

    /// A certificate with this name.
    pub(crate) fn tls_for(&self, name: &str) -> Tls {
        let request = Request { name, hosts: &[], usage: Usage::Node, days: 1 };
        let issued = self.authority.issue(&request, now()).unwrap();
        let file = |end: &str| self.dir.path().join(format!("{name}{end}"));
        std::fs::write(file(".crt"), issued.certificate).unwrap();
        write_key(&file(".key"), &issued.key);
        let trusted_ca_file = self.dir.path().join("ca.crt");
        let (cert_file, key_file) = (file(".crt"), file(".key"));
        Tls::load(Files {
            cert_file,
            key_file,
            trusted_ca_file,
            client_cert_auth: true,
            etcd_rules: None,
        })
        .unwrap()
    }
}

fn write_key(path: &Path, key: &str) {
    std::fs::write(path, key).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// Starts nodes 1 and 2 with these settings.
async fn pair(one: Encryption, two: Encryption) -> (Node<Tcp>, Node<Tcp>) {
    let net = Tcp::default();
    let with =
        |node, encryption| Local { encryption: EncryptionSetting::new(encryption), ..local(node) };
    let one = Node::start(&net, "127.0.0.1:0", with(1, one)).await;
    let two = Node::start(&net, "127.0.0.1:0", with(2, two)).await;
    one.transport.set_peers(BTreeMap::from([(id(2), peer(&two.address, 2))]));
    two.transport.set_peers(BTreeMap::from([(id(1), peer(&one.address, 1))]));
    (one, two)
}

fn status(node: &Node<Tcp>) -> PeerStatus {
    node.transport.status().remove(0)
}

/// Waits until the last error of the only peer contains `text`.
async fn wait_for_error(node: &Node<Tcp>, text: &str) {
    let contains = || status(node).last_error.is_some_and(|error| error.contains(text));
    until(text, contains).await;
    assert!(!status(node).connected);
}

#[tokio::test]
async fn nodes_with_certificates_exchange_messages() {
    let ca = Certificates::new();
    let (one, two) = (ca.tls_for("node1"), ca.tls_for("node2"));
    let (one, mut two) = pair(Encryption::Required(one), Encryption::Required(two)).await;
    one.connected(2).await;
    assert!(status(&one).encrypted);
    for index in 1..=100 {
        one.transport.send(append(1, 2, index));
    }
    for index in 1..=100 {
        assert_eq!(two.received().await.index, Index(index));
    }
}

#[tokio::test]
async fn a_node_without_certificates_is_refused_and_told_why() {
    let ca = Certificates::new();
    let (one, two) = pair(Encryption::Required(ca.tls_for("node1")), Encryption::Off).await;
    wait_for_error(&two, "accepts only encrypted connections").await;
    wait_for_error(&one, "does not answer to encryption").await;
    let address = &one.address;
    let (token, nothing) = (Bytes::from_static(b"let me in"), Bytes::new());
    let asked =
        join(&Tcp::default(), address, token, nothing, WAIT_TIMEOUT, &Encryption::Off).await;
    let refused = matches!(asked, Err(JoinError::Refused(ConnectionRefusal::Unencrypted)));
    assert!(refused, "{asked:?}");
}

#[tokio::test]
async fn a_certificate_for_another_node_is_refused_by_both_sides() {
    let ca = Certificates::new();
    let (one, three) = (ca.tls_for("node1"), ca.tls_for("node3"));
    let (one, two) = pair(Encryption::Required(one), Encryption::Required(three)).await;
    wait_for_error(&one, "is for \"node3\", but the member is named \"node2\"").await;
    wait_for_error(&two, "does not contain its node name").await;
}

#[tokio::test]
async fn a_name_that_becomes_known_later_is_checked_then() {
    let ca = Certificates::new();
    let (one, three) = (ca.tls_for("node1"), ca.tls_for("node3"));
    let (one, two) = pair(Encryption::Required(one), Encryption::Required(three)).await;
    let mut unnamed = peer(&two.address, 2);
    unnamed.name.clear();
    one.transport.set_peers(BTreeMap::from([(id(2), unnamed)]));
    one.connected(2).await;
    one.transport.set_peers(BTreeMap::from([(id(2), peer(&two.address, 2))]));
    wait_for_error(&one, "is for \"node3\"").await;
}

/// A network whose first outbound connection breaks at once.
#[derive(Clone, Default)]
struct FirstConnectionBreaks(Memory, Arc<AtomicBool>);

impl Net for FirstConnectionBreaks {
    type Stream = Box<dyn Stream>;
    type Listener = <Memory as Net>::Listener;

    async fn connect(&self, address: &str) -> io::Result<Box<dyn Stream>> {
        if !self.1.swap(true, Ordering::Relaxed) {
            return Ok(Box::new(tokio::io::duplex(1).0));
        }
        Ok(Box::new(self.0.connect(address).await?))
    }

    async fn bind(&self, address: &str) -> io::Result<Self::Listener> {
        self.0.bind(address).await
    }

    async fn accept(&self, from: &mut Self::Listener) -> io::Result<(Box<dyn Stream>, String)> {
        let (stream, address) = self.0.accept(from).await?;
        Ok((Box::new(stream), address))
    }

    fn local_addr(&self, listener: &Self::Listener) -> io::Result<String> {
        self.0.local_addr(listener)
    }
}

#[tokio::test(start_paused = true)]
async fn an_unencrypted_connection_is_replaced_when_the_other_node_can_encrypt() {
    let (ca, net) = (Certificates::new(), FirstConnectionBreaks::default());
    let with = |node| Local {
        encryption: EncryptionSetting::new(Encryption::Optional(
            ca.tls_for(&format!("node{node}")),
        )),
        ..local(node)
    };
    let one = Node::start(&net, "one:1", with(1)).await;
    let two = Node::start(&net.0, "two:2", with(2)).await;
    two.transport.set_peers(BTreeMap::from([(id(1), peer("one:1", 1))]));
    one.transport.set_peers(BTreeMap::from([(id(2), peer("two:2", 2))]));
    one.connected(2).await;
    assert!(!one.transport.status()[0].encrypted);
    until("the connection is encrypted", || one.transport.status()[0].encrypted).await;
}

#[tokio::test]
async fn optional_encryption_reaches_all_nodes_and_changes_with_the_setting() {
    let ca = Certificates::new();
    let net = Tcp::default();
    let setting = EncryptionSetting::default();
    let (one, two) = pair(Encryption::Optional(ca.tls_for("node1")), Encryption::Off).await;
    one.connected(2).await;
    two.connected(1).await;
    assert!(!status(&one).encrypted && !status(&two).encrypted);
    drop((one, two));

    let local = Local { encryption: setting.clone(), ..local(2) };
    let mut two = Node::start(&net, "127.0.0.1:0", local).await;
    let optional = EncryptionSetting::new(Encryption::Optional(ca.tls_for("node1")));
    let local = Local { encryption: optional, ..crate::node::local(1) };
    let one = Node::start(&net, "127.0.0.1:0", local).await;
    one.transport.set_peers(BTreeMap::from([(id(2), peer(&two.address, 2))]));
    two.transport.set_peers(BTreeMap::from([(id(1), peer(&one.address, 1))]));
    one.connected(2).await;
    assert!(!status(&one).encrypted);
    setting.set(Encryption::Required(ca.tls_for("node2")));
    until("the connections are encrypted", || status(&one).encrypted && status(&two).encrypted)
        .await;
    one.transport.send(append(1, 2, 7));
    assert_eq!(two.received().await.index, Index(7));
}
