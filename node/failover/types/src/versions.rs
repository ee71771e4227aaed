//! Compares the versions of pgraft that the servers run.

use std::collections::{BTreeMap, BTreeSet};

use crate::status::{Role, ServerStatus};

/// All releases that report no version have this number.
pub const UNREPORTED: &str = "1.0.0";

/// The version of a server. `None` if it has not answered.
fn version_of(server: &ServerStatus) -> Option<&str> {
    match server.process.pgraft_version.as_deref() {
        Some(version) => Some(version),
        None if server.role == Role::Unknown => None,
        None => Some(UNREPORTED),
    }
}

/// Lists the servers by version, if those that have answered differ. Two builds with one number
/// differ if both know their commit, and it is not the same.
pub fn mixed(servers: &[ServerStatus]) -> Option<String> {
    let mut groups = BTreeMap::<String, Vec<&str>>::new();
    for (server, version) in servers.iter().filter_map(|it| Some((it, version_of(it)?))) {
        let same_version = servers.iter().filter(|it| version_of(it) == Some(version));
        let commits =
            BTreeSet::from_iter(same_version.filter_map(|it| it.process.pgraft_commit.as_deref()));
        let build = if commits.len() < 2 {
            version.to_owned()
        } else {
            let commit = server.process.pgraft_commit.as_deref();
            format!("{version} (commit {})", commit.unwrap_or("unknown"))
        };
        groups.entry(build).or_default().push(&server.name);
    }
    let parts = groups.iter().map(|(build, names)| format!("{build} on {}", names.join(", ")));
    (groups.len() > 1).then(|| Vec::from_iter(parts).join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = r#""role": "standby""#;
    const SILENT: &str = r#""role": "unknown""#;
    const NEW: &str = r#""role": "primary", "pgraft_version": "1.1.0""#;
    const NEW_A: &str = r#""role": "standby", "pgraft_version": "1.1.0", "pgraft_commit": "a""#;
    const NEW_B: &str = r#""role": "standby", "pgraft_version": "1.1.0", "pgraft_commit": "b""#;
    const LATER: &str = r#""role": "dancing", "pgraft_version": "2.0.0", "pgraft_commit": "c""#;

    /// Compares the servers n1, n2 and n3, whose answers have these JSON fields.
    fn of(answers: [&str; 3]) -> Option<String> {
        let server = |(id, fields): (u8, &str)| {
            serde_json::from_str::<ServerStatus>(&format!(r#"{{"name": "n{id}", {fields}}}"#))
                .unwrap()
        };
        mixed(&Vec::from_iter((1..).zip(answers).map(server)))
    }

    #[test]
    fn servers_that_differ_are_listed() {
        assert_eq!(of([NEW, OLD, NEW_A]).unwrap(), "1.0.0 on n2; 1.1.0 on n1, n3");
        assert_eq!(of([LATER, SILENT, NEW_A]).unwrap(), "1.1.0 on n3; 2.0.0 on n1");
        assert_eq!(
            of([NEW_A, NEW_B, NEW]).unwrap(),
            "1.1.0 (commit a) on n1; 1.1.0 (commit b) on n2; 1.1.0 (commit unknown) on n3"
        );
    }

    #[test]
    fn silence_and_an_unknown_commit_are_no_difference() {
        for answers in [[NEW_A; 3], [NEW, NEW_A, SILENT], [OLD, OLD, SILENT]] {
            assert_eq!(of(answers), None, "{answers:?}");
        }
    }
}
