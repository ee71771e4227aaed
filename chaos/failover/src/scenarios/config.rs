//! The settings for the whole cluster.

use pgraft_servers::run;

use super::{begin_three, refusal, require, require_words, tools};
use crate::cluster::{CALM_FAILOVER_AFTER, COPY, Cluster, POSTGRES, REWIND};

const SAME: &str = "these servers have the same value";
pub(super) const NETWORK: &str = "host all all samenet trust\n";
pub(super) const LOCAL: &str = "local all all trust\nlocal replication all trust\n";

/// Lets the files decide about `shared_buffers` and the rules.
pub(super) fn begin(cluster: &mut Cluster<'_>) -> Result<[u64; 3], String> {
    cluster.failover_after = cluster.failover_after.or(Some(CALM_FAILOVER_AFTER));
    cluster.members.values_mut().for_each(|it| it.settings.extend(["shared_buffers", "hba_file"]));
    cluster.site.installation.copy_template(&cluster.members[&1].pgdata);
    let own = "echo shared_buffers = 16MB >> postgresql.conf";
    cluster.shell(1, &format!("echo '{LOCAL}{NETWORK}' > pg_hba.conf; {own}; sync -f ."))?;
    let all = begin_three(cluster)?;
    cluster.slow_clients_down();
    Ok(all)
}

/// The pairs are separated by `|`.
pub(super) fn set(cluster: &mut Cluster<'_>, node: u64, pairs: &str) -> Result<String, String> {
    cluster.event(&format!("on n{node}: config set {pairs:?}"));
    let output = cluster.pgraft_command(node, "config set").args(pairs.split('|')).output();
    let output = output.map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

pub(super) fn all_show(cluster: &mut Cluster<'_>, name: &str, value: &str) -> Result<(), String> {
    let show = format!("SHOW {name}");
    cluster.servers().into_iter().try_for_each(|node| cluster.wait_for_sql(node, &show, value))
}

/// Only the folders of the sockets differ.
pub(super) fn all_agree(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let mut text = String::new();
    let agreed = cluster.wait("the servers agree", |it| {
        text = it.pgraft(1, "config show --diff").ok()?;
        text.lines().skip(1).all(|line| line.starts_with("unix_socket_dir")).then_some(())
    });
    agreed.map_err(|why| format!("{text}{why}"))
}

pub(super) fn shared(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = begin(cluster)?;
    cluster.shell(a, "! grep pgraft.cluster *.conf")?;
    let odd = "it's \\ a \"text\" # größer\nfsync = off\r\n'";
    cluster.without(&[POSTGRES], &all, |cluster| {
        set(cluster, b, &format!("Work_Mem=5MB|app.text={odd}"))?;
        all_show(cluster, "work_mem", "5MB")?;
        all_show(cluster, "app.text", odd)?;
        order(cluster, all)?;
        editing(cluster, a)?;
        privileges(cluster, a)
    })?;
    unusable_files(cluster, all)?;

    // A server that was down or is copied gets the version. Alone, it starts with the last one.
    set(cluster, a, "shared_buffers=20MB")?;
    cluster.stop(c)?;
    require_words(&refusal(set(cluster, a, "wal_buffers=1MB"))?, &["would stop the commits"])?;
    require_words(&set(cluster, a, "work_mem=9MB")?, &[&format!("not yet reached n{c}")])?;
    let silent = format!("n{c}: it cannot be reached");
    require_words(&cluster.pgraft(a, "config show --diff work_mem")?, &["9MB", &silent])?;
    require_words(&cluster.pgraft(a, "config show --diff work_mem --json")?, &["be reached"])?;
    cluster.recover()?;
    all_show(cluster, "work_mem", "9MB")?;
    cluster.stop(b)?;
    cluster.shell(b, "rm -r ./*")?;
    cluster.recover()?;
    cluster.kill(&all);
    cluster.shell(a, "rm pgraft.cluster.conf")?;
    cluster.start(a)?;
    let local = format!("host={}", cluster.members[&a].home.display());
    let mut session = cluster.wait("it starts alone", |it| it.login.connect(&local).ok())?;
    require_words(&session.ask("SHOW shared_buffers")?, &["20MB"])?;
    cluster.recover()?;
    all_show(cluster, "shared_buffers", "20MB")?;
    all_agree(cluster)
}

/// The commands fail at once, and the standby goes on.
fn unusable_files(cluster: &mut Cluster<'_>, [a, b, _]: [u64; 3]) -> Result<(), String> {
    cluster.shell(b, "sed -i '1i one two three' postgresql.conf")?;
    require_words(&refusal(set(cluster, a, "work_mem=3MB"))?, &["syntax error"])?;
    let changed = "sed '1d; $a jit = on' postgresql.conf > new; chmod 400 new";
    cluster.shell(b, &format!("{changed}; mv new postgresql.conf"))?;
    require_words(&refusal(set(cluster, a, "work_mem=3MB"))?, &["make this its last line"])?;
    cluster.stop(b)?;
    cluster.recover()?;
    cluster.shell(b, "chmod 600 postgresql.conf").map(drop)
}

/// The cluster outranks `postgresql.conf`, and `ALTER SYSTEM` outranks the cluster.
fn order(cluster: &mut Cluster<'_>, [a, b, c]: [u64; 3]) -> Result<(), String> {
    let anew = "sed -i /pgraft.cluster/d postgresql.conf; echo work_mem = 1MB >> postgresql.conf";
    cluster.shell(b, &format!("{anew}; echo 'host all x ::1/128 reject' >> pg_hba.conf"))?;
    cluster.until("the line is back", |it| it.log(b, 0).contains("in its last line again"))?;
    cluster.sql(c, "ALTER SYSTEM SET work_mem = '6MB'; SELECT pg_reload_conf()")?;
    let diff = cluster.pgraft(a, "config show --diff")?;
    let diff = Vec::from_iter(diff.split_whitespace()).join(" ");
    for words in [&format!("n{b} 5MB cluster"), &format!("n{c} 6MB ALTER SYSTEM"), "x ::1/128"] {
        require_words(&diff, &[words])?;
    }
    cluster.sql(c, "ALTER SYSTEM RESET work_mem; SELECT pg_reload_conf()")?;

    // The session of `pgraft run` has its own values for these settings.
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
        cluster.until(&format!("{name} is {shown}"), |it| is_shown(it))?;
        cluster.shell(c, &format!("echo {name} = {of_role} >> postgresql.auto.conf"))?;
        require(is_shown(cluster), &format!("{name} has changed without a reload"))?;
        cluster.shell(c, &format!("sed -i /{name}/d postgresql.auto.conf"))?;
        cluster.sql(c, "SELECT pg_reload_conf()")?;
        cluster.sql(a, &format!("ALTER ROLE ALL RESET \"{name}\""))?;
    }

    compares_rules_in_force(cluster, [a, c])?;
    cluster.shell(b, "chmod 0 pg_ident.conf pg_hba.conf")?;
    require_words(&cluster.pgraft(a, "config show --diff work_mem")?, &["a restart would fail"])?;
    require_words(&cluster.pgraft(a, "config show --diff pg_ident")?, &["cannot be read"])?;
    cluster.shell(b, "chmod 600 pg_ident.conf pg_hba.conf")?;

    let rules =
        tools::write(cluster, "rules", &format!("\u{feff}{LOCAL}{NETWORK}").replace('\n', "\r\n"))?;
    cluster.pgraft(a, &format!("config set --hba {rules} pg_ident=#"))?;
    require_words(&cluster.pgraft(a, "config show --diff pg_hba")?, &[SAME])?;
    cluster.pgraft(a, "config rollback")?;
    cluster.shell(b, "grep ' x ' pg_hba.conf; sed -i '/ x /d' pg_hba.conf").map(drop)
}

/// The files `pg_hba.conf` of these two servers stay equal.
fn compares_rules_in_force(cluster: &mut Cluster<'_>, [a, c]: [u64; 2]) -> Result<(), String> {
    let diff = |it: &Cluster<'_>| it.pgraft(a, "config show --diff pg_hba");
    for node in [a, c] {
        let rule = "echo host all @banned ::1/128 reject >> pg_hba.conf";
        cluster.shell(node, &format!("echo user_{node} > banned; {rule}"))?;
    }
    let stale = format!("changed on n{c} since its last reload");
    require_words(&diff(cluster)?, &[&stale])?;
    cluster.sql(c, "SELECT pg_reload_conf()")?;
    let said = cluster.wait("the reload", |it| diff(it).ok().filter(|it| !it.contains(&stale)))?;
    require_words(&said, &[&format!("host all user_{c} ::1")])?;
    [a, c].iter().try_for_each(|it| cluster.shell(*it, "sed -i /@banned/d pg_hba.conf").map(drop))
}

fn editing(cluster: &mut Cluster<'_>, node: u64) -> Result<(), String> {
    let edit = |editor: &str| {
        run(cluster
            .pgraft_command(node, "config edit")
            .env("VISUAL", editor)
            .env("TMPDIR", &cluster.folder))
    };
    require_words(&edit("true")?, &["nothing has changed"])?;
    require_words(&refusal(edit("sed -i 1ijit"))?, &["Your text is in"])?;
    edit("sed -i s/5MB/7MB/")?;
    all_show(cluster, "work_mem", "7MB")?;
    let parameters = r#"{"jit": false, "wal_log_hints": "on", "wal_keep_segments": 8}"#;
    let text = format!(r#"{{"ttl": 30, "postgresql": {{"parameters": {parameters}}}}}"#);
    let file = tools::write(cluster, "patroni.dynamic.json", &text)?;
    let said = cluster.pgraft(node, &format!("config import {file}"))?;
    ["ttl", "wal_keep_segments"].iter().try_for_each(|it| require_words(&said, &[it]))?;
    all_show(cluster, "jit", "off")?;
    require_words(&cluster.pgraft(node, "config history")?, &["accepted  work_mem = '7MB'\n"])
}

fn privileges(cluster: &mut Cluster<'_>, a: u64) -> Result<(), String> {
    let grant = "GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO pgraft_admin, pgraft_writer";
    cluster.sql(a, &format!("CREATE EXTENSION pgraft; {grant}"))?;
    cluster.sql(a, "SELECT pgraft_config_set('app.key', 'sesame')")?;
    let log = "SELECT count(*) FROM pgraft_get_log(1, 9999) WHERE command::text ~ 'sesame'";
    cluster.wait_for_sql(a, log, "1")?;
    cluster.wait_for_sql(a, &format!("SET ROLE pgraft_admin; {log}"), "0")?;
    for function in
        ["pgraft_machine_rows('pgraft-failover')", "pgraft_call('pgraft-failover', '{}'::jsonb)"]
    {
        let why = refusal(cluster.sql(a, &format!("SET ROLE pgraft_admin; SELECT {function}")))?;
        require(!why.contains("does not exist"), &why)?;
    }
    for statement in [
        "SELECT pgraft_config_reset('app.key')",
        "SELECT pgraft_config_rollback()",
        "TABLE pgraft.config",
        "TABLE pgraft.config_diff",
        "TABLE pgraft.config_history",
        r#"SELECT pgraft_query('pgraft-failover', '{"version": 1}'::jsonb)"#,
    ] {
        refusal(cluster.sql(a, &format!("SET ROLE pgraft_writer; {statement}")))?;
        let why = refusal(cluster.sql(a, &format!("SET ROLE pgraft_admin; {statement}")))?;
        require_words(&why, &["only superusers"])?;
        require(!cluster.sql(a, statement)?.is_empty(), &format!("no rows: {statement}"))?;
    }
    all_show(cluster, "app.key", "sesame")
}

/// Each with words of its refusal.
const BAD: [(&str, &str); 30] = [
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

pub(super) fn bad_values(cluster: &mut Cluster<'_>) -> Result<(), String> {
    let all @ [a, b, c] = begin(cluster)?;
    let epoch = cluster.view(a).epoch;
    for (pairs, words) in BAD {
        let why = cluster.without(&[POSTGRES], &[a, c], |it| refusal(set(it, a, pairs)))?;
        cluster.event(why.trim());
        require_words(&why, &[words])?;
        cluster.settle()?;
    }
    [a, c]
        .iter()
        .try_for_each(|it| cluster.shell(*it, "test ! -e pgraft.cluster.conf").map(drop))?;
    all_agree(cluster)?;

    // A standby with a value of its own proves nothing.
    cluster.sql(b, "ALTER SYSTEM SET shared_buffers = '16MB'")?;
    require_words(&refusal(set(cluster, a, "shared_buffers=7TB"))?, &[&format!("on n{c}")])?;
    cluster.settle()?;

    // Only the standby that tries it has the library.
    let library = "cp \"$(pg_config --pkglibdir)/auto_explain.so\" ../own.so";
    cluster.shell(b, library)?;
    set(cluster, a, "shared_preload_libraries=../own.so")?;
    let restart = |it: &mut Cluster<'_>| it.pgraft(a, "failover restart --pending");
    let why = cluster.without(&[POSTGRES], &all, |it| refusal(restart(it)))?;
    require_words(&why, &["own.so is missing"])?;
    // Only a start shows that a file is no library.
    [a, c].iter().try_for_each(|node| cluster.shell(*node, "echo x > ../own.so").map(drop))?;
    require_words(&cluster.without(&[POSTGRES], &[a], |it| refusal(restart(it)))?, &["own.so"])?;
    require(cluster.settle()? == a && cluster.view(a).epoch == epoch, "the primary has changed")?;
    cluster.status_says(a, "settings have failed")?;
    [a, c].iter().try_for_each(|node| cluster.shell(*node, library).map(drop))?;
    cluster.without(&[REWIND, COPY], &all, restart)?;
    cluster.note(format!("{} bad values", BAD.len() + 2));
    all_agree(cluster)
}
