//! The settings for encrypted connections. A reload of the configuration changes them.

use std::ffi::{CStr, CString};
use std::path::PathBuf;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use pgraft_core::settings::CertificateSettings;

type Text = GucSetting<Option<CString>>;

static CERT_FILE: Text = Text::new(Some(c""));
static KEY_FILE: Text = Text::new(Some(c""));
static TRUSTED_CA_FILE: Text = Text::new(Some(c""));
static PEER_CERT_FILE: Text = Text::new(Some(c""));
static PEER_KEY_FILE: Text = Text::new(Some(c""));
static PEER_TRUSTED_CA_FILE: Text = Text::new(Some(c""));
static CLIENT_CERT_AUTH: GucSetting<bool> = GucSetting::<bool>::new(false);
static ALLOW_UNENCRYPTED: GucSetting<bool> = GucSetting::<bool>::new(false);

pub(super) fn define() {
    let file = |name: &'static CStr, about: &'static CStr, setting: &'static Text| {
        let (context, flags) = (GucContext::Sighup, GucFlags::SUPERUSER_ONLY);
        let more = c"A relative path begins in the data directory of the server.";
        GucRegistry::define_string_guc(name, about, more, setting, context, flags);
    };
    file(
        c"pgraft.cert_file",
        c"Certificate of this node; without it, connections are not encrypted.",
        &CERT_FILE,
    );
    file(c"pgraft.key_file", c"Private key of pgraft.cert_file.", &KEY_FILE);
    file(
        c"pgraft.trusted_ca_file",
        c"Certificates of the authorities whose certificates this node accepts.",
        &TRUSTED_CA_FILE,
    );
    file(
        c"pgraft.peer_cert_file",
        c"Another certificate for connections between nodes.",
        &PEER_CERT_FILE,
    );
    file(c"pgraft.peer_key_file", c"Private key of pgraft.peer_cert_file.", &PEER_KEY_FILE);
    file(
        c"pgraft.peer_trusted_ca_file",
        c"Other authorities for connections between nodes.",
        &PEER_TRUSTED_CA_FILE,
    );
    let switch = |name: &'static CStr, about: &'static CStr, setting: &'static GucSetting<bool>| {
        let (context, flags) = (GucContext::Sighup, GucFlags::default());
        GucRegistry::define_bool_guc(name, about, c"", setting, context, flags);
    };
    switch(
        c"pgraft.client_cert_auth",
        c"Programs that connect to pgraft.client_address need a certificate.",
        &CLIENT_CERT_AUTH,
    );
    switch(
        c"pgraft.allow_unencrypted",
        c"Also connects to nodes without certificates, while encryption is being introduced.",
        &ALLOW_UNENCRYPTED,
    );
}

/// The current values. They are not yet checked.
pub(crate) fn certificates() -> CertificateSettings {
    let path = |setting: &Text| {
        let value = setting.get().map(|value| value.to_string_lossy().trim().to_owned());
        PathBuf::from(value.unwrap_or_default())
    };
    CertificateSettings {
        cert_file: path(&CERT_FILE),
        key_file: path(&KEY_FILE),
        trusted_ca_file: path(&TRUSTED_CA_FILE),
        peer_cert_file: path(&PEER_CERT_FILE),
        peer_key_file: path(&PEER_KEY_FILE),
        peer_trusted_ca_file: path(&PEER_TRUSTED_CA_FILE),
        client_cert_auth: CLIENT_CERT_AUTH.get(),
        allow_unencrypted: ALLOW_UNENCRYPTED.get(),
        chosen: None,
    }
}
