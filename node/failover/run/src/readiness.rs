//! What the last probe or login has shown about this server's ability to be the primary.

use std::time::Duration;

use tokio::time::Instant;

/// How long a proof or an obstacle is valid. A standby may stop taking connections.
pub(crate) const VALID: Duration = Duration::from_secs(15);

/// Whether the server could work as the primary.
#[derive(Default)]
pub(crate) enum Readiness {
    /// After a start or a reload.
    #[default]
    Unknown,
    Proven(Instant),
    Obstacle(Instant, String),
}

impl Readiness {
    pub(crate) fn obstacle(&self) -> Option<&str> {
        match self {
            Readiness::Obstacle(at, why) if at.elapsed() < VALID => Some(why),
            _ => None,
        }
    }

    pub(crate) fn fail(&mut self, why: &str) {
        if self.obstacle().is_none() {
            tracing::warn!("this server is not fit to be the primary: {why}");
        }
        *self = Readiness::Obstacle(Instant::now(), why.to_owned());
    }

    /// The configuration may have changed.
    pub(crate) fn doubt(&mut self) {
        if let Readiness::Proven(_) = self {
            *self = Readiness::Unknown;
        }
    }
}
