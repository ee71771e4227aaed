//! Encryption between a node and its clients. It is turned on while the nodes run.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::cluster::{WAIT_TIMEOUT, wait_until};
use crate::http;
use crate::service::Service;

/// base64 of "a".
const KEY: &str = "YQ==";

/// Runs `pgraft cert`.
pub(crate) fn cert(folder: &Path, arguments: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pgraft"));
    let output = command.args(["cert", arguments[0]]).arg(folder).args(&arguments[1..]).output();
    assert!(output.unwrap().status.success());
}

/// A client with the certificate of a user, or without one.
pub(crate) struct Client<'a> {
    pub(crate) folder: &'a Path,
    pub(crate) user: Option<&'a str>,
}

impl Client<'_> {
    #[expect(deprecated, reason = "the default provider is the one of pgraft-tls")]
    fn connect(&self, address: &str) -> StreamOwned<ClientConnection, TcpStream> {
        let mut roots = RootCertStore::empty();
        let ca = CertificateDer::from_pem_file(self.folder.join("ca.crt")).unwrap();
        roots.add(ca).unwrap();
        let config = ClientConfig::builder().with_root_certificates(roots);
        let config = match self.user {
            None => config.with_no_client_auth(),
            Some(user) => {
                let file = |end| self.folder.join(format!("{user}.{end}"));
                let certificate = CertificateDer::from_pem_file(file("crt")).unwrap();
                let key = PrivateKeyDer::from_pem_file(file("key")).unwrap();
                config.with_client_auth_cert(vec![certificate], key).unwrap()
            }
        };
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let host = ServerName::try_from("127.0.0.1").unwrap();
        StreamOwned::new(ClientConnection::new(Arc::new(config), host).unwrap(), stream)
    }

    /// Sends JSON and returns the answer.
    pub(crate) fn post(&self, address: &str, path: &str, body: &Value) -> std::io::Result<Value> {
        let (mut stream, body) = (self.connect(address), body.to_string());
        let length = body.len();
        write!(
            stream,
            "POST {path} HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\n\
             content-length: {length}\r\nconnection: close\r\n\r\n{body}"
        )?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        Ok(serde_json::from_str(body)?)
    }

    /// The certificate of the node.
    fn certificate_of(&self, address: &str) -> Vec<u8> {
        let mut stream = self.connect(address);
        stream.conn.complete_io(&mut stream.sock).unwrap();
        stream.conn.peer_certificates().unwrap()[0].to_vec()
    }
}

/// Turns on encryption on all nodes, with certificates in this folder.
fn encrypt(service: &Service, folder: &Path) {
    for (at, node) in service.cluster.nodes.iter().enumerate() {
        let file = folder.join(&node.name);
        let (file, ca) = (file.display(), folder.join("ca.crt"));
        let settings = format!(
            "cert_file = \"{file}.crt\"\nkey_file = \"{file}.key\"\n\
             trusted_ca_file = \"{}\"\nclient_cert_auth = true\nallow_unencrypted = true",
            ca.display()
        );
        service.configure(at, &settings);
        node.process().signal(libc::SIGHUP);
    }
}

#[test]
fn clients_need_a_certificate_as_soon_as_the_settings_say_so() {
    let service = Service::start();
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    cert(folder, &["init"]);
    for node in &service.cluster.nodes {
        cert(folder, &["issue", "--name", &node.name, "--host", "127.0.0.1"]);
    }
    for user in ["root", "ann"] {
        cert(folder, &["issue", "--client", "--name", user]);
    }
    let [root, ann] = ["root", "ann"].map(|user| Client { folder, user: Some(user) });

    let address = &service.addresses[0];
    let (put, get) = (json!({ "key": KEY, "value": KEY }), json!({ "key": KEY }));
    assert_eq!(http::post(address, "/v3/kv/put", &put.to_string()).0, 200);
    let mut open = TcpStream::connect(address).unwrap();
    open.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    encrypt(&service, folder);
    assert!(matches!(open.read(&mut [0]), Ok(0) | Err(_)), "the old connection is closed");
    for address in &service.addresses {
        wait_until("the node encrypts", || root.post(address, "/v3/kv/range", &get).is_ok());
        let read = root.post(address, "/v3/kv/range", &get).unwrap();
        assert_eq!(read["kvs"][0]["value"], KEY, "{read}");
        Client { folder, user: None }.post(address, "/v3/kv/range", &get).unwrap_err();
        let mut plain = TcpStream::connect(address).unwrap();
        let request = format!("GET /version HTTP/1.1\r\nhost: {address}\r\n\r\n");
        plain.write_all(request.as_bytes()).unwrap();
        let mut answer = Vec::new();
        let _reset = plain.read_to_end(&mut answer);
        assert!(!answer.starts_with(b"HTTP"), "an unencrypted client got an answer");
    }
    let members = root.post(address, "/v3/cluster/member/list", &json!({})).unwrap();
    let members = members["members"].as_array().unwrap();
    assert!(
        members.iter().all(|it| it["clientURLs"][0].as_str().unwrap().starts_with("https://")),
        "{members:?}"
    );
    users_have_the_names_in_their_certificates(address, &root, &ann);
    etcdctl(&service, folder);

    // The node gets a new certificate. It is used without a restart.
    let before = ann.certificate_of(address);
    let renewed = tempfile::tempdir().unwrap();
    for file in ["ca.crt", "ca.key"] {
        std::fs::copy(folder.join(file), renewed.path().join(file)).unwrap();
    }
    cert(renewed.path(), &["issue", "--name", "node1", "--host", "127.0.0.1"]);
    for file in ["node1.key", "node1.crt"] {
        std::fs::copy(renewed.path().join(file), folder.join(file)).unwrap();
    }
    wait_until("the new certificate is used", || ann.certificate_of(address) != before);
    assert_eq!(ann.post(address, "/v3/kv/range", &get).unwrap()["count"], "1");
}

/// Enables authentication. `root` may do everything, and `ann` may only read one key.
fn users_have_the_names_in_their_certificates(address: &str, root: &Client, ann: &Client) {
    let change = |path: &str, body: Value| {
        let answer = root.post(address, &format!("/v3/auth/{path}"), &body).unwrap();
        assert!(answer.get("error").is_none(), "{path}: {answer}");
    };
    let no_password = json!({ "no_password": true });
    change("user/add", json!({ "name": "root", "options": no_password }));
    change("user/add", json!({ "name": "ann", "options": no_password }));
    change("role/add", json!({ "name": "reader" }));
    let permission = json!({ "permType": "READ", "key": KEY });
    change("role/grant", json!({ "name": "reader", "perm": permission }));
    change("user/grant", json!({ "user": "root", "role": "root" }));
    change("user/grant", json!({ "user": "ann", "role": "reader" }));
    change("enable", json!({}));
    let read = ann.post(address, "/v3/kv/range", &json!({ "key": KEY })).unwrap();
    assert_eq!(read["count"], "1", "{read}");
    let put = json!({ "key": KEY, "value": KEY });
    let refused = ann.post(address, "/v3/kv/put", &put).unwrap();
    assert_eq!(refused["message"], "etcdserver: permission denied");
    assert!(root.post(address, "/v3/kv/put", &put).unwrap().get("error").is_none());
}

/// Reads a key with `etcdctl`, if it is installed.
fn etcdctl(service: &Service, folder: &Path) {
    let endpoint = format!("https://{}", service.addresses[1]);
    let read = |user: &[&str]| {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").current_dir(folder).args(["--endpoints", &endpoint]);
        command.args(["--command-timeout", "3s", "--cacert", "ca.crt"]).args(user);
        command.args(["get", "a", "--print-value-only"]).output()
    };
    let Ok(known) = read(&["--cert", "ann.crt", "--key", "ann.key"]) else { return };
    assert_eq!(String::from_utf8_lossy(&known.stdout), "a\n", "{known:?}");
    assert!(!read(&[]).unwrap().status.success(), "a client without a certificate was accepted");
}
