//! The URLs in the flags of etcd.

use super::given::Given;

/// A URL. One without a scheme is encrypted if the node has certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    pub(super) is_encrypted: Option<bool>,
    pub(super) address: String,
}

impl Url {
    pub(super) fn parse(flag: &str, text: &str) -> Result<Url, String> {
        let (scheme, address) = text.trim().split_once("://").unwrap_or(("", text.trim()));
        let is_encrypted = match &*scheme.to_ascii_lowercase() {
            "" => None,
            "http" => Some(false),
            "https" => Some(true),
            _ => return Err(format!("cannot obey --{flag}={text}: use http:// or https://")),
        };
        Ok(Url { is_encrypted, address: address.trim_end_matches('/').to_owned() })
    }

    pub(super) fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']))
    }
}

/// The URLs in the value of a flag.
pub(super) fn of(given: &Given, flag: &str) -> Result<Vec<Url>, String> {
    given.list(flag).iter().map(|text| Url::parse(flag, text)).collect()
}

/// The URL at which the node listens for other members. Of several, it is the one that they know.
pub(super) fn for_peers(given: &Given) -> Result<Url, String> {
    let (all, known) = (of(given, "listen-peer-urls")?, of(given, "initial-advertise-peer-urls")?);
    let is_local = |url: &Url| ["localhost", "127.0.0.1", "::1"].contains(&url.host());
    let best = all.into_iter().min_by_key(|url| (known.first() != Some(url), is_local(url)));
    best.ok_or_else(|| "--listen-peer-urls is empty; write a URL, or remove it".to_owned())
}

/// The members in `--initial-cluster`, each with its first URL, in the order of their names.
pub(super) fn members(given: &Given) -> Result<Vec<(String, Url)>, String> {
    let mut members = Vec::new();
    for entry in given.list("initial-cluster") {
        let no_name = || format!("--initial-cluster: \"{entry}\" is not name=URL");
        let (name, url) = entry.split_once('=').ok_or_else(no_name)?;
        // `etcdctl member add` prints other members that have never started without a name.
        if !name.trim().is_empty() {
            members.push((name.trim().to_owned(), Url::parse("initial-cluster", url)?));
        }
    }
    members.sort_by(|one, other| one.0.cmp(&other.0));
    members.dedup_by(|later, first| later.0 == first.0);
    Ok(members)
}
