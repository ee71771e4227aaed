//! The flags of etcd, and what `pgraft etcd` does with each. A flag that is not in this table stops
//! the start, because it could be a misspelled restriction.

use Meaning::{Harmless, Obeyed, Only, Refused, Setting, Switch};

/// What `pgraft etcd` does with a flag. The texts are for the reference and for errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// It becomes this flag of `pgraft node`.
    Setting(&'static str),
    /// Like [`Meaning::Setting`], but it is true or false and can be given without a value.
    Switch(&'static str),
    /// It has etcd's meaning, although `pgraft node` has no such flag.
    Obeyed(&'static str),
    /// It is ignored. This gives nobody more access, and loses no data.
    Harmless(&'static str),
    /// pgraft always behaves as etcd does with these values. Other values stop the start.
    Only(&'static [&'static str], &'static str),
    /// Each value except the empty one stops the start.
    Refused(&'static str),
}

/// The ways to write false in a flag of a Go program, or in YAML.
pub(super) const FALSE: &[&str] = &["false", "f", "0", "no", "off"];
/// The ways to write true.
pub(super) const TRUE: &[&str] = &["true", "t", "1", "yes", "on"];

const TOKENS: &str = "a token is valid until the password changes; remove the flag";
const FORCE: &str = "run `pgraft snapshot save --stale` on the remaining member, and begin a new \
                     cluster with `pgraft snapshot restore`";

/// The flags of etcd 3.4 to 3.6, without `--` and `experimental-`. Those in one row have the same
/// meaning.
pub(super) const FLAGS: &[(&str, Meaning)] = &[
    // The member and its cluster.
    ("config-file", Obeyed("reads YAML; the other flags and the variables are then ignored")),
    ("name", Setting("--name")),
    ("data-dir", Setting("--data-dir")),
    ("listen-peer-urls", Setting("--listen-address")),
    ("listen-client-urls", Setting("--client-address")),
    ("advertise-client-urls", Setting("--advertise-client-address")),
    ("listen-client-http-urls", Obeyed("`--listen-client-urls` then serves only gRPC")),
    ("initial-advertise-peer-urls", Obeyed("the only member, unless `--initial-cluster` is given")),
    ("initial-cluster", Setting("--initial-cluster")),
    ("initial-cluster-state", Setting("--initial-cluster-state")),
    ("initial-cluster-token", Setting("--initial-cluster-token")),
    ("heartbeat-interval", Setting("--heartbeat-interval")),
    ("election-timeout", Setting("--election-timeout")),
    ("discovery discovery-srv discovery-token", Refused("list the members in --initial-cluster")),
    (
        "discovery-fallback discovery-proxy discovery-srv-name discovery-endpoints \
         discovery-dial-timeout discovery-request-timeout discovery-keepalive-time \
         discovery-keepalive-timeout discovery-insecure-transport discovery-cacert discovery-cert \
         discovery-insecure-skip-tls-verify discovery-key discovery-user discovery-password",
        Harmless("there is no discovery"),
    ),
    ("force-new-cluster", Only(FALSE, FORCE)),
    (
        "initial-election-tick-advance pre-vote strict-reconfig-check max-learners",
        Harmless("pgraft always has pre-votes, and refuses a removal that would end the majority"),
    ),
    ("proxy", Only(&["off", "false"], "pgraft is no proxy; give the clients all members")),
    (
        "proxy-failure-wait proxy-refresh-interval proxy-dial-timeout proxy-write-timeout \
         proxy-read-timeout",
        Harmless("pgraft is no proxy"),
    ),
    ("enable-v2 enable-v2v3 v2-deprecation", Harmless("version 2 of the API is never served")),
    ("downgrade-check-time feature-gates", Harmless("they are about the inside of etcd")),
    // Encryption.
    ("cert-file", Setting("--cert-file")),
    ("key-file", Setting("--key-file")),
    ("trusted-ca-file", Setting("--trusted-ca-file")),
    ("client-cert-auth", Switch("--client-cert-auth")),
    ("peer-cert-file", Setting("--peer-cert-file")),
    ("peer-key-file", Setting("--peer-key-file")),
    ("peer-trusted-ca-file", Setting("--peer-trusted-ca-file")),
    ("peer-client-cert-auth", Obeyed("the members encrypt, and check each other's certificates")),
    ("peer-client-cert-file peer-client-key-file", Obeyed("used for connecting to other members")),
    ("client-cert-file client-key-file", Harmless("the JSON gateway needs no connection")),
    ("client-crl-file peer-crl-file", Obeyed("the file is read again when it changes")),
    (
        "client-cert-allowed-hostname peer-cert-allowed-cn peer-cert-allowed-hostname",
        Obeyed("a certificate must have one of these names"),
    ),
    ("peer-skip-client-san-verification", Obeyed("a connecting member may have any name")),
    ("auto-tls peer-auto-tls", Obeyed("makes a certificate in `fixtures`, in the data directory")),
    ("self-signed-cert-validity", Obeyed("the years for which that certificate is valid")),
    (
        "cipher-suites",
        Obeyed("for clients with TLS 1.2; pgraft has only ECDHE with GCM or ChaCha20"),
    ),
    ("tls-min-version tls-max-version", Obeyed("for clients; the members always use TLS 1.3")),
    // The access of clients.
    ("auth-token", Only(&["simple"], TOKENS)),
    ("auth-token-ttl", Refused(TOKENS)),
    ("bcrypt-cost", Obeyed("for new passwords")),
    ("host-whitelist", Only(&["*"], "pgraft accepts every host name in a request; use https://")),
    ("enable-grpc-gateway", Obeyed("serves the API as JSON")),
    ("cors", Harmless("no page of another origin may read a response")),
    ("max-txn-ops", Obeyed("up to 65,536")),
    ("max-request-bytes", Obeyed("up to 2,000,000; a higher value is lowered, with a warning")),
    ("max-concurrent-streams", Obeyed("for each connection")),
    ("watch-progress-notify-interval", Obeyed("the default is one minute")),
    (
        "grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout raft-read-timeout \
         raft-write-timeout socket-reuse-port socket-reuse-address set-member-localaddr",
        Harmless("pgraft has its own options and timeouts for connections"),
    ),
    // Storage.
    ("quota-backend-bytes", Setting("--quota-backend-bytes")),
    ("auto-compaction-retention", Setting("--auto-compaction-retention")),
    ("auto-compaction-mode", Setting("--auto-compaction-mode")),
    (
        "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type max-snapshots \
         max-wals bootstrap-defrag-threshold-megabytes compaction-batch-limit memory-mlock \
         compaction-sleep-interval snapshot-catchup-entries snapshot-count \
         stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer",
        Harmless("they tune the storage of etcd"),
    ),
    (
        "compact-hash-check-enabled compact-hash-check-time corrupt-check-time \
         initial-corrupt-check",
        Harmless("the members always compare their data"),
    ),
    (
        "enable-lease-checkpoint enable-lease-checkpoint-persist",
        Harmless("a new leader gives each lease its full time"),
    ),
    ("unsafe-no-fsync", Harmless("pgraft always waits for the disk")),
    ("wal-dir", Harmless("the log is in the data directory")),
    // Logs and metrics.
    ("log-level", Setting("--log-level")),
    ("listen-metrics-urls", Obeyed("serves `/metrics`, `/health`, `/livez` and `/readyz`")),
    ("metrics", Harmless("all metrics are always served")),
    (
        "debug enable-log-rotation log-format log-output log-outputs log-package-levels logger \
         log-rotation-config-json warning-apply-duration warning-unary-request-duration",
        Harmless("pgraft logs to the standard error output, in its own format"),
    ),
    (
        "enable-pprof enable-distributed-tracing distributed-tracing-address \
         distributed-tracing-service-name distributed-tracing-instance-id \
         distributed-tracing-sampling-rate",
        Harmless("pgraft has no profiles and no traces"),
    ),
];

/// The name of a flag in the table, and its meaning; `None` if it is unknown.
pub(super) fn find(flag: &str) -> Option<(&'static str, Meaning)> {
    let short = flag.strip_prefix("experimental-");
    let mut all =
        FLAGS.iter().flat_map(|(names, it)| names.split(' ').map(move |name| (name, *it)));
    let found = all.find(|(name, _)| *name == short.unwrap_or(flag));
    found.filter(|(_, meaning)| short.is_none() || !matches!(meaning, Setting(_) | Switch(_)))
}

impl Meaning {
    /// Why pgraft cannot obey the flag with this value; `None` if the node can start.
    pub(super) fn obstacle(self, value: &str) -> Option<&'static str> {
        match self {
            _ if value.is_empty() => None,
            Only(values, why) if !values.contains(&&*value.to_ascii_lowercase()) => Some(why),
            Refused(why) => Some(why),
            _ => None,
        }
    }
}
