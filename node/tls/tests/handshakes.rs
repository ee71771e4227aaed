//! Tests of handshakes between two sides, and of the errors for wrong files.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use pgraft_tls::{Audience, Authority, Certificate, Files, Issued, Request, Tls, Usage, explain};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::version::TLS12;
use tokio_rustls::rustls::{ClientConfig, ProtocolVersion, RootCertStore};

const DAY: i64 = 24 * 60 * 60;

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().try_into().unwrap()
}

fn authority(dir: &Path, name: &str) -> Authority {
    let issued = Authority::create(name, 10, now()).unwrap();
    std::fs::write(dir.join(format!("{name}.crt")), &issued.certificate).unwrap();
    Authority::open(&issued).unwrap()
}

fn node(name: &str) -> Request<'_> {
    Request { name, hosts: &[], usage: Usage::Node, days: 1 }
}

/// Writes the certificate of a node that trusts the authorities `trusted`.
fn install(dir: &Path, name: &str, issued: &Issued, trusted: &[&str]) -> Files {
    let files = Files {
        etcd_rules: None,
        cert_file: dir.join(format!("{name}.crt")),
        key_file: dir.join(format!("{name}.key")),
        trusted_ca_file: dir.join(format!("{name}-trusted.crt")),
        client_cert_auth: true,
    };
    let read = |name: &&str| std::fs::read_to_string(dir.join(format!("{name}.crt"))).unwrap();
    let trusted: String = trusted.iter().map(read).collect();
    std::fs::write(&files.trusted_ca_file, trusted).unwrap();
    std::fs::write(&files.cert_file, &issued.certificate).unwrap();
    std::fs::write(&files.key_file, &issued.key).unwrap();
    std::fs::set_permissions(&files.key_file, Permissions::from_mode(0o600)).unwrap();
    files
}

/// Connects the two, and sends a byte in each direction. Returns the certificates that `from` and
/// `to` have seen.
async fn handshake(from: &Tls, to: &Tls) -> (io::Result<Certificate>, io::Result<Certificate>) {
    let (one, two) = tokio::io::duplex(4096);
    let dial = async {
        let (mut stream, certificate) = from.connect(one).await?;
        stream.write_all(b"a").await?;
        stream.flush().await?;
        stream.read_u8().await?;
        Ok(certificate)
    };
    let answer = async {
        let (mut stream, certificate) = to.accept(two).await?;
        stream.read_u8().await?;
        stream.write_all(b"b").await?;
        stream.flush().await?;
        Ok(certificate)
    };
    tokio::join!(dial, answer)
}

fn reason(result: io::Result<Certificate>) -> String {
    explain(&result.unwrap_err()).unwrap()
}

#[tokio::test]
async fn both_sides_see_the_name_of_the_other() {
    let dir = TempDir::new().unwrap();
    let ca = authority(dir.path(), "ca");
    let hosts = ["db1.example.com".to_owned(), "10.0.0.1".to_owned()];
    let request = Request { hosts: &hosts, ..node("node_1") };
    let one = install(dir.path(), "one", &ca.issue(&request, now()).unwrap(), &["ca"]);
    let two = install(dir.path(), "two", &ca.issue(&node("node2"), now()).unwrap(), &["ca"]);
    let (one, two) = (Tls::load(one).unwrap(), Tls::load(two).unwrap());
    let (seen_by_one, seen_by_two) = handshake(&one, &two).await;
    assert_eq!(seen_by_one.unwrap().names, ["node2"]);
    let certificate = seen_by_two.unwrap();
    assert_eq!(certificate.names, ["node_1", "db1.example.com"]);
    assert!(certificate.for_servers && certificate.has_name("node_1"));
    assert!((now() + DAY - certificate.expires).abs() < 60);
    assert_eq!(one.certificate(), certificate);
}

#[tokio::test]
async fn another_authority_and_an_expired_certificate_are_refused() {
    let dir = TempDir::new().unwrap();
    let (ca, other) = (authority(dir.path(), "ca"), authority(dir.path(), "other"));
    let good = install(dir.path(), "good", &ca.issue(&node("a"), now()).unwrap(), &["ca"]);
    let good = Tls::load(good).unwrap();
    let foreign = other.issue(&node("b"), now()).unwrap();
    let foreign = Tls::load(install(dir.path(), "foreign", &foreign, &["ca"])).unwrap();
    let (dialler, listener) = handshake(&foreign, &good).await;
    assert!(reason(listener).contains("not in our trusted_ca_file"));
    assert!(reason(dialler).contains("refused our certificate"));
    let (dialler, _) = handshake(&good, &foreign).await;
    assert!(reason(dialler).contains("not in our trusted_ca_file"));

    let elsewhere = TempDir::new().unwrap();
    let same_name = authority(elsewhere.path(), "ca").issue(&node("d"), now()).unwrap();
    let same_name = Tls::load(install(dir.path(), "same", &same_name, &["ca"])).unwrap();
    assert!(reason(handshake(&same_name, &good).await.1).contains("not in our trusted_ca_file"));

    let expired = ca.issue(&node("c"), now() - 2 * DAY).unwrap();
    let expired = Tls::load(install(dir.path(), "expired", &expired, &["ca"])).unwrap();
    assert!(expired.certificate().expires < now());
    assert!(reason(handshake(&expired, &good).await.1).contains("has expired"));
    assert!(reason(handshake(&good, &expired).await.0).contains("has expired"));
}

#[tokio::test]
async fn certificates_of_clients_are_not_for_servers() {
    let dir = TempDir::new().unwrap();
    let ca = authority(dir.path(), "ca");
    let request = Request { usage: Usage::Client, ..node("alice") };
    let client = install(dir.path(), "alice", &ca.issue(&request, now()).unwrap(), &["ca"]);
    let server = install(dir.path(), "a", &ca.issue(&node("a"), now()).unwrap(), &["ca"]);
    let (client, server) = (Tls::load(client).unwrap(), Tls::load(server).unwrap());
    assert!(!handshake(&client, &server).await.1.unwrap().for_servers);
    assert!(reason(handshake(&server, &client).await.0).contains("is not for a node"));
}

#[tokio::test]
async fn changed_files_are_used_after_a_reload_and_wrong_ones_are_not() {
    let dir = TempDir::new().unwrap();
    let ca = authority(dir.path(), "ca");
    let files = install(dir.path(), "a", &ca.issue(&node("before"), now()).unwrap(), &["ca"]);
    let tls = Tls::load(files).unwrap();
    assert!(!tls.reload().unwrap());
    install(dir.path(), "a", &ca.issue(&node("after"), now()).unwrap(), &["ca"]);
    assert!(tls.is_outdated().unwrap());
    assert!(tls.reload().unwrap());
    assert!(!tls.is_outdated().unwrap());
    assert_eq!(tls.certificate().names, ["after"]);
    std::fs::write(dir.path().join("a.crt"), "no certificate").unwrap();
    tls.reload().unwrap_err();
    assert_eq!(handshake(&tls, &tls).await.0.unwrap().names, ["after"]);
}

/// A client without a certificate that supports only TLS 1.2.
#[expect(deprecated, reason = "the default provider is the one of pgraft-tls")]
fn old_client(ca_file: &Path) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca_file).unwrap()).unwrap();
    let config = ClientConfig::builder_with_protocol_versions(&[&TLS12]);
    let config = config.with_root_certificates(roots).with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

#[tokio::test]
async fn only_clients_of_other_programs_may_use_tls_1_2() {
    let dir = TempDir::new().unwrap();
    let ca = authority(dir.path(), "ca");
    let hosts = ["db1.example.com".to_owned()];
    let issued = ca.issue(&Request { hosts: &hosts, ..node("a") }, now()).unwrap();
    let files = Files { client_cert_auth: false, ..install(dir.path(), "a", &issued, &["ca"]) };
    let server = Tls::load(files).unwrap();
    let client = old_client(&dir.path().join("ca.crt"));
    let host = ServerName::try_from("db1.example.com").unwrap();

    let (one, two) = tokio::io::duplex(4096);
    let acceptor = server.acceptor(&[]);
    let (connected, accepted) =
        tokio::join!(client.connect(host.clone(), one), acceptor.accept(two));
    accepted.unwrap();
    let version = connected.unwrap().get_ref().1.protocol_version();
    assert_eq!(version, Some(ProtocolVersion::TLSv1_2));

    let (one, two) = tokio::io::duplex(4096);
    let (_refused, accepted) = tokio::join!(client.connect(host, one), server.accept(two));
    assert!(explain(&accepted.unwrap_err()).unwrap().contains("does not support TLS 1.3"));
}

#[test]
fn errors_name_the_file_and_what_to_do() {
    let dir = TempDir::new().unwrap();
    let ca = authority(dir.path(), "ca");
    let issued = ca.issue(&node("a"), now()).unwrap();
    let install = || install(dir.path(), "a", &issued, &["ca"]);
    let load_error = |files: Files| Tls::load(files).unwrap_err().to_string();

    let files = install();
    std::fs::remove_file(&files.cert_file).unwrap();
    let error = load_error(files);
    assert!(error.contains("a.crt") && error.contains("check the path"), "{error}");

    let files = install();
    std::fs::set_permissions(&files.key_file, Permissions::from_mode(0o644)).unwrap();
    let error = load_error(files);
    assert!(error.contains("mode 0644") && error.contains("chmod 600"), "{error}");

    let files = install();
    std::fs::write(&files.key_file, ca.issue(&node("b"), now()).unwrap().key).unwrap();
    let error = load_error(files);
    assert!(error.contains("a.key does not belong") && error.contains("a.crt"), "{error}");

    let files = install();
    std::fs::write(&files.trusted_ca_file, "").unwrap();
    let error = load_error(files);
    assert!(error.contains("a-trusted.crt: no certificate"), "{error}");
}

#[tokio::test]
async fn files_are_read_as_editors_and_cat_leave_them() {
    let forms: [fn(&str) -> Vec<u8>; 8] = [
        |pem| format!("\u{feff}{pem}").into(),
        |pem| pem.trim_end().into(),
        |pem| pem.replace('\n', "\r\n").into(),
        |pem| pem.replace('\n', " ").into(),
        |pem| format!("\t{}", pem.replace('\n', " \n  ")).into(),
        |pem| format!("# Zürich\nsubject=CN = a\n{}", pem.trim_end()).into(),
        |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    let dir = TempDir::new().unwrap();
    let (dir, names) = (dir.path(), ["first", "second"]);
    let issued = names.map(|name| authority(dir, name).issue(&node(name), now()).unwrap());
    let peers = [0, 1].map(|at| Tls::load(install(dir, "peer", &issued[at], &names)).unwrap());
    let read = |name| std::fs::read_to_string(dir.join(format!("{name}.crt"))).unwrap();
    let [first, second] = names.map(read);
    let files = install(dir, "own", &issued[0], &names);
    for (at, form) in forms.into_iter().enumerate() {
        std::fs::write(&files.cert_file, form(&issued[0].certificate)).unwrap();
        std::fs::write(&files.key_file, form(&issued[0].key)).unwrap();
        for start in [form(&first), first.clone().into()] {
            std::fs::write(&files.trusted_ca_file, [start, form(&second)].concat()).unwrap();
            let own = Tls::load(files.clone()).unwrap();
            for peer in &peers {
                assert!(handshake(peer, &own).await.1.is_ok(), "form {at}");
            }
        }
    }

    let load = |rest: &str| {
        std::fs::write(&files.trusted_ca_file, format!("{first}{rest}")).unwrap();
        Tls::load(files.clone())
    };
    let commented = load(&format!("# {}", second.replace('\n', "\n# "))).unwrap();
    assert!(
        reason(handshake(&peers[1], &commented).await.1).contains("not in our trusted_ca_file")
    );
    for (rest, why) in [
        (format!("# second{second}"), "block 2 has no line that starts"),
        (format!("{}{first}", &second[..100]), "block 2 has no matching line"),
        (second.replace(" CERTIFICATE", " TRUSTED CERTIFICATE"), "openssl can convert"),
    ] {
        let error = load(&rest).err().unwrap().to_string();
        assert!(error.contains(why), "{error}");
    }
}

/// A certificate for "a" that lasts five days, followed by an intermediate authority of `root`.
fn with_intermediate(root: &Issued, until: i64) -> Issued {
    let root_key = rcgen::KeyPair::from_pem(&root.key).unwrap();
    let root = rcgen::Issuer::from_ca_cert_pem(&root.certificate, root_key).unwrap();
    let middle = Authority::create("middle", 10, now()).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "middle");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_after = time::OffsetDateTime::from_unix_timestamp(until).unwrap();
    let signed = params.signed_by(&rcgen::KeyPair::from_pem(&middle.key).unwrap(), &root).unwrap();
    let request = Request { days: 5, ..node("a") };
    let own = Authority::open(&middle).unwrap().issue(&request, now()).unwrap();
    Issued { certificate: own.certificate + &signed.pem(), key: own.key }
}

#[tokio::test]
async fn the_expiry_is_the_earliest_that_is_enforced() {
    let (dir, now) = (TempDir::new().unwrap(), now());
    let root = Authority::create("ca", 1, now - 2 * DAY).unwrap();
    std::fs::write(dir.path().join("ca.crt"), &root.certificate).unwrap();
    for (until, works) in [(now + DAY, true), (now - 60, false)] {
        let mut issued = with_intermediate(&root, until);
        issued.certificate += &Authority::create("unused", 1, now - 9 * DAY).unwrap().certificate;
        let tls = Tls::load(install(dir.path(), "a", &issued, &["ca"])).unwrap();
        assert_eq!(tls.expires(Audience::Nodes), until);
        assert_eq!(tls.expires(Audience::Clients), now - DAY);
        assert_eq!(handshake(&tls, &tls).await.0.is_ok(), works);
        assert_eq!(tls.check_dates().is_ok(), works);
        assert!(tls.still_trusts(&tls.certificate(), true));
    }
}

#[test]
fn a_new_authority_ends_an_open_connection_and_expiry_does_not() {
    let dir = TempDir::new().unwrap();
    let (ca, other) = (authority(dir.path(), "ca"), authority(dir.path(), "other"));
    let expired = ca.issue(&node("a"), now() - 2 * DAY).unwrap();
    for (trusted, is_inbound) in [("ca", true), ("ca", false), ("other", true), ("other", false)] {
        let tls = Tls::load(install(dir.path(), "a", &expired, &[trusted])).unwrap();
        assert_eq!(tls.still_trusts(&tls.certificate(), is_inbound), trusted == "ca");
    }
    let peer = other.issue(&node("b"), now()).unwrap();
    let peer = Tls::load(install(dir.path(), "b", &peer, &["other"])).unwrap().certificate();
    let load = |trusted: &[&str]| Tls::load(install(dir.path(), "a", &expired, trusted)).unwrap();
    let in_use = load(&["ca", "other"]);
    assert!(in_use.still_trusts(&peer, true));
    load(&["ca"]).check_replaces(&in_use, "a").unwrap();
    assert!(in_use.reload().unwrap() && !in_use.still_trusts(&peer, true));
}

#[test]
fn files_that_cannot_work_replace_neither_valid_nor_expired_ones() {
    let dir = TempDir::new().unwrap();
    let (ca, other) = (authority(dir.path(), "ca"), authority(dir.path(), "other"));
    let load = |by: &Authority, request, days: i64, trusted| {
        let issued = by.issue(&request, now() + days * DAY).unwrap();
        Tls::load(install(dir.path(), "a", &issued, &[trusted])).unwrap()
    };
    for in_use in [load(&ca, node("a"), 0, "ca"), load(&ca, node("a"), -2, "ca")] {
        load(&other, node("a"), 0, "other").check_replaces(&in_use, "a").unwrap();
        for (new, words) in [
            (load(&ca, node("b"), 0, "ca"), "is not for a;"),
            (load(&ca, Request { usage: Usage::Client, ..node("a") }, 0, "ca"), "not for a node"),
            (load(&other, node("a"), 0, "ca"), "not in our trusted_ca_file"),
            (load(&ca, node("a"), 0, "other"), "not in our trusted_ca_file"),
            (load(&ca, node("a"), 2, "ca"), "not valid yet"),
            (load(&ca, node("a"), -2, "ca"), "has expired on"),
        ] {
            let error = new.check_replaces(&in_use, "a").unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
        in_use.reload().unwrap_err();
    }
    let trusts_only_others = || load(&ca, node("a"), 0, "other");
    trusts_only_others().check_replaces(&trusts_only_others(), "a").unwrap();
}

#[tokio::test]
async fn a_renewal_keeps_key_names_and_usage_and_ends_with_the_authority() {
    let dir = TempDir::new().unwrap();
    let (ca, other) = (authority(dir.path(), "ca"), authority(dir.path(), "other"));
    let hosts = ["db.example.com".to_owned(), "10.0.0.1".to_owned()];
    for usage in [Usage::Node, Usage::Client] {
        let request = Request { hosts: &hosts, usage, ..node("a") };
        let Issued { certificate, key } = ca.issue(&request, now() - 2 * DAY).unwrap();
        let old = Certificate::from_pem(&certificate).unwrap();
        let new = Issued { certificate: ca.renew(&old, 100, now()).unwrap(), key };
        let tls = Tls::load(install(dir.path(), "a", &new, &["ca"])).unwrap();
        assert_eq!(tls.certificate().names, old.names);
        assert_eq!(tls.certificate().expires, ca.expires());
        assert_eq!(handshake(&tls, &tls).await.0.is_ok(), usage == Usage::Node);
        let error = |by: &Authority, at| by.renew(&old, 1, at).unwrap_err().to_string();
        assert!(error(&other, now()).contains("another authority"));
        assert!(error(&ca, now() + 11 * DAY).contains("the authority has expired"));
    }
}
