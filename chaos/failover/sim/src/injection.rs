//! The faults and requests that the simulation aims at one server. Tests inject them while a job
//! runs: one step of `pgraft run`, such as a start, a promotion or a rewind.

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
    /// The server learns that others have taken the cluster over. It then ends, and starts again.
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
    /// The injections that tests aim at every job: all but `LateNews`, which has its own test.
    /// Random faults use only the first six, which do not take the server out of its cluster.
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
pub(crate) enum LastingFault {
    /// As the primary, it sends heartbeats, but no WAL.
    Barren,
    /// Each job with this name fails.
    Fails(String),
    /// Each job with this name hangs.
    Hangs(String),
}
