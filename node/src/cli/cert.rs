//! `pgraft cert`: makes the certificates for encrypted connections.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use pgraft_node::clock;
use pgraft_tls::{Authority, Issued, Request, Usage};
use serde_json::json;

use super::Error;

/// File name of the authority, without its ending.
const AUTHORITY: &str = "ca";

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
        /// Validity in days.
        #[arg(long, default_value_t = 365)]
        days: u32,
    },
}

pub(super) fn run(json: bool, command: Command) -> Result<(), Error> {
    let now = i64::try_from(clock::wall_ms() / 1000).unwrap_or(i64::MAX);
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
            let [certificate, key] = files(&dir, AUTHORITY);
            let authority = Issued { certificate: read(&certificate)?, key: read(&key)? };
            let usage = if client { Usage::Client } else { Usage::Node };
            let request = Request { name: &name, hosts: &hosts, usage, days };
            let issued = Authority::open(&authority).map_err(other)?.issue(&request, now);
            save(&dir, &name, &issued.map_err(other)?)?;
            (dir, name)
        }
    };
    let [certificate, key] = files(&dir, &name);
    if json {
        println!("{}", json!({ "certificate": certificate, "key": key }));
    } else {
        println!("wrote {} and {}", certificate.display(), key.display());
    }
    Ok(())
}

fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    [dir.join(format!("{name}.crt")), dir.join(format!("{name}.key"))]
}

fn read(file: &Path) -> Result<String, Error> {
    let name = file.display();
    let bytes = std::fs::read(file).map_err(|error| {
        Error::Other(format!("read {name}: {error}; `pgraft cert init` creates an authority"))
    })?;
    pgraft_tls::standard_pem(&bytes).map_err(|why| Error::Other(format!("{name}: {why}")))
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
