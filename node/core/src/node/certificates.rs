//! The certificates of a running node: a thread reads them again when the files or the settings
//! change. It also warns before a certificate or its authority expires.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use pgraft_tls::{Audience, Tls};
use pgraft_transport::{Encryption, EncryptionSetting};

use crate::environment::clock;
use crate::node::settings::{CertificateSettings, Settings, SettingsError};

/// How often the files are compared with the loaded certificates.
const RELOAD_EVERY: Duration = Duration::from_secs(5);
/// The node warns once a day if the certificate expires in fewer days than this.
const WARN_DAYS: i64 = 30;

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A file is invalid.
    #[error(transparent)]
    Files(#[from] pgraft_tls::Error),
    /// The certificate is for another node.
    #[error(
        "the certificate in {file} is for {found:?}, but this node is named {name:?}; issue one \
         with `pgraft cert issue DIR --name {name}`"
    )]
    OtherName {
        /// The file with the certificate.
        file: String,
        /// The names in the certificate.
        found: String,
        /// The name of this node.
        name: String,
    },
    /// The thread could not be started.
    #[error("start the thread that reads certificates: {0}")]
    Thread(std::io::Error),
}

/// The certificates in use. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct CertificatesInUse {
    /// For connections between nodes.
    pub(crate) nodes: EncryptionSetting,
    /// For connections with clients of etcd. A change of this setting closes open connections. If
    /// only the content of the files changes, new connections use it and the others stay open.
    pub(crate) clients: EncryptionSetting,
}

/// The certificates of this node. Its thread ends when this is dropped.
pub(crate) struct Certificates {
    in_use: CertificatesInUse,
    changes: Sender<CertificateSettings>,
}

impl Certificates {
    /// Loads the certificates, and starts the thread.
    pub(crate) fn start(settings: &Settings) -> Result<Certificates, CertificateError> {
        let encryption = load(&settings.name, &settings.certificates)?;
        log(&encryption);
        let in_use = CertificatesInUse {
            nodes: EncryptionSetting::new(encryption),
            clients: EncryptionSetting::default(),
        };
        let (changes, inbox) = channel();
        let watcher = Watcher {
            name: settings.name.clone(),
            serves_clients: !settings.client_address.is_empty(),
            in_use: in_use.clone(),
            warned_day: 0,
        };
        watcher.change_for_clients(&settings.certificates)?;
        std::thread::Builder::new()
            .name("pgraft-certs".to_owned())
            .spawn(move || watcher.run(&inbox))
            .map_err(CertificateError::Thread)?;
        Ok(Certificates { in_use, changes })
    }

    pub(crate) fn in_use(&self) -> CertificatesInUse {
        self.in_use.clone()
    }

    /// Uses these settings from now on, and reads the files again.
    pub(crate) fn change(&self, settings: CertificateSettings) {
        let _ended = self.changes.send(settings);
    }
}

struct Watcher {
    name: String,
    serves_clients: bool,
    in_use: CertificatesInUse,
    /// Date of the last warning about the expiry, in days since 1970.
    warned_day: i64,
}

impl Watcher {
    fn run(mut self, changes: &Receiver<CertificateSettings>) {
        let mut last_error = String::new();
        // New settings that could not be used yet, for example because a file is missing.
        let mut pending = None;
        loop {
            self.warn_before_expiry();
            match changes.recv_timeout(RELOAD_EVERY) {
                Ok(settings) => {
                    last_error.clear();
                    pending = Some(settings);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            let changed = pending.take().map_or(Ok(()), |settings| {
                let clients = self.change_for_clients(&settings);
                let done = self.change(&settings).and(clients);
                pending = done.is_err().then_some(settings);
                done
            });
            // The files in use can change, too.
            let clients = self.reload_for_clients();
            let done = changed.and(self.reload()).and(clients);
            let error = done.err().map_or(String::new(), |error| error.to_string());
            if !error.is_empty() && error != last_error {
                tracing::error!("previous certificates stay in use: {error}");
            }
            last_error = error;
        }
    }

    /// Uses this encryption for connections between nodes. The transport opens all of them again.
    fn replace(&mut self, encryption: Encryption) -> Result<(), CertificateError> {
        match (encryption.tls(), self.in_use.nodes.get().tls()) {
            (Some(new), Some(old)) if !new.has_same_files(old) => {
                new.check_replaces(old, &self.name)?
            }
            (Some(new), _) => new.check_dates()?,
            (None, _) => {}
        }
        log(&encryption);
        self.in_use.nodes.set(encryption);
        self.warned_day = 0;
        Ok(())
    }

    fn change(&mut self, settings: &CertificateSettings) -> Result<(), CertificateError> {
        let (before, after) = (self.in_use.nodes.get(), load(&self.name, settings)?);
        if !is_same(&before, &after) {
            self.replace(after)?;
        }
        Ok(())
    }

    fn change_for_clients(&self, settings: &CertificateSettings) -> Result<(), CertificateError> {
        let files = if self.serves_clients { settings.for_clients()? } else { None };
        if self.in_use.clients.get().tls().map(Tls::files) == files.as_ref() {
            return self.reload_for_clients();
        }
        let encryption = match files {
            Some(files) => Encryption::Required(Tls::load(files)?),
            None => Encryption::Off,
        };
        if let (Some(new), Some(_)) = (encryption.tls(), self.in_use.clients.get().tls()) {
            new.check_dates()?;
        }
        tracing::info!(encryption = encryption.name(), "encryption for clients of etcd");
        self.in_use.clients.set(encryption);
        Ok(())
    }

    fn reload_for_clients(&self) -> Result<(), CertificateError> {
        if let Some(tls) = self.in_use.clients.get().tls()
            && tls.reload()?
        {
            tracing::info!("new connections of clients of etcd use the changed certificates");
        }
        Ok(())
    }

    fn reload(&mut self) -> Result<(), CertificateError> {
        let before = self.in_use.nodes.get();
        let Some(tls) = before.tls() else { return Ok(()) };
        if !tls.is_outdated()? {
            return Ok(());
        }
        let tls = Tls::load(tls.files().clone())?;
        check_name(&self.name, &tls)?;
        self.replace(match before {
            Encryption::Required(_) => Encryption::Required(tls),
            _ => Encryption::Optional(tls),
        })
    }

    fn warn_before_expiry(&mut self) {
        let today = now() / DAY;
        if self.warned_day == today {
            return;
        }
        let (nodes, clients) = (self.in_use.nodes.get(), self.in_use.clients.get());
        for (encryption, audience, refuse) in [
            (nodes, Audience::Nodes, "other nodes refuse"),
            (clients, Audience::Clients, "clients refuse"),
        ] {
            let Some(tls) = encryption.tls() else { continue };
            let (file, days) = (tls.files().cert_file.display(), days_left(tls, audience));
            if days >= WARN_DAYS {
                continue;
            }
            self.warned_day = today;
            let is_own = tls.expires(audience) == tls.certificate().expires;
            let what = if is_own { "the certificate" } else { "a certificate in the chain of" };
            if tls.expires(audience) <= now() {
                tracing::error!("{what} {file} has expired; {refuse} this node");
            } else {
                tracing::warn!("{what} {file} expires in {days} days; replace the file");
            }
        }
    }
}

const DAY: i64 = 24 * 60 * 60;

fn now() -> i64 {
    i64::try_from(clock::wall_ms() / 1000).unwrap_or(i64::MAX)
}

fn days_left(tls: &Tls, audience: Audience) -> i64 {
    (tls.expires(audience) - now()).div_euclid(DAY)
}

/// Reads the certificates without using them.
pub(crate) fn check(settings: &Settings) -> Result<(), CertificateError> {
    load(&settings.name, &settings.certificates)?;
    if !settings.client_address.is_empty() {
        settings.certificates.for_clients()?.map(Tls::load).transpose()?;
    }
    Ok(())
}

fn load(name: &str, settings: &CertificateSettings) -> Result<Encryption, CertificateError> {
    let Some(files) = settings.for_nodes()? else { return Ok(Encryption::Off) };
    let tls = Tls::load(files)?;
    check_name(name, &tls)?;
    Ok(if settings.allow_unencrypted {
        Encryption::Optional(tls)
    } else {
        Encryption::Required(tls)
    })
}

fn check_name(name: &str, tls: &Tls) -> Result<(), CertificateError> {
    let certificate = tls.certificate();
    if certificate.has_name(name) || tls.files().etcd_rules.is_some() {
        return Ok(());
    }
    Err(CertificateError::OtherName {
        file: tls.files().cert_file.display().to_string(),
        found: certificate.names.join(", "),
        name: name.to_owned(),
    })
}

/// Whether two settings have the same mode, the same paths and the same content of all files.
fn is_same(one: &Encryption, other: &Encryption) -> bool {
    let is_same_mode = std::mem::discriminant(one) == std::mem::discriminant(other);
    is_same_mode
        && match (one.tls(), other.tls()) {
            (Some(one), Some(other)) => one.files() == other.files() && one.has_same_files(other),
            (one, other) => one.is_none() && other.is_none(),
        }
}

fn log(encryption: &Encryption) {
    let expires = encryption.tls().map_or(0, |tls| days_left(tls, Audience::Nodes));
    match encryption {
        Encryption::Off => tracing::warn!(
            "connections between nodes are not encrypted; set cert_file, key_file and \
             trusted_ca_file to encrypt them"
        ),
        Encryption::Optional(_) => tracing::warn!(
            "connections to nodes without certificates are not encrypted; set allow_unencrypted \
             to off when all nodes have certificates; the certificate expires in {expires} days"
        ),
        Encryption::Required(_) => tracing::info!(
            "connections between nodes are encrypted; the certificate expires in {expires} days"
        ),
    }
}
