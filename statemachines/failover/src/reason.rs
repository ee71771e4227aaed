//! Why a server was appointed as the primary. The history stores and sends the reason as a string
//! in every encoding, so that a later version can add reasons.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The reason of an [`Appointment`](crate::Appointment).
#[derive(Clone, PartialEq, Eq)]
pub enum AppointmentReason {
    /// The primary has handed over to the successor that was asked for.
    Switchover,
    /// Another server has replaced the primary without such a request.
    Failover,
    /// The same server was appointed again.
    Restart,
    /// An operator has chosen the server, although acknowledged commits can be lost.
    Forced,
    /// An operator has let another site replace that of the primary.
    TakeOver,
    /// The cluster has changed to a restored database.
    Restore,
    /// The cluster has changed to a later major version of PostgreSQL.
    Upgrade,
    /// The cluster has returned to an earlier database.
    Undo,
    /// A reason that this version does not know. It is written back unchanged.
    Unknown(String),
}

impl AppointmentReason {
    /// The string that is stored, sent and shown.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Switchover => "switchover",
            Self::Failover => "failover",
            Self::Restart => "restart",
            Self::Forced => "forced",
            Self::TakeOver => "take-over",
            Self::Restore => "restore",
            Self::Upgrade => "upgrade",
            Self::Undo => "undo",
            Self::Unknown(text) => text,
        }
    }
}

impl From<&str> for AppointmentReason {
    fn from(text: &str) -> Self {
        match text {
            "switchover" => Self::Switchover,
            "failover" => Self::Failover,
            "restart" => Self::Restart,
            "forced" => Self::Forced,
            "take-over" => Self::TakeOver,
            "restore" => Self::Restore,
            "upgrade" => Self::Upgrade,
            "undo" => Self::Undo,
            _ => Self::Unknown(text.to_owned()),
        }
    }
}

impl Default for AppointmentReason {
    fn default() -> Self {
        Self::Unknown(String::new())
    }
}

impl fmt::Display for AppointmentReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.as_str(), f)
    }
}

impl fmt::Debug for AppointmentReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl Serialize for AppointmentReason {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for AppointmentReason {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self::from(text.as_str()))
    }
}
