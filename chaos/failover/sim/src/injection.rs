//! What can happen to a server while one of its jobs runs.

/// Something that reaches a server from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// `pgraft run` is killed, and starts again at once.
    Crash,
    /// PostgreSQL ends by itself.
    CrashOfPostgres,
    /// A restart of PostgreSQL.
    Restart,
    /// `pgraft failover reinit`.
    Reinit,
    /// SIGTERM. The program starts again after its end.
    End,
    /// `pgraft failover release`.
    Release,
    /// `pgraft failover abandon`.
    Abandon,
    /// The news of a take-over. The program then ends, and starts again.
    Replaced,
}

/// What a test does to one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Injection {
    /// The job fails.
    Failure,
    /// This arrives while it runs.
    Request(Request),
    /// The job is slow, and its server hears nothing from the log meanwhile.
    LateNews,
}

impl Injection {
    /// Those for every job. After a release and after `abandon`, the cluster does not recover.
    pub const ALL: [Injection; 9] = [
        Injection::Failure,
        Injection::Request(Request::Crash),
        Injection::Request(Request::CrashOfPostgres),
        Injection::Request(Request::Restart),
        Injection::Request(Request::Reinit),
        Injection::Request(Request::End),
        Injection::Request(Request::Release),
        Injection::Request(Request::Abandon),
        Injection::Request(Request::Replaced),
    ];
}

/// A fault of one server that no restart removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Lasting {
    /// As the primary, it sends pulses, but no WAL.
    Barren,
    /// Each job with this name fails.
    Fails(String),
    Hangs(String),
}
