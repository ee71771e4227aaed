//! The flags that say what a history of transactions must fulfil.

use pgraft_judge::Verdict;
use pgraft_transactions::Model;
use pgraft_transactions::check::{self, Findings, Level, Order};
use pgraft_transactions::history::History;

#[derive(clap::Args, Clone, Default, PartialEq)]
pub(crate) struct Demands {
    /// The isolation level that the transactions must have [default: strict-serializable].
    #[arg(long, ignore_case = true)]
    level: Option<Level>,
    /// An order that they must also keep.
    #[arg(long)]
    order: Option<Order>,
    /// Demands that each read, also on a standby, sees all commits that were acknowledged before.
    #[arg(long)]
    pub(crate) fresh_reads: bool,
    /// Demands the level and the order also from standbys, although PostgreSQL does not provide it.
    #[arg(long)]
    strict_standbys: bool,
    /// Allows reads to see a commit that is never acknowledged, and is lost later.
    #[arg(long)]
    allow_vanishing: bool,
}

impl Demands {
    pub(crate) fn level(&self) -> Level {
        self.level.unwrap_or(Level::StrictSerializable)
    }

    /// Whether the verdict depends on the times at which the transactions began.
    pub(crate) fn need_time(&self) -> bool {
        self.level() == Level::StrictSerializable
            || self.order == Some(Order::RealTime)
            || self.fresh_reads
    }

    pub(crate) fn check(&self, history: &History) -> Result<Findings, String> {
        let demands = check::Demands {
            level: self.level(),
            order: self.order,
            includes_standbys: self.strict_standbys,
            must_be_fresh: &|_| self.fresh_reads,
            may_see_vanishing: &|_| self.allow_vanishing,
        };
        if history.model == Model::RwRegister {
            return check::check_registers(history, &demands);
        }
        let names_servers = history.transactions.iter().any(|it| it.server > 0);
        let mut findings = check::check(history, &demands)?;
        match history.shows_a_write() {
            true => findings.require(history.reads_after_a_write(), "no read follows an append"),
            false => findings.require(false, "no append has succeeded"),
        }
        if (self.fresh_reads || self.strict_standbys)
            && names_servers
            && findings.standbys.is_empty()
        {
            findings
                .verdicts
                .push(("standbys", Verdict::unknown("no standby has answered a read")));
        }
        Ok(findings)
    }

    /// As on a command line, each after a space.
    pub(crate) fn flags(&self) -> String {
        let flags = [
            (self.level.is_some(), &*format!(" --level {}", self.level())),
            (self.order == Some(Order::Sessions), " --order sessions"),
            (self.order == Some(Order::RealTime), " --order real-time"),
            (self.fresh_reads, " --fresh-reads"),
            (self.strict_standbys, " --strict-standbys"),
            (self.allow_vanishing, " --allow-vanishing"),
        ];
        flags.iter().filter(|it| it.0).map(|it| it.1).collect()
    }
}
