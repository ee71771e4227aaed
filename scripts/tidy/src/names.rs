//! Checks where certain names may be used, according to the list "Absent on purpose" in
//! docs/INTERNALS.md.

use crate::Tree;
use crate::code::{is_test, shipped_lines};

/// A name, and the path prefixes of the files that may use it.
struct AllowedPaths {
    name: &'static str,
    allowed: &'static [&'static str],
}

const ALLOWED: [AllowedPaths; 20] = [
    AllowedPaths { name: "raft::", allowed: &["node/replica/src/raft_adapter"] },
    AllowedPaths { name: "eraftpb", allowed: &["node/replica/src/raft_adapter"] },
    AllowedPaths { name: "rusqlite::", allowed: &["node/store/"] },
    AllowedPaths { name: "libsqlite3_sys", allowed: &["node/store/"] },
    AllowedPaths {
        name: "wasmtime::",
        allowed: &["node/engine/", "node/host/", "statemachines/build/src/javascript/start.rs"],
    },
    AllowedPaths {
        name: "SystemTime::now",
        allowed: &[
            "node/core/src/environment/clock.rs",
            // These compare with times of PostgreSQL's programs, and are in no simulation.
            "node/failover/run/src/transactions.rs",
            "chaos/failover/src/scenarios/pools.rs",
        ],
    },
    AllowedPaths {
        name: "std::time::Instant",
        allowed: &[
            "node/core/src/environment/clock.rs",
            "pgrx-ext/",
            "chaos/check/",
            "chaos/failover/",
            "chaos/mutants/",
            "chaos/servers/",
            "chaos/sql/",
            "model/src/search.rs",
        ],
    },
    AllowedPaths { name: "std::time::*", allowed: &[] },
    AllowedPaths { name: "UNIX_EPOCH.elapsed", allowed: &[] },
    AllowedPaths {
        name: "pgraft_etcd::needs_space",
        allowed: &["node/core/src/clients/gateway/quota.rs"],
    },
    AllowedPaths {
        name: "clock_gettime",
        allowed: &[
            "node/core/src/environment/clock.rs",
            "node/failover/types/src/fence.rs",
            "chaos/servers/src/main.rs",
        ],
    },
    AllowedPaths { name: "pg_sys::", allowed: &["pgrx-ext/src/"] },
    // These would lose the SQLSTATE of an application; see pgrx-ext/src/user_code.rs.
    AllowedPaths { name: "pg_sys::ExecInitExpr", allowed: &["pgrx-ext/src/user_code.rs"] },
    AllowedPaths { name: "pg_sys::planner(", allowed: &["pgrx-ext/src/user_code.rs"] },
    AllowedPaths {
        name: "pg_sys::get_baserel_parampathinfo",
        allowed: &["pgrx-ext/src/user_code.rs"],
    },
    AllowedPaths {
        name: "pg_sys::clauselist_selectivity",
        allowed: &["pgrx-ext/src/user_code.rs"],
    },
    AllowedPaths { name: "pgrx::", allowed: &["pgrx-ext/"] },
    AllowedPaths { name: "turmoil::", allowed: &["chaos/"] },
    AllowedPaths { name: "stateright::", allowed: &["model/"] },
    AllowedPaths {
        name: "pgraft_kv::",
        allowed: &[
            "statemachines/",
            "node/client/src/",
            "node/etcd/",
            "node/src/cli/",
            "node/core/src/clients/auto_compaction.rs",
            "node/core/src/machines/new_term.rs",
            "node/core/src/machines/probes.rs",
            "node/core/src/state/key_waiters.rs",
            "node/core/src/state/key_slots.rs",
            "pgrx-ext/",
            "chaos/src/clients/etcd",
            "chaos/src/clients/sql",
            "chaos/src/judging/etcd",
            "chaos/src/judging/sql",
            "chaos/src/workload",
            "model/src/machine/",
        ],
    },
];

/// The decoders of commands.
const DECODERS: [&str; 2] = ["Command::decode", "Change::decode"];
/// The only files of the node that call them.
const DECODING: [&str; 8] = [
    // A change can contain another one.
    "node/host/src/command/change.rs",
    // The host applies commands.
    "node/host/src/apply",
    // These decide whether a request is written to the log.
    "node/etcd/src/quota.rs",
    "node/core/src/clients/gateway/members.rs",
    "node/core/src/clients/gateway/requests.rs",
    "node/core/src/consensus/peer_rpc.rs",
    "node/core/src/state/refusals.rs",
    // This one shows the log.
    "node/core/src/clients/gateway/log_report.rs",
];

/// Names used in files where they are not allowed. Tests, examples and this crate may use any name.
pub fn absent_names(tree: &Tree) -> Vec<String> {
    let mut violations = Vec::new();
    for file in tree.ending(".rs").filter(|file| !is_test(&file.path)) {
        let is_in = |places: &[&str]| places.iter().any(|place| file.path.starts_with(place));
        let rules = ALLOWED.iter().filter(|rule| !is_in(rule.allowed));
        let mut absent: Vec<&str> = rules.map(|rule| rule.name).collect();
        if is_in(&["node/"]) && !is_in(&DECODING) {
            absent.extend(DECODERS);
        }
        for (number, line) in shipped_lines(&file.text) {
            for name in absent.iter().filter(|name| names(&line, name)) {
                let path = &file.path;
                violations.push(format!("{path}:{number}: {name} is absent here on purpose"));
            }
        }
    }
    violations
}

/// File names that do not describe the content.
pub fn bad_file_names(tree: &Tree) -> Vec<String> {
    const BAD: [&str; 6] = ["utils", "util", "helpers", "common", "misc", "manager"];
    let stem = |path: &str| {
        let name = path.rsplit('/').next().unwrap_or(path);
        name.split('.').next().unwrap_or(name).to_owned()
    };
    let bad = tree.files.iter().filter(|file| {
        let mut parts: Vec<String> = file.path.split('/').map(str::to_owned).collect();
        parts.push(stem(&file.path));
        parts.iter().any(|part| BAD.contains(&part.as_str()))
    });
    bad.map(|file| format!("{}: a file is named after the thing it owns", file.path)).collect()
}

/// Whether `line` contains `name`, but not as the end of a longer word.
fn names(line: &str, name: &str) -> bool {
    line.match_indices(name).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || c == '_')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_used_only_where_allowed() {
        assert_eq!(absent_names(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_a_stray_name_is_found() {
        for (path, line) in [
            ("node/core/src/driver.rs", "use raft::RawNode;"),
            ("node/core/src/gateway.rs", "let now = std::time::SystemTime::now();"),
            ("node/replica/src/replica.rs", "rusqlite::Connection::open(p)"),
            ("node/core/src/driver.rs", "use pgraft_kv::Command;"),
            ("node/core/src/driver.rs", "match Command::decode(bytes) {"),
            ("node/core/src/driver.rs", "use pgraft_etcd::{Api, needs_space};"),
            ("node/core/src/compiler.rs", "use std::time::{Duration, Instant};"),
            ("node/core/src/compiler.rs", "use std::{\n    io,\n    time::Instant,\n};"),
            ("node/core/src/driver.rs", "#[cfg(test)]\nmod tests;\n\nuse raft::RawNode;"),
            ("node/core/src/lib.rs", "turmoil::net::TcpStream"),
        ] {
            assert_eq!(absent_names(&Tree::of(path, line)).len(), 1, "{path}: {line}");
        }
        let own_word = Tree::of("node/core/src/driver.rs", "pgraft::start()");
        assert_eq!(absent_names(&own_word), Vec::<String>::new());
    }

    #[test]
    fn no_file_has_a_generic_name() {
        assert_eq!(bad_file_names(&Tree::read()), Vec::<String>::new());
    }

    #[test]
    fn canary_a_generic_file_name_is_found() {
        assert_eq!(bad_file_names(&Tree::of("node/core/src/utils.rs", "")).len(), 1);
        assert_eq!(bad_file_names(&Tree::of("node/core/src/common/frame.rs", "")).len(), 1);
    }
}
