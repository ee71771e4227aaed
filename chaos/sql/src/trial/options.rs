//! The command line of `pgraft-chaos sql`.

use clap::value_parser;
use pgraft_transactions::Model;
use pgraft_transactions::check::Level;

use crate::demands::Demands;
use crate::workload::BANK_TOTAL;

const SECONDS_MAX: u64 = 7 * 24 * 3600;

fn seconds(text: &str) -> Result<u64, String> {
    let allowed = Some(pgraft_units::seconds(text)?).filter(|it| (1..=SECONDS_MAX).contains(it));
    allowed.ok_or_else(|| "write a time from 1s to 7d".to_owned())
}

fn pause(text: &str) -> Result<u64, String> {
    let allowed = Some(pgraft_units::milliseconds(text)?).filter(|it| *it <= 1_000);
    allowed.ok_or_else(|| "write a time of at most 1s".to_owned())
}

/// What to test, and how.
#[derive(clap::Args)]
#[group(id = "trial")]
pub struct Options {
    /// Connection strings or URIs, as for psql, with all servers of one cluster. Each host of a
    /// string is a server. With '', the variables of libpq such as PGHOST name the servers.
    #[arg(required = true, value_name = "CONNECTION")]
    pub(super) connections: Vec<String>,
    /// What the transactions do.
    #[arg(long, default_value = "list-append")]
    pub(super) workload: Kind,
    /// How long the clients run.
    #[arg(long, default_value_t = 30, value_parser = seconds)]
    pub(super) seconds: u64,
    /// The isolation level that the transactions ask for [default: that of --level].
    #[arg(long, value_name = "LEVEL", ignore_case = true, hide_possible_values = true)]
    pub(super) isolation: Option<Level>,
    #[command(flatten)]
    pub(super) demands: Demands,
    /// A shell command that causes a fault. PRIMARY_HOST, PRIMARY_PORT and PRIMARY_NUMBER name the
    /// primary. Can be repeated.
    #[arg(long, value_name = "COMMAND")]
    pub(super) fault: Vec<String>,
    /// The command that ends the fault, with the same variables. One for each --fault, or none.
    #[arg(long, value_name = "COMMAND", requires = "fault")]
    pub(super) heal: Vec<String>,
    /// Causes each fault only once.
    #[arg(long, requires = "fault")]
    pub(super) once: bool,
    /// The average length of a fault, and of the time before it [default: up to 10].
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub(super) interval: Option<u64>,
    /// How long to wait for an answer, for a command, and for a primary at the end.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    #[arg(value_parser = seconds)]
    pub(super) timeout: u64,
    /// Ordinary sessions on each server. Up to four more have special tasks.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u16).range(1..=500))]
    pub(super) sessions: u16,
    /// The average pause of a session between two transactions.
    #[arg(long, default_value_t = 10, value_parser = pause)]
    pub(super) pause_ms: u64,
    /// Leaves parts of the workload out.
    #[arg(long, value_name = "PART,...", value_delimiter = ',')]
    pub(super) without: Vec<Part>,
}

impl Options {
    /// The model of the history, and the flags with which it is judged.
    pub(super) fn model(&self) -> Result<(Model, String), String> {
        match (self.workload, self.demands.flags().trim()) {
            (Kind::ListAppend, flags) => Ok((Model::ListAppend, flags.to_owned())),
            (Kind::Bank, "") => Ok((Model::Bank, format!("--total-amount {BANK_TOTAL}"))),
            (Kind::Bank, flags) => Err(format!(
                "{flags} needs --workload list-append; --isolation sets the level of the bank"
            )),
        }
    }

    /// The level that the transactions ask for.
    pub(super) fn isolation(&self) -> Level {
        self.isolation.unwrap_or(self.demands.level()).min(Level::Serializable)
    }
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub(super) enum Kind {
    /// Appends to lists and reads them, which finds the most anomalies.
    ListAppend,
    /// Transfers money between accounts. The total must stay the same.
    Bank,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub(super) enum Part {
    Cancels,
    TwoPhase,
    Sequences,
}
