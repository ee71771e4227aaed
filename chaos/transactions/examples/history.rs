//! Prints a long history in EDN, to measure the checker: `history COUNT [skew | MODEL]`.

#[path = "../tests/it/database.rs"]
mod database;
#[path = "../tests/it/workloads.rs"]
mod workloads;

use std::io::{BufWriter, Write as _, stdout};

use clap::ValueEnum as _;
use pgraft_transactions::{Model, jepsen};
use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut words = std::env::args().skip(1);
    let count = words.next().ok_or("usage: history COUNT [skew | MODEL]")?.parse()?;
    let (rng, out) = (&mut ChaCha8Rng::seed_from_u64(1), &mut BufWriter::new(stdout()));
    match words.next().as_deref() {
        None | Some("list-append") => jepsen::write(&database::history(count, true, rng), out)?,
        Some("skew") => jepsen::write(&database::history(count, false, rng), out)?,
        Some("cas-register") => return Err("there is no such generator".into()),
        Some(model) => workloads::write(Model::from_str(model, false)?, count, false, rng, out)?,
    }
    Ok(out.flush()?)
}
