//! Gives scripts the launcher, the writer and the code blocks of this crate. It is not shipped.

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::{Args, Parser};
use pgraft_servers::writer::{Writer, lost};
use pgraft_servers::{Identity, Sql, free_ports, page};

const CONNECT_PAUSE: Duration = Duration::from_millis(50);

type Outcome = Result<(), Box<dyn Error>>;

/// The harness for chaos/deployments and the benchmarks.
#[derive(Parser)]
enum Action {
    /// Prints free ports, in one line.
    Ports { count: usize },
    /// Prints the setting initial_cluster for node1, node2 and so on, with free ports.
    Members { count: usize },
    /// Becomes a node: adds its flags to a command such as `pgraft node`, and executes that.
    Start {
        members: String,
        name: String,
        data_dir: PathBuf,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Prints one code block of a page. Fails unless exactly one is selected.
    Page(Selection),
    /// Fails if a block of commands is not in the file that `page --used` has written.
    AllUsed { page: PathBuf, used: PathBuf },
    /// Inserts into the table `numbers` until it is killed. Prints each acknowledged number, with
    /// the times of the answer and of the request in seconds of CLOCK_MONOTONIC.
    Write(Rows),
    /// Prints the numbers in a file from `write` that are not among the lines of the input.
    Lost { acknowledged: PathBuf },
}

#[derive(Args)]
struct Selection {
    page: PathBuf,
    /// The heading of a section that contains the block.
    #[arg(long)]
    section: Option<String>,
    #[arg(long, default_value = "sh")]
    language: String,
    #[arg(long, default_value = "")]
    containing: String,
    /// Chooses among several blocks. The first one is 1.
    #[arg(long)]
    number: Option<usize>,
    /// Prints the output that the page shows for the block, if any.
    #[arg(long)]
    output: bool,
    /// Notes the block in this file.
    #[arg(long)]
    used: Option<PathBuf>,
}

#[derive(Args)]
struct Rows {
    /// Each gets a thread, which connects only while no other one commits. With a string for each
    /// server, a frozen server blocks only its thread, and its late answer is still checked.
    #[arg(required = true)]
    connections: Vec<String>,
    /// For the connection strings that contain none.
    #[arg(long, env = "PGPASSWORD", default_value = "", hide_env_values = true)]
    password: String,
    #[arg(long, default_value_t = 1)]
    first: u64,
    #[arg(long, default_value_t = 10)]
    pause_ms: u64,
    /// How long to wait for an answer before connecting again.
    #[arg(long, default_value_t = 3600)]
    limit_s: u64,
}

fn main() -> ExitCode {
    let outcome = act(Action::parse()).inspect_err(|why| eprintln!("FAILED: {why}"));
    ExitCode::from(u8::from(outcome.is_err()))
}

fn act(action: Action) -> Outcome {
    match action {
        Action::Ports { count } => {
            let ports: Vec<_> = free_ports(count).iter().map(u16::to_string).collect();
            println!("{}", ports.join(" "));
        }
        Action::Members { count } => {
            let all = Identity::on_loopback(&free_ports(count));
            println!("{}", all.first().ok_or("a cluster needs a member")?.members);
        }
        Action::Start { members, name, data_dir, command } => {
            let address = members.split(',').find_map(|it| it.strip_prefix(&format!("{name}=")));
            let address = address.ok_or(format!("{name} is not in {members}"))?.to_owned();
            let at = (1..command.len()).find(|at| matches!(&*command[*at], "node" | "run"));
            let at = at.ok_or("the command has neither the word node nor run")?;
            let mut program = Command::new(&command[0]);
            program.args(&command[1..at]);
            let identity = Identity { name, address, members, joins: false };
            let mut node = identity.command(program, &command[at], &data_dir);
            return Err(format!("{}: {}", command[0], node.args(&command[at + 1..]).exec()).into());
        }
        Action::Page(selection) => print_block(&selection)?,
        Action::AllUsed { page, used } => {
            let used = read(&used)?;
            for block in page::blocks(&read(&page)?).iter().filter(|it| it.language == "sh") {
                let line = used.lines().find(|line| line.parse() == Ok(block.span.start));
                line.ok_or(format!("this block has not run:\n{}", block.text))?;
            }
        }
        Action::Write(rows) => {
            let _all: Vec<_> = rows.connections.iter().map(|it| write(it, &rows)).collect();
            std::thread::sleep(Duration::MAX);
        }
        Action::Lost { acknowledged } => {
            let (lines, stored) = (read(&acknowledged)?, io::read_to_string(io::stdin())?);
            let stored: BTreeSet<&str> = stored.lines().collect();
            // The last line can be incomplete while the writer runs.
            let lines = lines.rsplit_once('\n').ok_or("no write was acknowledged")?.0.lines();
            let numbers = lines.filter_map(|line| line.split(' ').next());
            lost(numbers, |it| stored.contains(it)).iter().for_each(|it| println!("{it}"));
        }
    }
    Ok(())
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(pgraft_servers::at(path))
}

fn print_block(wanted: &Selection) -> Outcome {
    let mut blocks = page::blocks(&read(&wanted.page)?);
    blocks.retain(|it| it.language == wanted.language && it.text.contains(&wanted.containing));
    blocks.retain(|it| wanted.section.iter().all(|heading| it.is_in(heading)));
    let chosen = (1..).zip(&blocks).filter(|(at, _)| wanted.number.is_none_or(|it| it == *at));
    let [(_, block)] = chosen.collect::<Vec<_>>()[..] else {
        let words: Vec<_> = std::env::args().skip(2).collect();
        return Err(format!("not exactly one block matches {words:?}").into());
    };
    if let Some(used) = &wanted.used {
        writeln!(File::options().create(true).append(true).open(used)?, "{}", block.span.start)?;
    }
    print!("{}", if wanted.output { block.expected().unwrap_or("") } else { &block.text });
    Ok(())
}

fn write(connection: &str, rows: &Rows) -> Writer<()> {
    static SENT: AtomicU64 = AtomicU64::new(0);
    static COMMITS: AtomicU64 = AtomicU64::new(0);
    let Rows { first, pause_ms, limit_s, .. } = *rows;
    let (connection, mut session) = (format!("password='{}' {connection}", rows.password), None);
    Writer::start(Duration::from_millis(pause_ms), move |_| {
        let mut sql = session.take().or_else(|| {
            let before = COMMITS.load(Ordering::Relaxed);
            std::thread::sleep(CONNECT_PAUSE.saturating_sub(Duration::from_millis(pause_ms)));
            (COMMITS.load(Ordering::Relaxed) == before)
                .then(|| Sql::connect_to(&connection).ok())?
        })?;
        let (number, sent_s) = (first + SENT.fetch_add(1, Ordering::Relaxed), now_s());
        let insert = format!("INSERT INTO numbers VALUES ({number})");
        sql.ask_within(&insert, Duration::from_secs(limit_s)).ok()?;
        println!("{number} {:.4} {sent_s:.4}", now_s());
        COMMITS.fetch_add(1, Ordering::Relaxed);
        session = Some(sql);
        Some(())
    })
}

/// Unlike an `Instant`, this time can be compared with that of another process.
#[expect(unsafe_code, reason = "no wrapper in std")]
fn now_s() -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is valid during the call.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
