//! Like `pgraft-chaos real --failover`, but it builds without the node, and so much faster.
//!
//! ```text
//! cargo run -p pgraft-failover-chaos --example scenarios -- 2,10-12 --repeat 20
//! ```

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use pgraft_failover_chaos::{Input, Options};
use pgraft_servers::{default_major, pg_config, root};

#[derive(Parser)]
struct Arguments {
    /// Names, numbers and ranges of scenarios, separated by commas [default: all].
    scenarios: Option<String>,
    #[command(flatten)]
    options: Options,
    /// The program pg_config of the PostgreSQL [default: that of scripts/setup].
    #[arg(long)]
    pg_config: Option<PathBuf>,
    /// The length of the scenario soak [default: 90].
    #[arg(long)]
    seconds: Option<u64>,
    /// Determines the random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() -> Result<ExitCode, String> {
    let Arguments { scenarios, options, pg_config: given, seconds, seed } = Arguments::parse();
    let passed = pgraft_failover_chaos::run(&Input {
        scenarios: scenarios.as_deref(),
        options: &options,
        pg_config: &given.map_or_else(|| pg_config(default_major()), Ok)?,
        seconds,
        seed,
        keep: &root().join("target/chaos"),
        command: "pgraft-chaos real --failover",
        commit: "",
    })?;
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
