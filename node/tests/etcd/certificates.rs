//! `pgraft etcd` accepts the certificates that etcd accepts, and refuses the others.

use crate::cluster::{free_ports, wait_until};
use crate::setup::{Setup, etcd};

const KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
const HTTPS: &str = "--listen-client-urls https://PORT";
const CLIENT: &str = "--endpoints https://PORT --dial-timeout 1s --command-timeout 2s";

/// Makes a certificate with OpenSSL. Without extensions, it has version 1.
fn issue(setup: &Setup, name: &str, authority: &str, extensions: &str) {
    let openssl = |words: String| setup.run("openssl", &words).unwrap();
    openssl(format!("req -new {KEY} -keyout {name}.key -out {name}.csr -subj /CN={name}"));
    std::fs::write(setup.path("extensions"), extensions.replace(' ', "\n")).unwrap();
    let more = if extensions.is_empty() { "" } else { "-extfile extensions" };
    let signer = format!("-CA {authority}.crt -CAkey {authority}.key");
    openssl(format!("x509 -req -in {name}.csr {signer} -out {name}.crt {more}"));
}

fn self_signed(setup: &Setup, name: &str) {
    let files = format!("-keyout {name}.key -out {name}.crt -subj /CN={name}");
    let words = format!("req -x509 {KEY} {files} -addext subjectAltName=IP:127.0.0.1");
    setup.run("openssl", &words).unwrap();
}

fn files(prefix: &str, name: &str) -> String {
    format!("--{prefix}cert-file {name}.crt --{prefix}key-file {name}.key")
}

fn put_as(name: &str) -> String {
    format!("{CLIENT} --cacert ca.crt --cert {name}.crt --key {name}.key put k v")
}

#[test]
fn the_port_for_clients_has_its_own_rules() {
    let setup = Setup::new();
    issue(&setup, "shared", "ca", "subjectAltName=IP:127.0.0.1 extendedKeyUsage=serverAuth");
    self_signed(&setup, "own");
    setup.run("chmod", "644 shared.key").unwrap();
    let plain = format!("127.0.0.1:{}", free_ports(1)[0]);
    let both = format!("--listen-client-urls https://PORT,http://{plain} {}", files("", "shared"));
    let node = setup.spawn(&etcd(&both));
    setup.etcdctl(&format!("{CLIENT} --cacert ca.crt put k v"));
    let list = setup.etcdctl(&format!("--endpoints http://{plain} member list"));
    assert!(list.contains(&format!("http://{}, https://{}", setup.peer, setup.client)), "{list}");
    drop(node);

    let node =
        setup.spawn(&etcd(&format!("{HTTPS} {} --trusted-ca-file own.crt", files("", "own"))));
    setup.etcdctl(&format!("{CLIENT} --cacert own.crt --cert own.crt --key own.key put k v"));
    setup.run("etcdctl", &put_as("a").replace("ca.crt", "own.crt")).unwrap_err();
    drop(node);

    let _node = setup.spawn(&etcd(&format!("{HTTPS} --auto-tls")));
    setup.etcdctl(&format!("{CLIENT} --cacert data/fixtures/client/cert.pem put k v"));
}

#[test]
fn certificates_of_clients_are_checked_as_in_etcd() {
    let setup = Setup::new();
    self_signed(&setup, "other");
    issue(&setup, "middle", "ca", "basicConstraints=CA:TRUE");
    for (name, authority) in [("old", "ca"), ("foreign", "other"), ("far", "middle")] {
        issue(&setup, name, authority, "");
    }
    // The certificate of another authority, which has the name of ours.
    let ours = setup.run("openssl", "x509 -in ca.crt -signkey other.key -out other.crt");
    ours.unwrap();
    issue(&setup, "forged", "other", "");
    for name in ["ann", "bob", "eve"] {
        issue(&setup, name, "ca", &format!("subjectAltName=DNS:{name}.example"));
    }
    let chain = setup.run("cat", "far.crt middle.crt").unwrap();
    std::fs::write(setup.path("far.crt"), chain).unwrap();
    let trusting = format!("{HTTPS} {} --trusted-ca-file ca.crt", files("", "a"));
    let node = setup.spawn(&etcd(&trusting));
    setup.etcdctl(&put_as("old"));
    // Unlike Go, OpenSSL sends a certificate whatever authorities the server has named.
    let is_accepted = |name: &str, version: &str| {
        let own = format!("--cert {name}.crt --key {name}.key");
        setup.run("curl", &format!("--cacert ca.crt {own} {version} https://PORT/version")).is_ok()
    };
    for version in ["--tls-max 1.2", "--tlsv1.3"] {
        let accepted = ["old", "foreign", "forged", "far"].map(|name| is_accepted(name, version));
        assert_eq!(accepted, [true, false, false, false], "{version}");
    }
    wait_until("the log has the remedy", || setup.log().contains("version 1; sign its request"));
    drop(node);

    let settings = "[ca]\ndefault_ca=c\n[c]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1";
    std::fs::write(setup.path("ca.conf"), settings).unwrap();
    std::fs::write(setup.path("index"), "").unwrap();
    for action in ["-revoke bob.crt", "-gencrl -out ca.crl"] {
        setup
            .run("openssl", &format!("ca -config ca.conf -cert ca.crt -keyfile ca.key {action}"))
            .unwrap();
    }
    let hosts = "--client-cert-allowed-hostname ann.example,bob.example";
    let suite = "--cipher-suites TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384";
    let node = setup.spawn(&etcd(&format!("{trusting} --client-crl-file ca.crl {hosts} {suite}")));
    setup.etcdctl(&put_as("ann"));
    assert_eq!(["ann", "bob", "eve"].map(|name| is_accepted(name, "")), [true, false, false]);
    let with = |bits| is_accepted("ann", &format!("--tls-max 1.2 --ciphers ECDHE+AES{bits}"));
    assert_eq!([128, 256].map(with), [false, true]);
    drop(node);

    let _node = setup.spawn(&etcd(&format!("{trusting} --tls-min-version TLS1.3")));
    setup.etcdctl(&put_as("ann"));
    assert!(!is_accepted("ann", "--tls-max 1.2"));
}

#[test]
fn members_need_a_certificate_for_their_address_but_not_for_their_name() {
    let setup = Setup::new();
    issue(&setup, "shared", "ca", "subjectAltName=IP:127.0.0.1");
    issue(&setup, "elsewhere", "ca", "subjectAltName=IP:127.0.0.9");
    issue(&setup, "server", "ca", "subjectAltName=IP:127.0.0.1 extendedKeyUsage=serverAuth");
    issue(&setup, "client", "ca", "extendedKeyUsage=clientAuth");
    self_signed(&setup, "own");
    let trusting = |name, ca| format!("{} --peer-trusted-ca-file {ca}.crt", files("peer-", name));
    let second = format!("https://127.0.0.1:{}", free_ports(1)[0]);
    let start = |first_flags: &str, second_flags: &str| {
        let members = format!("--initial-cluster a=https://PEER,b={second}");
        let other =
            format!("--name b --data-dir b --listen-client-urls= --listen-peer-urls {second}");
        [("--listen-peer-urls https://PEER", first_flags), (&other, second_flags)]
            .map(|(own, flags)| setup.spawn(&etcd(&format!("{members} {own} {flags}"))))
    };
    let separate = format!("{} {}", trusting("server", "ca"), files("peer-client-", "client"));
    let named = format!("{} --peer-cert-allowed-cn shared", trusting("shared", "ca"));
    for flags in [&named, &trusting("own", "own"), &separate, "--peer-auto-tls"] {
        let _nodes = start(flags, flags);
        setup.etcdctl("--endpoints PORT put k v");
        assert!(setup.etcdctl("--endpoints PORT member list").contains(&second), "{flags}");
    }
    for (first, second, reason) in [
        (&trusting("shared", "ca"), trusting("elsewhere", "ca"), "elsewhere"),
        (&named, trusting("a", "ca"), "has none of the allowed names"),
    ] {
        std::fs::write(setup.path("log"), "").unwrap();
        let _nodes = start(first, &second);
        wait_until(reason, || setup.log().contains(reason));
        setup.run("etcdctl", "--endpoints PORT --command-timeout 3s put k v").unwrap_err();
    }
}
