//! Recognises misspelled names of the settings that restrict access.
//!
//! The environment and postgresql.conf can contain unknown names for good reasons, so not every
//! unknown name can stop the start.

/// Without one of these settings, a node or its server allows more than with it.
const RESTRICTIONS: [&str; 10] = [
    "cert_file",
    "key_file",
    "trusted_ca_file",
    "peer_cert_file",
    "peer_key_file",
    "peer_trusted_ca_file",
    "client_cert_auth",
    "client_address",
    "initial_cluster_token",
    "guard_commits",
];
/// A misspelled name has at most this number of wrong, missing or additional letters.
const MISTAKES_MAX: usize = 2;

/// The restricting setting whose name differs only slightly from `name`, which has no prefix.
pub fn misspelled_restriction(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let is_similar = |known: &&str| is_within(name.as_bytes(), known.as_bytes(), MISTAKES_MAX);
    RESTRICTIONS.into_iter().find(is_similar).filter(|known| *known != name)
}

/// Whether at most `edits` replaced, removed or added bytes turn one text into the other.
fn is_within(one: &[u8], other: &[u8], edits: usize) -> bool {
    match (one, other) {
        ([], rest) | (rest, []) => rest.len() <= edits,
        ([first, one @ ..], [same, other @ ..]) if first == same => is_within(one, other, edits),
        _ if edits == 0 => false,
        _ => [(1, 1), (1, 0), (0, 1)]
            .into_iter()
            .any(|(left, right)| is_within(&one[left..], &other[right..], edits - 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_misspelled() {
        for name in ["client_cert_auht", "CLIENT_CERTS_AUTH", "clientcertauth"] {
            assert_eq!(misspelled_restriction(name), Some("client_cert_auth"), "{name}");
        }
        let others = ["CERT_FILE", "client_cert_file", "initial_cluster_state", "seed", ""];
        for name in RESTRICTIONS.into_iter().chain(others) {
            assert_eq!(misspelled_restriction(name), None, "{name}");
        }
    }
}
