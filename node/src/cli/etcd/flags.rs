//! The flags of etcd, and what `pgraft etcd` does with each. A flag that is not in this table stops
//! the start, because it could be a misspelled restriction.

use Meaning::{AtLeast, Checked, Harmless, Only, Refused, Setting, Switch};

/// What `pgraft etcd` does with a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// It becomes this flag of `pgraft node`.
    Setting(&'static str),
    /// Like [`Meaning::Setting`], but it is true or false and can be given without a value.
    Switch(&'static str),
    /// It sets nothing, but the node starts only if its settings fulfil it. See `demands.rs`.
    Checked,
    /// It is ignored. This gives nobody more access, and loses no data.
    Harmless,
    /// pgraft always behaves as etcd does with these values. Other values stop the start, with
    /// this explanation.
    Only(&'static [&'static str], &'static str),
    /// It is a limit, and pgraft has this fixed one. A lower value stops the start.
    AtLeast(u64),
    /// Each value except the empty one stops the start, with this explanation.
    Refused(&'static str),
}

/// The ways to write false in a flag of a Go program.
pub(super) const FALSE: &[&str] = &["false", "False", "FALSE", "f", "F", "0"];
/// The ways to write true.
pub(super) const TRUE: &[&str] = &["true", "True", "TRUE", "t", "T", "1"];

const DISCOVERY: Meaning = Refused("list the members in --initial-cluster");
const PEER_NAMES: Meaning =
    Refused("the certificate of each node must contain the name of this node");
const REVOCATION: Meaning =
    Refused("pgraft reads no revocation lists; to exclude a certificate, replace the authority");
const TOKENS: &str = "a token is valid until the password changes";

/// The flags, without `--`. A name that ends with `*` stands for all names that begin like it.
const FLAGS: &[(&str, Meaning)] = &[
    // The member and its cluster.
    ("name", Setting("--name")),
    ("data-dir", Setting("--data-dir")),
    ("listen-peer-urls", Setting("--listen-address")),
    ("listen-client-urls", Setting("--client-address")),
    ("advertise-client-urls", Setting("--advertise-client-address")),
    ("initial-advertise-peer-urls", Checked),
    ("initial-cluster", Setting("--initial-cluster")),
    ("initial-cluster-state", Setting("--initial-cluster-state")),
    ("initial-cluster-token", Setting("--initial-cluster-token")),
    ("heartbeat-interval", Setting("--heartbeat-interval")),
    ("election-timeout", Setting("--election-timeout")),
    ("config-file", Refused("pgraft cannot read this file; use flags or variables")),
    ("discovery", DISCOVERY),
    ("discovery-srv", DISCOVERY),
    ("discovery-fallback", Harmless),
    ("discovery-proxy", Harmless),
    ("discovery-srv-name", Harmless),
    ("force-new-cluster", Only(FALSE, "begin a new cluster with `pgraft snapshot restore`")),
    ("initial-election-tick-advance", Harmless),
    ("pre-vote", Harmless),
    ("strict-reconfig-check", Harmless),
    ("proxy", Only(&["off"], "pgraft is no proxy")),
    ("proxy-*", Harmless),
    ("enable-v2", Harmless),
    ("enable-v2v3", Harmless),
    ("v2-deprecation", Harmless),
    ("downgrade-check-time", Harmless),
    // Encryption.
    ("cert-file", Setting("--cert-file")),
    ("key-file", Setting("--key-file")),
    ("trusted-ca-file", Setting("--trusted-ca-file")),
    ("client-cert-auth", Switch("--client-cert-auth")),
    ("peer-cert-file", Setting("--peer-cert-file")),
    ("peer-key-file", Setting("--peer-key-file")),
    ("peer-trusted-ca-file", Setting("--peer-trusted-ca-file")),
    ("peer-client-cert-auth", Checked),
    ("client-crl-file", REVOCATION),
    ("peer-crl-file", REVOCATION),
    (
        "client-cert-allowed-hostname",
        Refused("pgraft accepts each certificate of the authority; use a separate one for clients"),
    ),
    ("peer-cert-allowed-cn", PEER_NAMES),
    ("peer-cert-allowed-hostname", PEER_NAMES),
    ("cipher-suites", Refused("pgraft has a fixed list of cipher suites")),
    ("tls-min-version", Only(&["TLS1.2"], "clients can use TLS 1.2 and 1.3")),
    ("tls-max-version", Only(&["TLS1.3"], "clients can use TLS 1.2 and 1.3")),
    // These two apply only to URLs with https://, which stop the start without certificates.
    ("auto-tls", Harmless),
    ("peer-auto-tls", Harmless),
    ("self-signed-cert-validity", Harmless),
    ("client-cert-file", Harmless),
    ("client-key-file", Harmless),
    ("peer-client-cert-file", Harmless),
    ("peer-client-key-file", Harmless),
    ("peer-skip-client-san-verification", Harmless),
    // The access of clients.
    ("auth-token", Only(&["simple"], TOKENS)),
    ("auth-token-ttl", Refused(TOKENS)),
    ("bcrypt-cost", Only(&["10"], "pgraft hashes passwords with the cost 10")),
    ("host-whitelist", Only(&["*"], "pgraft accepts every host name in a request")),
    ("enable-grpc-gateway", Only(TRUE, "the port for clients always serves JSON")),
    ("listen-client-http-urls", Refused("--listen-client-urls always serves gRPC and HTTP")),
    // pgraft allows no other origin at all.
    ("cors", Harmless),
    ("max-txn-ops", AtLeast(pgraft_kv::TXN_OPS_MAX as u64)),
    ("max-request-bytes", AtLeast(pgraft_kv::REQUEST_BYTES_MAX as u64)),
    ("max-concurrent-streams", AtLeast(u32::MAX as u64)),
    ("grpc-keepalive-*", Harmless),
    ("raft-read-timeout", Harmless),
    ("raft-write-timeout", Harmless),
    ("socket-reuse-*", Harmless),
    ("watch-progress-notify-interval", Harmless),
    // Storage.
    ("quota-backend-bytes", Setting("--quota-backend-bytes")),
    ("auto-compaction-retention", Setting("--auto-compaction-retention")),
    ("auto-compaction-mode", Setting("--auto-compaction-mode")),
    ("backend-*", Harmless),
    ("bootstrap-defrag-threshold-megabytes", Harmless),
    ("compact-hash-check-*", Harmless),
    ("compaction-*", Harmless),
    ("corrupt-check-time", Harmless),
    ("enable-lease-checkpoint*", Harmless),
    ("initial-corrupt-check", Harmless),
    ("max-snapshots", Harmless),
    ("max-wals", Harmless),
    ("memory-mlock", Harmless),
    ("snapshot-catchup-entries", Harmless),
    ("snapshot-count", Harmless),
    ("stop-grpc-service-on-defrag", Harmless),
    ("txn-mode-write-with-shared-buffer", Harmless),
    ("unsafe-no-fsync", Harmless),
    ("wal-dir", Harmless),
    // Logs and metrics.
    ("log-level", Setting("--log-level")),
    ("debug", Harmless),
    ("distributed-tracing-*", Harmless),
    ("enable-distributed-tracing", Harmless),
    ("enable-log-rotation", Harmless),
    ("enable-pprof", Harmless),
    ("listen-metrics-urls", Harmless),
    ("log-format", Harmless),
    ("log-outputs", Harmless),
    ("log-package-levels", Harmless),
    ("log-rotation-config-json", Harmless),
    ("logger", Harmless),
    ("metrics", Harmless),
    ("warning-*", Harmless),
];

/// The meaning of a flag; `None` if it is unknown. Many harmless flags have the prefix
/// `experimental-` in some versions of etcd.
pub(super) fn meaning(flag: &str) -> Option<Meaning> {
    let find = |flag: &str| {
        let is_it =
            |name: &str| name.strip_suffix('*').map_or(name == flag, |it| flag.starts_with(it));
        FLAGS.iter().find(|(name, _)| is_it(name)).map(|(_, meaning)| *meaning)
    };
    match flag.strip_prefix("experimental-") {
        Some(flag) => find(flag).filter(|meaning| *meaning == Harmless),
        None => find(flag),
    }
}

impl Meaning {
    /// Why pgraft cannot obey the flag with this value; `None` if the node can start.
    pub(super) fn obstacle(self, value: &str) -> Option<String> {
        match self {
            _ if value.is_empty() => None,
            Only(values, why) if !values.contains(&value) => Some(why.to_owned()),
            AtLeast(limit) if !value.parse().is_ok_and(|asked: u64| asked >= limit) => {
                Some(format!("the limit of pgraft is always {limit}"))
            }
            Refused(why) => Some(why.to_owned()),
            _ => None,
        }
    }
}
