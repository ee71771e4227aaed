//! Chooses the certificates as etcd does: the scheme of each URL decides whether it is encrypted,
//! and those for clients have nothing to do with those for members.

use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use pgraft_node::settings::{CertificateSettings, ChosenFiles, Settings};
use pgraft_node::{Node, clock};
use pgraft_tls::{Authority, EtcdRules, Files, Request, Usage, system_authorities};

use super::given::Given;
use super::urls::{self, Url};

/// The flags with the addresses for clients.
pub(super) const CLIENT_FLAGS: [&str; 3] =
    ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"];

/// Replaces the certificates in the settings, which can also come from those of `pgraft node`.
pub(super) fn choose(given: &Given, settings: &mut Settings) -> Result<(), String> {
    let (nodes, clients) = (for_nodes(given, settings)?, for_clients(given, settings)?);
    // With only an authority, etcd checks certificates, but takes no user from them.
    settings.certificates_name_users = settings.certificates.client_cert_auth;
    settings.certificates.chosen = Some(Box::new(ChosenFiles { nodes, clients }));
    Ok(())
}

fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

fn needs_certificates(demand: &str, peer: &str) -> String {
    format!("{demand} needs certificates: set --{peer}cert-file and --{peer}key-file")
}

fn for_clients(given: &Given, settings: &Settings) -> Result<Option<Files>, String> {
    let CertificateSettings { cert_file, key_file, trusted_ca_file, client_cert_auth, .. } =
        settings.certificates.clone();
    let mut all = Vec::new();
    CLIENT_FLAGS.iter().try_for_each(|flag| urls::of(given, flag).map(|urls| all.extend(urls)))?;
    let has_files = is_set(&cert_file) && is_set(&key_file);
    let rules = EtcdRules {
        crl_file: given.text("client-crl-file").map(PathBuf::from),
        hosts: given.list("client-cert-allowed-hostname"),
        ..EtcdRules::default()
    };
    let checks_clients = client_cert_auth || rules != EtcdRules::default();
    if checks_clients && !(has_files && is_set(&trusted_ca_file)) {
        return Err("to check the certificates of clients, set cert_file, key_file and \
                    trusted_ca_file"
            .to_owned());
    }
    all.retain(|url| url.is_encrypted.unwrap_or(has_files));
    let Some(first) = all.first() else {
        if checks_clients && !settings.client_address.is_empty() {
            return Err(
                "clients cannot show certificates at a URL with http://; write https:// in \
                        --listen-client-urls"
                    .to_owned(),
            );
        }
        return Ok(None);
    };
    let (cert_file, key_file) = match (has_files, given.switch("auto-tls")?) {
        (true, _) => (cert_file, key_file),
        (false, Some(true)) => made_up(given, settings, "client", &all)?,
        (false, _) => return Err(needs_certificates(&format!("https://{}", first.address), "")),
    };
    let cipher_suites = given.list("cipher-suites");
    let rules = EtcdRules { only_version: only_version(given)?, cipher_suites, ..rules };
    let client_cert_auth = is_set(&trusted_ca_file);
    Ok(Some(Files {
        cert_file,
        key_file,
        trusted_ca_file,
        client_cert_auth,
        etcd_rules: Some(rules),
    }))
}

fn only_version(given: &Given) -> Result<Option<String>, String> {
    let known = |value: &str| ["TLS1.2", "TLS1.3"].into_iter().find(|it| *it == value);
    let lowest = given.parsed("tls-min-version", "TLS1.2 or TLS1.3", known)?.unwrap_or("TLS1.2");
    let highest = given.parsed("tls-max-version", "TLS1.2 or TLS1.3", known)?.unwrap_or("TLS1.3");
    if lowest > highest {
        return Err(format!("--tls-min-version={lowest} is above --tls-max-version={highest}"));
    }
    Ok((lowest == highest).then(|| lowest.to_owned()))
}

fn for_nodes(given: &Given, settings: &Settings) -> Result<Option<Files>, String> {
    let own = &settings.certificates;
    let is_auto = given.switch("peer-auto-tls")? == Some(true) && !is_set(&own.peer_cert_file);
    let or = |peer: &PathBuf, other: &PathBuf| if is_set(peer) { peer } else { other }.clone();
    let files = (or(&own.peer_cert_file, &own.cert_file), or(&own.peer_key_file, &own.key_file));
    let has_files = is_set(&files.0) && is_set(&files.1) && !is_auto;
    let mut rules = EtcdRules {
        crl_file: given.text("peer-crl-file").map(PathBuf::from),
        common_names: given.list("peer-cert-allowed-cn"),
        hosts: given.list("peer-cert-allowed-hostname"),
        ..EtcdRules::default()
    };
    if given.switch("peer-client-cert-auth")? == Some(true) || rules != EtcdRules::default() {
        if !has_files {
            return Err(needs_certificates("the check of other members", "peer-"));
        }
        if own.allow_unencrypted {
            return Err("to check other members, set allow_unencrypted to off".to_owned());
        }
    } else if !is_encrypted(given, has_files, has_files || is_auto)? {
        return Ok(None);
    }
    let (cert_file, key_file) =
        if has_files { files } else { made_up(given, settings, "peer", &[])? };
    let outgoing = given.text("peer-client-cert-file").zip(given.text("peer-client-key-file"));
    rules.outgoing = outgoing.map(|(cert, key)| (cert.into(), key.into()));
    rules.accepts_anybody = is_auto;
    rules.skips_addresses = given.switch("peer-skip-client-san-verification")? == Some(true);
    let trusted_ca_file = match or(&own.peer_trusted_ca_file, &own.trusted_ca_file) {
        _ if is_auto => PathBuf::new(),
        file => or(&file, &system_authorities()),
    };
    Ok(Some(Files {
        cert_file,
        key_file,
        trusted_ca_file,
        client_cert_auth: true,
        etcd_rules: Some(rules),
    }))
}

/// Whether the URLs of the members demand encryption. Later starts know only the one to listen at.
fn is_encrypted(given: &Given, has_files: bool, is_able: bool) -> Result<bool, String> {
    let listen = urls::for_peers(given)?;
    let mut all = urls::of(given, "initial-advertise-peer-urls")?;
    all.extend(urls::members(given)?.into_iter().map(|(_, url)| url).chain([listen.clone()]));
    match (all.iter().find(|url| url.is_encrypted == Some(true)), listen.is_encrypted) {
        (Some(url), _) if !is_able => {
            Err(needs_certificates(&format!("https://{}", url.address), "peer-"))
        }
        (Some(Url { address, .. }), Some(false)) => Err(format!(
            "https://{address} is encrypted, but --listen-peer-urls is not; all members need the \
             same scheme"
        )),
        (_, is_encrypted) => Ok(is_encrypted.unwrap_or(has_files)),
    }
}

/// The certificate of `--auto-tls` or `--peer-auto-tls`, and its key. The first start makes them.
fn made_up(
    given: &Given,
    settings: &Settings,
    side: &str,
    urls: &[Url],
) -> Result<(PathBuf, PathBuf), String> {
    let folder = settings.data_dir.join("fixtures").join(side);
    let files = (folder.join("cert.pem"), folder.join("key.pem"));
    if files.0.exists() && files.1.exists() {
        return Ok(files);
    }
    let plain = Settings { certificates: CertificateSettings::default(), ..settings.clone() };
    Node::check(&plain).map_err(|error| error.to_string())?;
    let years = |value: &str| value.parse::<u32>().ok().filter(|years| *years > 0);
    let years = given.parsed("self-signed-cert-validity", "a number of years", years)?;
    let advertised = urls::of(given, "advertise-client-urls")?;
    let hosts: Vec<String> =
        urls.iter().chain(&advertised).map(|it| it.host().to_owned()).collect();
    let days = years.unwrap_or(1).saturating_mul(365);
    let request = Request { name: &settings.name, hosts: &hosts, usage: Usage::Node, days };
    let now = i64::try_from(clock::wall_ms() / 1000).unwrap_or(i64::MAX);
    let issued = Authority::self_signed(&request, now).map_err(|error| error.to_string())?;
    let write = |path: &Path, text: &str| {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        let (new, mut options) = (folder.join("new"), std::fs::File::options());
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all())?;
        std::fs::rename(new, path)
    };
    let written = write(&files.1, &issued.key).and_then(|()| write(&files.0, &issued.certificate));
    written.map_err(|error| format!("write to {}: {error}", folder.display()))?;
    Ok(files)
}
