//! Tests how a server starts with and without `pgraft run`, and what it reports to this program.
//! The tests take its place.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

#[macro_use]
mod majors;

use std::fs;
use std::process::Command;

use pgraft_cluster_tests::{Fenced, Installation, Server, Sql, until};
use pgraft_run_types::fence::{MARKER, VARIABLE};
use pgraft_run_types::{Lsn, Timeline};
use pgraft_servers::Process;

test_each_major!(check);

fn check(major: u32) {
    let installation = Installation::of(major);
    let server = Server::create(&installation, "server", &[("shared_preload_libraries", "pgraft")]);
    fs::write(server.data().join(MARKER), "").unwrap();
    a_wrong_variable_is_refused(&installation, &server);
    only_pgraft_run_starts_the_server(&installation, &server);
    let mut fenced = Fenced::start(&installation, &server, true);
    let mut sql = server.connect();
    programs_inherit_nothing(&mut sql);
    a_backup_starts_as_an_ordinary_server(&installation, &server);
    let flushed = a_primary_reports(&mut fenced, &mut sql);
    fenced.stop();
    a_standby_reports(&installation, &server, flushed);
    server.assert_never_crashed();
}

/// Returns the log of a server that must end by itself.
fn refused(command: &mut Command, server: &Server) -> String {
    let before = server.log().len();
    Process::start(command, &server.log_path()).unwrap().wait();
    server.log()[before..].to_owned()
}

fn a_wrong_variable_is_refused(installation: &Installation, server: &Server) {
    for (value, message) in [
        (r#"{"version": 99}"#, "has version 99 of the fence"),
        (r#"{"version": 1, "memory": 900, "socket": 901}"#, "Bad file descriptor"),
        ("yes", "the variable PGRAFT_INHERITED is \"yes\""),
    ] {
        let log = refused(server.command(installation).env(VARIABLE, value), server);
        assert!(log.contains("FATAL") && log.contains(message), "{log}");
    }
}

fn only_pgraft_run_starts_the_server(installation: &Installation, server: &Server) {
    let log = refused(&mut server.command(installation), server);
    assert!(log.contains("FATAL:  pgraft: this data directory belongs to a failover"), "{log}");
    assert!(log.contains("pgraft failover abandon"), "{log}");
    // From PostgreSQL 15 on, the second one loads the library.
    for setting in ["max_connections", "data_checksums"] {
        let output = server.command(installation).args(["-C", setting]).output().unwrap();
        assert!(output.status.success() && !output.stdout.is_empty(), "{output:?}");
    }
    // pg_upgrade starts a server in this way.
    let upgrade = Process::start(server.command(installation).arg("-b"), &server.log_path());
    let upgrade = upgrade.unwrap();
    drop(server.connect());
    assert!(upgrade.end(libc::SIGINT).success());
    assert!(server.data().join(MARKER).exists());
}

fn programs_inherit_nothing(sql: &mut Sql) {
    sql.run("CREATE TABLE output (line text)").unwrap();
    let mut output = |program: &str| {
        sql.run(&format!("TRUNCATE output; COPY output FROM PROGRAM '{program}'")).unwrap();
        sql.one::<String>("SELECT string_agg(line, ' ') FROM output").unwrap()
    };
    assert!(!output("env | cut -d= -f1").contains(VARIABLE));
    // The session closes an end of the pipe meanwhile, which `ls` reports with exit code 1.
    let of_session = "ls -l /proc/$PPID/fd || [ $? = 1 ]";
    assert!(!output(of_session).contains("fence-memory"));
    // The numbers of all connected datagram sockets. The session has only the inherited one.
    let unix = output("cat /proc/net/unix | grep \" 0002 03 \" | awk \"{ print \\$7 }\"");
    let has_socket = |list: String| unix.split(' ').any(|id| list.contains(&format!("[{id}]")));
    assert!(has_socket(output(of_session)));
    assert!(!has_socket(output("ls -l /proc/self/fd")));
}

fn a_backup_starts_as_an_ordinary_server(installation: &Installation, server: &Server) {
    let mut backup = Server::create(installation, "backup", &[]);
    fs::remove_dir_all(backup.data()).unwrap();
    let mut command = installation.command("pg_basebackup");
    command.args(["--checkpoint=fast", "--no-sync", "--username=postgres", "--host"]);
    let status = command.arg(server.socket_folder()).arg("--pgdata").arg(backup.data()).status();
    assert!(status.unwrap().success() && backup.data().join(MARKER).exists());
    backup.configure(&[("unix_socket_directories", backup.socket_folder().to_str().unwrap())]);
    // Barman leaves the first file, and does not change the second.
    fs::write(backup.data().join(".barman-recover.info"), "").unwrap();
    let shared = backup.data().join("pgraft.cluster.conf");
    fs::write(&shared, "archive_command = 'true'\narchive_mode = 'on'\n").unwrap();
    backup.configure(&[("include", "pgraft.cluster.conf")]);
    backup.start(installation);
    let command = backup.connect().one::<String>("SELECT current_setting('archive_command')");
    assert_eq!(command.unwrap(), "false");
    assert_eq!(
        fs::read_to_string(shared).unwrap(),
        "archive_command = 'false'\narchive_mode = 'on'\n"
    );
    assert!(!backup.connect().one::<bool>("SELECT pg_is_in_recovery()").unwrap());
    assert!(!backup.data().join(MARKER).exists());
}

/// Returns a position that the server has flushed.
fn a_primary_reports(fenced: &mut Fenced, sql: &mut Sql) -> u64 {
    let position = |sql: &mut Sql| {
        let number = sql.one::<i64>("SELECT (pg_current_wal_flush_lsn() - '0/0')::bigint");
        number.unwrap().unsigned_abs()
    };
    let before = position(sql);
    let report = fenced.ask(true);
    assert!((before..=position(sql)).contains(&report.flushed.0), "{report:?}");
    assert!(!report.in_recovery && !report.paused && report.inserted >= report.flushed);
    let is_reporter = |pid: &u32| {
        let title = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        title.contains("pgraft reporter")
    };
    let reporter = fenced.process.children().into_iter().find(is_reporter).unwrap();
    assert!(
        Command::new("sh").args(["-c", &format!("kill {reporter}")]).status().unwrap().success()
    );
    until("the worker ends", || (!is_reporter(&reporter)).then_some(()));
    assert!(fenced.ask(false).flushed >= Lsn(before), "another worker answers");
    before
}

fn a_standby_reports(installation: &Installation, server: &Server, flushed: u64) {
    fs::write(server.data().join("standby.signal"), "").unwrap();
    server.configure(&[("hot_standby", "off")]);
    let mut fenced = Fenced::start(installation, server, true);
    let report = until("the WAL is replayed", || {
        Some(fenced.ask(false)).filter(|report| report.replayed >= Lsn(flushed))
    });
    assert!(report.in_recovery && server.try_connect("postgres").is_err());
    assert_eq!(
        (report.timeline, report.inserted, report.flushed),
        (Timeline(1), Lsn::INVALID, Lsn::INVALID)
    );
    fenced.stop();

    server.configure(&[("hot_standby", "on")]);
    let mut fenced = Fenced::start(installation, server, true);
    let mut sql = server.connect();
    sql.run("SELECT pg_wal_replay_pause()").unwrap();
    assert!(fenced.ask(false).paused);
    assert!(!fenced.ask(true).paused);
    sql.run("SELECT pg_promote()").unwrap();
    assert!(!fenced.ask(false).in_recovery);
    let children = fenced.process.children();
    fenced.process.end(libc::SIGKILL);
    until("all processes end with the postmaster", || {
        let runs = |pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| !it.is_empty());
        (!children.iter().any(runs)).then_some(())
    });
}
