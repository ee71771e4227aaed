//! The setting that decides which connections between nodes are encrypted.

use std::sync::Arc;

use pgraft_tls::Tls;
use pgraft_watch as watch;

/// Which connections between nodes are encrypted.
#[derive(Clone, Debug, Default)]
pub enum Encryption {
    /// None. Nodes that need encryption refuse this node.
    #[default]
    Off,
    /// Connections to nodes that can encrypt. Used while a cluster switches to encryption.
    Optional(Tls),
    /// All. Other connections are refused.
    Required(Tls),
}

impl Encryption {
    /// `off`, `optional` or `required`.
    pub fn name(&self) -> &'static str {
        match self {
            Encryption::Off => "off",
            Encryption::Optional(_) => "optional",
            Encryption::Required(_) => "required",
        }
    }

    /// The certificates of this node, if it has any.
    pub fn tls(&self) -> Option<&Tls> {
        match self {
            Encryption::Off => None,
            Encryption::Optional(tls) | Encryption::Required(tls) => Some(tls),
        }
    }
}

/// The encryption setting of a transport. Clones share it. After a change, all connections are
/// opened again with the new setting.
#[derive(Clone, Debug)]
pub struct EncryptionSetting(Arc<watch::Sender<Encryption>>);

impl Default for EncryptionSetting {
    fn default() -> EncryptionSetting {
        EncryptionSetting::new(Encryption::Off)
    }
}

impl EncryptionSetting {
    /// Begins with `encryption`.
    pub fn new(encryption: Encryption) -> EncryptionSetting {
        EncryptionSetting(Arc::new(watch::Sender::new(encryption)))
    }

    /// Changes the setting. Call it also when the certificates were reloaded.
    pub fn set(&self, encryption: Encryption) {
        self.0.send_replace(encryption);
    }

    /// The current setting.
    pub fn get(&self) -> Encryption {
        self.0.borrow().clone()
    }

    /// Notifies about changes.
    pub fn changes(&self) -> watch::Receiver<Encryption> {
        self.0.subscribe()
    }
}
