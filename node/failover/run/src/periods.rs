//! The common clock of all repeated work. Work that is due at the same moment shares one wake-up
//! of the process, and one login to PostgreSQL.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::Instant;

/// The period of a *round*, in which each check that needs SQL runs once.
pub(crate) const ROUND: Duration = Duration::from_secs(15);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The first multiple of `period` after a time.
pub(crate) fn after(time: Instant, period: Duration) -> Instant {
    let passed = time.duration_since(*ORIGIN).as_nanos() % period.as_nanos();
    time + period - Duration::from_nanos_u128(passed)
}

pub(crate) fn next(period: Duration) -> Instant {
    after(Instant::now(), period)
}

/// Whether a round has begun since this time.
pub(crate) fn is_due(last: Instant) -> bool {
    after(last, ROUND) <= Instant::now()
}
