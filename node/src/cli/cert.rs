//! `pgraft cert`: makes the certificates for encrypted connections.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use pgraft_node::clock;
use pgraft_tls::{Authority, Certificate, Issued, Request, Usage, date};
use serde_json::json;

use super::Error;

/// File name of the authority, without its ending.
const AUTHORITY: &str = "ca";
const DAY: i64 = 24 * 60 * 60;
const WARN_DAYS: i64 = 30;
const NODE_DAYS: u32 = 5 * 365 + 1;
const CLIENT_DAYS: u32 = 365;
const PEM_END: &str = "-----END CERTIFICATE-----\n";
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create an authority (CA) in a new or empty folder: ca.crt, and its private key ca.key.
    ///
    /// Whoever has ca.key can issue certificates for any node. Keep it away from the servers.
    Init {
        /// The folder.
        dir: PathBuf,
        /// Validity in days.
        #[arg(long, default_value_t = 3650)]
        days: u32,
    },
    /// Issue a certificate: NAME.crt, and its private key NAME.key.
    Issue {
        /// The folder with ca.crt and ca.key.
        dir: PathBuf,
        /// Name of the node, as in its setting `name`; for a client, the name of its user.
        #[arg(long)]
        name: String,
        /// Host name or IP address at which clients reach the node. May be repeated.
        #[arg(long = "host")]
        hosts: Vec<String>,
        /// The certificate is for a client. Nodes do not accept it as one of them.
        #[arg(long)]
        client: bool,
        /// Validity in days; by default five years, or one for a client. It ends no later than that
        /// of the authority.
        #[arg(long)]
        days: Option<u32>,
    },
    /// Renew all certificates in a folder, with the same names and keys.
    ///
    /// Then copy each NAME.crt to its server, which reads it without a restart.
    Renew {
        /// The folder with ca.crt, ca.key and the certificates.
        dir: PathBuf,
        /// Validity in days, as for `issue`. A certificate that lasts longer stays as it is.
        #[arg(long)]
        days: Option<u32>,
    },
}

pub(super) fn run(json: bool, command: Command) -> Result<(), Error> {
    let now = now();
    let other = |error: pgraft_tls::Error| Error::Other(error.to_string());
    let (dir, name) = match command {
        Command::Init { dir, days } => {
            std::fs::create_dir_all(&dir)
                .map_err(|error| Error::Other(format!("create {}: {error}", dir.display())))?;
            // Two authorities with the same name could not be told apart in error messages.
            let name = format!("pgraft CA {now}");
            save(&dir, AUTHORITY, &Authority::create(&name, days, now).map_err(other)?)?;
            (dir, AUTHORITY.to_owned())
        }
        Command::Issue { dir, name, hosts, client, days } => {
            if name == AUTHORITY || name.is_empty() || name.contains(['/', '\0']) {
                return Err(Error::Other(format!("{name:?} cannot be the name of a node")));
            }
            let (authority, days) = (open(&dir)?, days.unwrap_or(default_days(!client)));
            let usage = if client { Usage::Client } else { Usage::Node };
            let request = Request { name: &name, hosts: &hosts, usage, days };
            let issued = authority.issue(&request, now);
            save(&dir, &name, &issued.map_err(other)?)?;
            warn_if_shortened(&authority, days, now);
            (dir, name)
        }
        Command::Renew { dir, days } => return renew(json, &dir, days, now),
    };
    let [certificate, key] = files(&dir, &name);
    if json {
        println!("{}", json!({ "certificate": certificate, "key": key }));
    } else {
        println!("wrote {} and {}", certificate.display(), key.display());
    }
    Ok(())
}

fn now() -> i64 {
    i64::try_from(clock::wall_ms() / 1000).unwrap_or(i64::MAX)
}

/// A warning, if this time of expiry is near or past.
pub(super) fn warning(expires: i64) -> Option<String> {
    let verb = if expires < now() { "has expired" } else { "expires" };
    (expires < now() + WARN_DAYS * DAY)
        .then(|| format!("a certificate {verb} on {}, see `pgraft cert renew`", date(expires)))
}

fn default_days(is_node: bool) -> u32 {
    if is_node { NODE_DAYS } else { CLIENT_DAYS }
}

fn open(dir: &Path) -> Result<Authority, Error> {
    let [certificate, key] = files(dir, AUTHORITY);
    let read = |file| {
        read(file)
            .map_err(|why| Error::Other(format!("{why}; `pgraft cert init` creates an authority")))
    };
    let authority = Issued { certificate: read(&certificate)?, key: read(&key)? };
    Authority::open(&authority).map_err(|error| Error::Other(format!("{}: {error}", dir.display())))
}

fn warn_if_shortened(authority: &Authority, days: u32, now: i64) {
    if (authority.expires() - now) / DAY + 1 < i64::from(days) {
        eprintln!(
            "warning: the validity ends with that of the authority, on {}; replace the authority \
             before that day",
            date(authority.expires())
        );
    }
}

/// Changes no file unless all certificates can be renewed.
fn renew(json: bool, dir: &Path, days: Option<u32>, now: i64) -> Result<(), Error> {
    let authority = open(dir)?;
    let paths = std::fs::read_dir(dir).and_then(|all| all.map(|it| Ok(it?.path())).collect());
    let mut paths: Vec<PathBuf> =
        paths.map_err(|error| Error::Other(format!("read {}: {error}", dir.display())))?;
    paths.sort();
    let (mut planned, mut longest) = (Vec::new(), 0);
    for path in paths.iter().filter(|path| path.extension().is_some_and(|it| it == "crt")) {
        let refused = |why: String| {
            let path = path.display();
            Error::Other(format!("{why}; nothing was renewed; move {path} to another folder"))
        };
        let text = read(path).map_err(refused)?;
        let old = Certificate::from_pem(&text).map_err(refused)?;
        if old.is_authority || *path == files(dir, AUTHORITY)[0] {
            continue;
        }
        let days = days.unwrap_or(default_days(old.for_servers));
        longest = longest.max(days);
        let new = authority.renew(&old, days, now).map_err(|error| {
            if authority.expires() < now {
                Error::Other(error.to_string())
            } else {
                refused(error.to_string())
            }
        })?;
        let expires = Certificate::from_pem(&new).map_err(refused)?.expires;
        // The file can also contain intermediate authorities, or the key.
        let before = text.split_once(PEM_BEGIN).unwrap_or_default().0;
        let after = text.split_once(PEM_END).unwrap_or_default().1;
        let text = (expires > old.expires).then(|| format!("{before}{new}{after}"));
        planned.push((path, text, expires.max(old.expires)));
    }
    if planned.is_empty() {
        let dir = dir.display();
        return Err(Error::Other(format!(
            "{dir} has no NAME.crt; copy those of the servers there"
        )));
    }
    let mut results = Vec::new();
    for (path, text, expires) in planned {
        if let Some(text) = &text {
            replace(path, text)
                .map_err(|error| Error::Other(format!("write {}: {error}", path.display())))?;
        }
        results.push(json!({ "certificate": path, "renewed": text.is_some(), "expires": expires }));
        if !json {
            let verb = if text.is_some() { "renewed" } else { "kept" };
            println!("{verb} {}, valid until {}", path.display(), date(expires));
        }
    }
    if json {
        println!("{}", json!(results));
    }
    warn_if_shortened(&authority, longest, now);
    Ok(())
}

/// Replaces a file at once, because a node may read it. Its owner and mode stay.
fn replace(path: &Path, text: &str) -> std::io::Result<()> {
    let path = path.canonicalize()?;
    let (old, dir) = (path.metadata()?, path.with_file_name(""));
    let mut new = tempfile::NamedTempFile::new_in(&dir)?;
    new.write_all(text.as_bytes())?;
    fchown(&new, Some(old.uid()), Some(old.gid()))?;
    new.as_file().set_permissions(old.permissions())?;
    new.as_file().sync_all()?;
    new.persist(&path)?;
    File::open(dir)?.sync_all()
}

fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    [dir.join(format!("{name}.crt")), dir.join(format!("{name}.key"))]
}

fn read(file: &Path) -> Result<String, String> {
    let name = file.display();
    let bytes = std::fs::read(file).map_err(|error| format!("read {name}: {error}"))?;
    pgraft_tls::standard_pem(&bytes).map_err(|why| format!("{name}: {why}"))
}

/// Writes both files. Never replaces a file, because a lost key of an authority cannot be restored.
fn save(dir: &Path, name: &str, issued: &Issued) -> Result<(), Error> {
    let [certificate, key] = files(dir, name);
    for (path, text, mode) in
        [(&key, &issued.key, 0o600), (&certificate, &issued.certificate, 0o644)]
    {
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
        let written = file.and_then(|mut file: File| {
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            File::open(dir)?.sync_all()
        });
        written.map_err(|error| {
            let path = path.display();
            Error::Other(format!("write {path}: {error}; delete the old file, or use a new folder"))
        })?;
    }
    Ok(())
}
