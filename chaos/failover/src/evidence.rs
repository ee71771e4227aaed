//! Ends a scenario: waits until the servers agree, reads their tables and WAL, and runs all
//! checkers.

use pgraft_judge::{Rank, Verdict};
use pgraft_servers::{network, run};

use crate::check::{self, DURABILITY, Verdicts};
use crate::clients::INTACT_ROWS;
use crate::cluster::Cluster;
use crate::timelines::{self, parse_lsn};

/// Generates a query for each table, which returns its name, its number of rows and a hash.
const DIGESTS: &str = "SELECT format('SELECT %L, count(*), sum(hashtextextended(t::text, 0)) \
    FROM %I t', tablename, tablename) FROM pg_tables WHERE schemaname = 'public' \
    ORDER BY 1";

/// Heals the cluster, stops the clients, and returns the verdicts of all checkers. An error means
/// that the evidence could not be collected.
pub(crate) fn check(cluster: &mut Cluster<'_>) -> Result<Verdicts, String> {
    cluster.phase("liveness");
    let primary = cluster.heal_and_start_all()?;
    cluster.stop_clients();
    cluster.phase("steady");
    // A commit whose client has given up could still change the tables.
    let busy = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' \
                AND state = 'active' AND query ~ '^(INSERT|PREPARE|COMMIT)'";
    cluster.wait_for_sql(primary, busy, "0")?;
    cluster.read_all_lists(primary)?;
    let mut servers = cluster.servers();
    // The primary comes first, because `false` sorts before `true`.
    servers.sort_by_key(|server| *server != primary);
    let end = await_replay(cluster, primary)?;
    // The WAL is compared first. Reading the tables sets hint bits, which writes WAL, so the
    // segments before `end` could be recycled.
    let folders: Vec<_> = servers.iter().map(|it| (*it, cluster.wal_dir(*it))).collect();
    let end = parse_lsn(&end).ok_or(format!("{end} is no position"))?;
    let timelines = match timelines::compare(&folders, cluster.timeline(primary)?, end) {
        Ok(0) if servers.len() > 1 => Verdict::unknown("the servers share no WAL"),
        Ok(pages) => Verdict::pass(format!("{pages} pages of WAL are equal")),
        Err(why) => Verdict::fail(why, Vec::new()),
    };
    let mut digests = Vec::new();
    for server in servers.iter().copied() {
        digests.push((server, cluster.run_generated_sql(server, DIGESTS)?));
    }
    let rows = cluster.sql(primary, INTACT_ROWS)?.lines().flat_map(str::parse).collect();
    // Until a checkpoint, a standby can take a transaction of a crashed primary for running.
    // pg_amcheck would report the rows of this transaction.
    cluster.sql(primary, "CHECKPOINT")?;
    await_replay(cluster, primary)?;
    let history = cluster.journal.answered_since(0);
    let mut verdicts = check_transactions(cluster, check::durability(&history, &rows))?;
    // A major upgrade begins a new WAL, which cannot contain the earlier commits.
    let mut in_wal = cluster.journal.answered_since(0);
    in_wal.retain(|it| it.timeline >= cluster.first_timeline);
    let (_, primary_wal) = &folders[0];
    verdicts.extend([
        ("succession", check::succession(&in_wal, &timelines::histories(primary_wal)?)),
        ("one primary", check::one_primary(&history)),
        ("tables", check::equal_tables(&digests)),
        ("timelines", timelines),
        ("pg_amcheck", amcheck(cluster, &servers)),
        ("crashes", no_crashes(cluster)),
    ]);
    // A cut that has dropped nothing has tested nothing. Without a cut, the field is `None`.
    if cluster.testbed.network.borrow().has_cut_packets == Some(false) {
        verdicts.push(("faults", Verdict::unknown("no cut of a link has dropped a packet")));
    }
    verdicts.append(&mut cluster.verdicts);
    Ok(verdicts)
}

/// What the checkers find after a stall has ended a script early. A lost commit or a wrong answer
/// is a failure even then.
pub(crate) fn failures_after_stall(cluster: &mut Cluster<'_>) -> Verdicts {
    // The script may have left a fault behind that keeps the cluster from recovering. Then the
    // clients' history and the logs are the only evidence.
    let mut verdicts = check(cluster).unwrap_or_else(|_| {
        let mut verdicts = cluster.judge_transactions().map_or(Vec::new(), |it| it.verdicts);
        verdicts.push(("one primary", check::one_primary(&cluster.journal.answered_since(0))));
        verdicts.push(("crashes", no_crashes(cluster)));
        verdicts.append(&mut cluster.verdicts);
        verdicts
    });
    verdicts.retain(|(_, verdict)| verdict.rank == Rank::Fail);
    verdicts
}

fn no_crashes(cluster: &Cluster<'_>) -> Verdict {
    let mut logs = cluster.logs();
    if cluster.may_panic {
        // The scenario has damaged files on purpose. A PANIC ends with SIGABRT, which is signal 6.
        logs = logs.replace("PANIC:", "").replace("by signal 6", "");
    }
    check::no_crashes(&logs)
}

/// Waits until all standbys have replayed what the primary has flushed, and returns that LSN.
fn await_replay(cluster: &mut Cluster<'_>, primary: u64) -> Result<String, String> {
    let end = cluster.sql(primary, "SELECT pg_current_wal_flush_lsn()")?;
    let query = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
    cluster
        .other_servers(primary)
        .into_iter()
        .try_for_each(|it| cluster.wait_for_sql(it, &query, "t"))?;
    Ok(end)
}

/// Judges the clients' transactions on lists. `rows`, the verdict about the inserted rows, is
/// merged into their verdict about durability.
fn check_transactions(cluster: &mut Cluster<'_>, rows: Verdict) -> Result<Verdicts, String> {
    let mut findings = cluster.judge_transactions()?;
    let lists = findings.verdicts.iter_mut().find(|(name, _)| *name == DURABILITY);
    let (_, durability) = lists.ok_or("the clients have made no transaction")?;
    *durability = durability.clone().and(rows);
    cluster.add_to_report(durability.says.clone());
    let standbys =
        findings.standbys.iter().map(|(n, it)| format!("n{n} {} of {}", it.old(), it.all));
    if standbys.len() > 0 {
        cluster.add_to_report(format!(
            "old reads on standbys: {}",
            Vec::from_iter(standbys).join(", ")
        ));
    }
    cluster.cycles = findings.cycles;
    Ok(findings.verdicts)
}

fn amcheck(cluster: &Cluster<'_>, servers: &[u64]) -> Verdict {
    let checked = servers.iter().try_for_each(|server| {
        let mut command = cluster.testbed.command("pg_amcheck");
        command.args(["--host", &network::host(*server), "--username", &cluster.login.user]);
        run(command.args(["--heapallindexed", "postgres"])).map(drop)
    });
    match checked {
        Ok(()) => Verdict::pass(format!("no damage on {} servers", servers.len())),
        Err(why) => Verdict::fail(why, Vec::new()),
    }
}
