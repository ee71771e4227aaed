//! Scenarios for `pgraft config`, which keeps PostgreSQL's settings and the rules of `pg_hba.conf`
//! equal on all servers. Each server writes the settings to `pgraft.cluster.conf`, which its
//! `postgresql.conf` includes. Other scenarios use the helpers at the top.
//!
//! A change of the settings is a new *version*, which is accepted after a *trial* on one server. In
//! the code, `a` is the primary at the start, and `b` and `c` are its standbys.

use pgraft_servers::run;

use super::{bootstrap_three, require, require_any_of, require_refusal, tools};
use crate::cluster::{CALM_FAILOVER_AFTER, Cluster, PG_BASEBACKUP, PG_REWIND, POSTGRES};

/// What `config show --diff` prints if it finds no difference.
const SAME: &str = "these servers have the same value";
/// Lines of `pg_hba.conf` that admit all clients over TCP, and over the Unix socket.
pub(super) const NETWORK: &str = "host all all samenet trust\n";
pub(super) const LOCAL: &str = "local all all trust\nlocal replication all trust\n";

/// Starts a cluster whose command lines set neither `shared_buffers` nor `hba_file`, so that
/// `pgraft config` can change both. Returns the primary and two standbys.
pub(super) fn bootstrap_configurable(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.failover_after = cluster.failover_after.or(Some(CALM_FAILOVER_AFTER));
    // A name without a value takes that setting off the command line.
    cluster.members.values_mut().for_each(|it| it.settings.extend(["shared_buffers", "hba_file"]));
    cluster.testbed.installation.copy_template(&cluster.members[&1].pgdata);
    let own = "echo shared_buffers = 16MB >> postgresql.conf";
    cluster.shell(1, &format!("echo '{LOCAL}{NETWORK}' > pg_hba.conf; {own}; sync -f ."))?;
    let all = bootstrap_three(cluster)?;
    cluster.slow_clients_down();
    Ok(all)
}

/// Runs `pgraft config set` with `name=value` pairs that `|` separates, and returns its output.
pub(super) fn set_config(
    cluster: &mut Cluster<'_>,
    node: u64,
    pairs: &str,
) -> Result<String, String> {
    cluster.record_event(&format!("on n{node}: config set {pairs:?}"));
    let output = cluster.pgraft_command(node, "config set").args(pairs.split('|')).output();
    let output = output.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Waits until `SHOW` returns this value on all servers.
pub(super) fn wait_for_setting(
    cluster: &mut Cluster<'_>,
    name: &str,
    value: &str,
) -> Result<(), String> {
    let show = format!("SHOW {name}");
    cluster.servers().into_iter().try_for_each(|node| cluster.wait_for_sql(node, &show, value))
}

/// Waits until the servers' settings differ only in the folders of their sockets.
pub(super) fn wait_for_equal_settings(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut text = String::new();
    let agreed = cluster.wait_for("the servers agree", |it| {
        text = it.pgraft(1, "config show --diff").ok()?;
        text.lines().skip(1).all(|line| line.starts_with("unix_socket_dir")).then_some(())
    });
    agreed.map_err(|why| format!("{text}{why}"))
}

/// Changes settings in each supported way. They must reach all servers without a restart, and later
/// also a server that was down or has lost its files.
pub(super) fn shared(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = bootstrap_configurable(cluster)?;
    // Before the first change, no file includes the cluster's settings.
    cluster.shell(a, "! grep pgraft.cluster *.conf")?;
    // This value must survive quoting, and must not inject its second line as a setting.
    let odd = "it's \\ a \"text\" # größer\nfsync = off\r\n'";
    cluster.forbid_starts(&[POSTGRES], &all, |cluster| {
        set_config(cluster, b, &format!("Work_Mem=5MB|app.text={odd}"))?;
        wait_for_setting(cluster, "work_mem", "5MB")?;
        wait_for_setting(cluster, "app.text", odd)?;
        check_precedence(cluster, all)?;
        check_edit_and_import(cluster, a)?;
        check_privileges(cluster, a)
    })?;
    check_unusable_files(cluster, all)?;

    // `shared_buffers` takes effect only at a start, and is checked at the end. First, `c` is down
    // during a change. The commands must name it, and it must get the change when it returns.
    set_config(cluster, a, "shared_buffers=20MB")?;
    cluster.stop(c)?;
    // The trial of this setting would restart `b`, the only standby left to confirm commits.
    require_any_of(
        &require_refusal(set_config(cluster, a, "wal_buffers=1MB"))?,
        &["would stop the commits"],
    )?;
    require_any_of(&set_config(cluster, a, "work_mem=9MB")?, &[&format!("not yet reached n{c}")])?;
    let silent = format!("n{c}: it cannot be reached");
    require_any_of(&cluster.pgraft(a, "config show --diff work_mem")?, &["9MB", &silent])?;
    require_any_of(&cluster.pgraft(a, "config show --diff work_mem --json")?, &["be reached"])?;
    cluster.heal_and_start_all()?;
    wait_for_setting(cluster, "work_mem", "9MB")?;
    cluster.stop(b)?;
    // `b` loses its data directory, and must have the settings again after its base backup.
    cluster.shell(b, "rm -r ./*")?;
    cluster.heal_and_start_all()?;
    // `a` starts alone and without its file. It must still use the last version that it knew.
    cluster.kill(&all);
    cluster.shell(a, "rm pgraft.cluster.conf")?;
    cluster.start(a)?;
    let local = format!("host={}", cluster.members[&a].home.display());
    let mut session = cluster.wait_for("it starts alone", |it| it.login.connect(&local).ok())?;
    require_any_of(&session.ask("SHOW shared_buffers")?, &["20MB"])?;
    cluster.heal_and_start_all()?;
    wait_for_setting(cluster, "shared_buffers", "20MB")?;
    wait_for_equal_settings(cluster)
}

/// A standby's `postgresql.conf` has a syntax error, and is then read-only. A change must be
/// refused at once, and the standby must keep working.
fn check_unusable_files(cluster: &mut Cluster<'_>, [a, b, _]: [u64; 3]) -> Result<(), String> {
    cluster.shell(b, "sed -i '1i one two three' postgresql.conf")?;
    require_any_of(&require_refusal(set_config(cluster, a, "work_mem=3MB"))?, &["syntax error"])?;
    // Remove the bad line, and append a setting after the `include`. pgraft cannot move the
    // `include` back to the end of a read-only file.
    let changed = "sed '1d; $a jit = on' postgresql.conf > new; chmod 400 new";
    cluster.shell(b, &format!("{changed}; mv new postgresql.conf"))?;
    require_any_of(
        &require_refusal(set_config(cluster, a, "work_mem=3MB"))?,
        &["make this its last line"],
    )?;
    cluster.stop(b)?;
    cluster.heal_and_start_all()?;
    cluster.shell(b, "chmod 600 postgresql.conf").map(drop)
}

/// The cluster outranks `postgresql.conf`, and `ALTER SYSTEM` outranks the cluster. `config show
/// --diff` must show the values that are in force.
fn check_precedence(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    // On `b`, replace the `include` with a competing value, and add a rule for the user x.
    let anew = "sed -i /pgraft.cluster/d postgresql.conf; echo work_mem = 1MB >> postgresql.conf";
    cluster.shell(b, &format!("{anew}; echo 'host all x ::1/128 reject' >> pg_hba.conf"))?;
    cluster.wait_until("the line is back", |it| {
        it.log_since(b, 0).contains("in its last line again")
    })?;
    cluster.sql(c, "ALTER SYSTEM SET work_mem = '6MB'; SELECT pg_reload_conf()")?;
    let diff = cluster.pgraft(a, "config show --diff")?;
    let diff = Vec::from_iter(diff.split_whitespace()).join(" ");
    for words in [&format!("n{b} 5MB cluster"), &format!("n{c} 6MB ALTER SYSTEM"), "x ::1/128"] {
        require_any_of(&diff, &[words])?;
    }
    cluster.sql(c, "ALTER SYSTEM RESET work_mem; SELECT pg_reload_conf()")?;

    // `ALTER ROLE ALL` also affects the session in which `pgraft run` reads the settings. The diff
    // must still show the value that the server has loaded from its file, in its normal form.
    for (name, of_role, in_file, shown) in [
        ("statement_timeout", "1h", "77000", "77s"),
        ("pgraft.old_reads", "deny", "ALLOW", "allow"),
        ("my.user", "theirs", "ours", "ours"),
    ] {
        cluster.sql(a, &format!("ALTER ROLE ALL SET \"{name}\" = '{of_role}'"))?;
        let count =
            format!("SELECT count(*) FROM pg_db_role_setting WHERE setconfig::text ~ '{name}'");
        cluster.wait_for_sql(c, &count, "1")?;
        cluster.shell(c, &format!("echo {name} = {in_file} >> postgresql.auto.conf"))?;
        cluster.sql(c, "SELECT pg_reload_conf()")?;
        let is_shown = |it: &Cluster<'_>| {
            let diff = it.pgraft(a, &format!("config show --diff {name}")).unwrap_or_default();
            Vec::from_iter(diff.split_whitespace()).join(" ").contains(&format!("n{c} {shown} "))
        };
        cluster.wait_until(&format!("{name} is {shown}"), |it| is_shown(it))?;
        cluster.shell(c, &format!("echo {name} = {of_role} >> postgresql.auto.conf"))?;
        require(is_shown(cluster), &format!("{name} has changed without a reload"))?;
        cluster.shell(c, &format!("sed -i /{name}/d postgresql.auto.conf"))?;
        cluster.sql(c, "SELECT pg_reload_conf()")?;
        cluster.sql(a, &format!("ALTER ROLE ALL RESET \"{name}\""))?;
    }

    check_diff_of_included_rules(cluster, [a, c])?;
    cluster.shell(b, "chmod 0 pg_ident.conf pg_hba.conf")?;
    require_any_of(&cluster.pgraft(a, "config show --diff work_mem")?, &["a restart would fail"])?;
    require_any_of(&cluster.pgraft(a, "config show --diff pg_ident")?, &["cannot be read"])?;
    cluster.shell(b, "chmod 600 pg_ident.conf pg_hba.conf")?;

    // A file as from Windows, with a byte order mark and CRLF. `pg_ident` gets only a comment.
    let rules =
        tools::write(cluster, "rules", &format!("\u{feff}{LOCAL}{NETWORK}").replace('\n', "\r\n"))?;
    cluster.pgraft(a, &format!("config set --hba {rules} pg_ident=#"))?;
    require_any_of(&cluster.pgraft(a, "config show --diff pg_hba")?, &[SAME])?;
    cluster.pgraft(a, "config rollback")?;
    // The rollback must have brought back the rule for x, or `grep` fails. Then remove it.
    cluster.shell(b, "grep ' x ' pg_hba.conf; sed -i '/ x /d' pg_hba.conf").map(drop)
}

/// Two servers have equal `pg_hba.conf` files, which include different lists of users. The diff
/// must show the missing reload, and then the difference.
fn check_diff_of_included_rules(cluster: &mut Cluster<'_>, [a, c]: [u64; 2]) -> Result<(), String> {
    let diff = |it: &Cluster<'_>| it.pgraft(a, "config show --diff pg_hba");
    for node in [a, c] {
        let rule = "echo host all @banned ::1/128 reject >> pg_hba.conf";
        cluster.shell(node, &format!("echo user_{node} > banned; {rule}"))?;
    }
    let stale = format!("changed on n{c} since its last reload");
    require_any_of(&diff(cluster)?, &[&stale])?;
    cluster.sql(c, "SELECT pg_reload_conf()")?;
    let said =
        cluster.wait_for("the reload", |it| diff(it).ok().filter(|it| !it.contains(&stale)))?;
    require_any_of(&said, &[&format!("host all user_{c} ::1")])?;
    [a, c].iter().try_for_each(|it| cluster.shell(*it, "sed -i /@banned/d pg_hba.conf").map(drop))
}

/// Tests `config edit`, the import of Patroni's settings, and `config history`.
fn check_edit_and_import(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let edit = |editor: &str| {
        run(cluster
            .pgraft_command(node, "config edit")
            .env("VISUAL", editor)
            .env("TMPDIR", &cluster.folder))
    };
    // The editors change nothing, insert a line without a value, and change `work_mem`.
    require_any_of(&edit("true")?, &["nothing has changed"])?;
    require_any_of(&require_refusal(edit("sed -i 1ijit"))?, &["Your text is in"])?;
    edit("sed -i s/5MB/7MB/")?;
    wait_for_setting(cluster, "work_mem", "7MB")?;
    // The import must name what it leaves out: Patroni's `ttl`, and an obsolete setting.
    let parameters = r#"{"jit": false, "wal_log_hints": "on", "wal_keep_segments": 8}"#;
    let text = format!(r#"{{"ttl": 30, "postgresql": {{"parameters": {parameters}}}}}"#);
    let file = tools::write(cluster, "patroni.dynamic.json", &text)?;
    let said = cluster.pgraft(node, &format!("config import {file}"))?;
    ["ttl", "wal_keep_segments"].iter().try_for_each(|it| require_any_of(&said, &[it]))?;
    wait_for_setting(cluster, "jit", "off")?;
    require_any_of(&cluster.pgraft(node, "config history")?, &["accepted  work_mem = '7MB'\n"])
}

/// Settings can contain secrets, so only superusers may read or change them through SQL.
fn check_privileges(cluster: &mut Cluster<'_>, a: u64) -> Result<(), String> {
    let grant = "GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO pgraft_admin, pgraft_writer";
    cluster.sql(a, &format!("CREATE EXTENSION pgraft; {grant}"))?;
    cluster.sql(a, "SELECT pgraft_config_set('app.key', 'sesame')")?;
    // The superuser sees the secret in the Raft log, but `pgraft_admin` must not.
    let log = "SELECT count(*) FROM pgraft_get_log(1, 9999) WHERE command::text ~ 'sesame'";
    cluster.wait_for_sql(a, log, "1")?;
    cluster.wait_for_sql(a, &format!("SET ROLE pgraft_admin; {log}"), "0")?;
    for function in
        ["pgraft_machine_rows('pgraft-failover')", "pgraft_call('pgraft-failover', '{}'::jsonb)"]
    {
        let why =
            require_refusal(cluster.sql(a, &format!("SET ROLE pgraft_admin; SELECT {function}")))?;
        // A misspelled function would be refused too, and prove nothing.
        require(!why.contains("does not exist"), &why)?;
    }
    for statement in [
        "SELECT pgraft_config_reset('app.key')",
        "SELECT pgraft_config_rollback()",
        "TABLE pgraft.config",
        "TABLE pgraft.config_diff",
        "TABLE pgraft.config_history",
        r#"SELECT pgraft_query('pgraft-failover', '{"version": 1}'::jsonb)"#,
        r#"SELECT pgraft_query('pgraft-failover', '"whole"'::jsonb)"#,
    ] {
        require_refusal(cluster.sql(a, &format!("SET ROLE pgraft_writer; {statement}")))?;
        let why = require_refusal(cluster.sql(a, &format!("SET ROLE pgraft_admin; {statement}")))?;
        require_any_of(&why, &["only superusers"])?;
        require(!cluster.sql(a, statement)?.is_empty(), &format!("no rows: {statement}"))?;
    }
    wait_for_setting(cluster, "app.key", "sesame")
}

/// Settings that must be refused, each with a part of the expected message.
const BAD_SETTINGS: [(&str, &str); 30] = [
    ("work_mme=8MB", "unrecognized configuration parameter \"work_mme\""),
    ("work_mem=8mb", "Valid units"),
    ("statement_timeout=5GB", "Valid units"),
    ("work_mem=1kB", "outside the valid range"),
    ("jit=maybe", "Boolean"),
    ("wal_level=logic", "Available values"),
    ("timezone=Europe/Olso", "Europe/Olso"),
    ("lc_time=xx_YY", "xx_YY"),
    ("block_size=4096", "cannot be changed"),
    ("fsync=off", "always sets fsync"),
    ("hot_standby=off", "standbys cannot"),
    ("hot_standby=f", "standbys cannot"),
    ("data_directory=/tmp", "its own"),
    ("include=more.conf", "not a setting"),
    ("jit\nfsync=off", "not the name"),
    ("max_connections=2", "reserved_connections"),
    ("max_connections=0x3", "reserved_connections"),
    ("pgraft.request_timeout=soon", "soon"),
    ("session_preload_libraries=absent", "absent"),
    ("pg_hba=local all all reject\nhost all all all reject", "cannot log in"),
    ("pg_hba=local all all trust", "replication"),
    ("pg_hba=local all all trsut", "line 1 of pg_hba"),
    ("pg_hba=# nobody", "no rules"),
    ("shared_buffers=10TB", "outside the valid range"),
    ("shared_buffers=7TB", "shared memory"),
    ("shared_preload_libraries=absent", "absent"),
    ("ssl=on|ssl_cert_file=absent.crt", "absent.crt"),
    ("superuser_reserved_connections=500", "max_connections"),
    ("logging_collector=on|log_directory=/proc/absent", "/proc/absent"),
    ("unix_socket_group=absent", "Unix-domain"),
];

/// Tries settings with which PostgreSQL would not work. Each must be refused, or stop the rolling
/// restart, before it harms the primary.
pub(super) fn bad_values(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = bootstrap_configurable(cluster)?;
    let epoch = cluster.overview_on(a).epoch;
    // Only `b`, on which the trials run, may restart or get a file with the settings.
    for (pairs, words) in BAD_SETTINGS {
        let why = cluster
            .forbid_starts(&[POSTGRES], &[a, c], |it| require_refusal(set_config(it, a, pairs)))?;
        cluster.record_event(why.trim());
        require_any_of(&why, &[words])?;
        cluster.wait_until_stable()?;
    }
    [a, c]
        .iter()
        .try_for_each(|it| cluster.shell(*it, "test ! -e pgraft.cluster.conf").map(drop))?;
    wait_for_equal_settings(cluster)?;

    // `ALTER SYSTEM` would hide the bad value on `b`, so the trial must move to `c`.
    cluster.sql(b, "ALTER SYSTEM SET shared_buffers = '16MB'")?;
    require_any_of(
        &require_refusal(set_config(cluster, a, "shared_buffers=7TB"))?,
        &[&format!("on n{c}")],
    )?;
    cluster.wait_until_stable()?;

    // Only `b` has the library, so the trial passes. The rolling restart must then be refused
    // before any server stops.
    let library = "cp \"$(pg_config --pkglibdir)/auto_explain.so\" ../own.so";
    cluster.shell(b, library)?;
    set_config(cluster, a, "shared_preload_libraries=../own.so")?;
    let restart = |it: &mut Cluster<'_>| it.pgraft(a, "failover restart --pending");
    let why = cluster.forbid_starts(&[POSTGRES], &all, |it| require_refusal(restart(it)))?;
    require_any_of(&why, &["own.so is missing"])?;
    // Now `a` and `c` have a file of that name, which is no library. Only a start shows that, so
    // standbys may restart, but the command must fail before it reaches the primary.
    [a, c].iter().try_for_each(|node| cluster.shell(*node, "echo x > ../own.so").map(drop))?;
    require_any_of(
        &cluster.forbid_starts(&[POSTGRES], &[a], |it| require_refusal(restart(it)))?,
        &["own.so"],
    )?;
    require(
        cluster.wait_until_stable()? == a && cluster.overview_on(a).epoch == epoch,
        "the primary has changed",
    )
    .map_err(cluster.note_stall())?;
    cluster.wait_for_status_text(a, "settings have failed")?;
    [a, c].iter().try_for_each(|node| cluster.shell(*node, library).map(drop))?;
    cluster.forbid_starts(&[PG_REWIND, PG_BASEBACKUP], &all, restart)?;
    // The two further cases are the hidden value and the library.
    cluster.add_to_report(format!("{} bad values", BAD_SETTINGS.len() + 2));
    wait_for_equal_settings(cluster)
}
