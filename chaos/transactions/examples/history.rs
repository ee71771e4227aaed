//! Prints a long history in EDN, to measure the checker: `history COUNT [skew]`.

#[path = "../tests/it/database.rs"]
mod database;

use rand::SeedableRng as _;
use rand::rngs::ChaCha8Rng;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut words = std::env::args().skip(1);
    let count = words.next().ok_or("usage: history COUNT [skew]")?.parse()?;
    let history =
        database::history(count, words.next().is_none(), &mut ChaCha8Rng::seed_from_u64(1));
    Ok(pgraft_transactions::jepsen::write(&history, &mut std::io::stdout())?)
}
