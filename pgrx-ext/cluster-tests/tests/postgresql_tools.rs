//! Runs PostgreSQL's tools for backups and replication on servers with a node, and starts nodes in
//! unusual folders.
#![allow(clippy::unwrap_used, reason = "a statement that fails fails the test")]

use std::fs::{self, Metadata, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft_cluster_tests::{Installation, Server, Setting, Sql, free_ports, until};

/// Values of `pgraft.data_dir`.
const INSIDE: &str = "pgraft";
const OUTSIDE: &str = "../node";
const WARNING: &str = "this server replicates, and pgraft.data_dir is among the files";

/// The folder that contains the data directory and the socket of a server.
fn home(server: &Server) -> PathBuf {
    server.data().parent().unwrap().to_owned()
}

/// Gives a server a node that is the only member of its cluster.
fn configure(server: &Server, data_dir: &str) {
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    server.configure(&[
        ("unix_socket_directories", home(server).to_str().unwrap()),
        ("shared_preload_libraries", "pgraft"),
        ("pgraft.name", "node1"),
        ("pgraft.listen_address", &address),
        ("pgraft.initial_cluster", &format!("node1={address}")),
        ("pgraft.data_dir", data_dir),
        ("pgraft.election_timeout", "500"),
    ]);
}

fn create(installation: &Installation, data_dir: &str, settings: &[Setting<'_>]) -> Server {
    let server = Server::create(installation, data_dir, settings);
    configure(&server, data_dir);
    // The template can contain compiled modules.
    let _absent = fs::rename(server.data().join(INSIDE), server.data().join(data_dir));
    server
}

/// Starts a server, and waits until its node answers.
fn start(installation: &Installation, server: &mut Server) -> Sql {
    server.start(installation);
    let mut sql = server.connect();
    // A standby has the extension from its primary.
    let _read_only = sql.run("CREATE EXTENSION IF NOT EXISTS pgraft");
    until(&format!("the node of {} answers", server.name), || sql.get("key").ok());
    sql
}

/// Runs a program that must succeed without a warning. Returns its output.
fn run_quietly(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.is_empty(), "{command:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Reads a key with the program `pgraft`, which is given the server's data directory.
fn get_with_program(installation: &Installation, server: &Server) -> String {
    let mut pgraft = installation.command("pgraft");
    pgraft.arg("--socket").arg(server.data().join("pgraft.sock"));
    run_quietly(pgraft.args(["kv", "get", "key"])).trim_end().to_owned()
}

/// Makes a standby with `pg_basebackup`.
fn base_backup(installation: &Installation, primary: &Server) -> Server {
    let standby = Server::create(installation, "standby", &[]);
    fs::remove_dir_all(standby.data()).unwrap();
    let mut backup = installation.command("pg_basebackup");
    backup.args(["--username=postgres", "--checkpoint=fast", "--no-sync", "--write-recovery-conf"]);
    run_quietly(backup.arg("--host").arg(home(primary)).arg("--pgdata").arg(standby.data()));
    standby
}

/// All files and folders below a folder.
fn files(folder: &Path) -> Vec<(PathBuf, Metadata)> {
    let mut found = Vec::new();
    for file in fs::read_dir(folder).unwrap().flatten() {
        let Ok(metadata) = file.metadata() else { continue };
        if metadata.is_dir() {
            found.extend(files(&file.path()));
        }
        found.push((file.path(), metadata));
    }
    found
}

fn is_root() -> bool {
    fs::metadata("/proc/self").unwrap().uid() == 0
}

/// Promotes a standby, kills the old primary, and rewinds it. Returns its session and both servers.
fn rewind(installation: &Installation, old_dir: &str, new_dir: &str) -> (Sql, [Server; 2]) {
    let settings = [("wal_log_hints", "on"), ("wal_keep_size", "64MB")];
    let mut old = create(installation, old_dir, &settings);
    let mut on_old = start(installation, &mut old);
    on_old.put("key", "value").unwrap();
    on_old.run("CREATE TABLE written AS SELECT 'before' AS place").unwrap();
    let mut new = base_backup(installation, &old);
    let _not_copied = fs::remove_dir_all(new.data().join(INSIDE));
    installation.folder(&new.data().join(new_dir));
    installation.copy(&old.data().join(old_dir).join("code"), &new.data().join(new_dir));
    configure(&new, new_dir);
    // Earlier versions left this socket when they were killed.
    drop(UnixListener::bind(new.data().join("pgraft.sock")).unwrap());
    let mut on_new = start(installation, &mut new);
    assert_eq!(new.log().matches(WARNING).count(), usize::from(new_dir == INSIDE));
    assert!(on_new.one::<bool>("SELECT pg_promote()").unwrap());
    on_old.run("INSERT INTO written VALUES ('old')").unwrap();
    old.kill();
    on_new.run("INSERT INTO written VALUES ('new'); CHECKPOINT").unwrap();

    let own_settings = fs::read(old.data().join("postgresql.conf")).unwrap();
    let source = format!("--source-server=host={} user=postgres", home(&new).display());
    let mut rewind = installation.command("pg_rewind");
    rewind.args(["--no-sync", "--write-recovery-conf", &source, "--target-pgdata"]);
    let output = rewind.arg(old.data()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    fs::write(old.data().join("postgresql.conf"), own_settings).unwrap();
    old.start(installation);
    let mut sql = old.connect();
    until("the old primary has the rows of the new one", || {
        let rows = sql.one::<String>("SELECT string_agg(place, ' ' ORDER BY place) FROM written");
        (rows.ok()? == "before new").then_some(())
    });
    (sql, [old, new])
}

#[test]
fn a_rewound_server_keeps_a_node_that_is_outside() {
    let installation = Installation::default_major();
    let (mut sql, [old, new]) = rewind(&installation, OUTSIDE, OUTSIDE);
    assert_eq!(until("the node answers", || sql.get("key").ok()).as_deref(), Some("value"));
    assert_eq!(get_with_program(&installation, &old), "value");
    for server in [old, new] {
        for (path, file) in files(&server.data()) {
            let is_ours = path.file_name().unwrap().to_string_lossy().contains("pgraft");
            assert!(!is_ours && (file.is_file() || file.is_dir()), "{}", path.display());
        }
        assert!(!server.log().contains(WARNING));
    }
}

#[test]
fn a_server_with_its_node_inside_can_be_rewound() {
    let installation = Installation::default_major();
    let (_, servers) = rewind(&installation, INSIDE, INSIDE);
    servers[0].wait_logged("is a copy");
    drop(servers);
    // pg_rewind removes the folder of the killed node, because the source has none.
    rewind(&installation, INSIDE, OUTSIDE);
}

#[test]
fn a_server_that_is_copied_with_its_node_says_so_once() {
    let installation = Installation::default_major();
    let mut server = create(&installation, "a-folder-whose-name-is-longer-than-the-default", &[]);
    start(&installation, &mut server).put("key", "value").unwrap();
    assert_eq!(get_with_program(&installation, &server), "value");
    assert!(!server.log().contains(WARNING));
    for _ in 0..2 {
        base_backup(&installation, &server);
        assert_eq!(server.log().matches(WARNING).count(), 1);
    }
    assert!(server.log().contains("move the folder out of the data directory"));
}

#[test]
fn a_node_in_a_tablespace_counts_as_inside() {
    let installation = Installation::default_major();
    let mut server = create(&installation, OUTSIDE, &[]);
    let mut sql = start(&installation, &mut server);
    sql.run(&format!("CREATE TABLESPACE other LOCATION '{}/node'", home(&server).display()))
        .unwrap();
    server.kill();
    start(&installation, &mut server).put("key", "value").unwrap();
    assert_eq!(get_with_program(&installation, &server), "value");
    assert!(!home(&server).join("node/pgraft.sock").exists());
}

#[test]
fn a_member_of_the_group_can_make_a_backup_with_tar() {
    let installation = Installation::default_major();
    let mut server = Server::create(&installation, "group", &[]);
    configure(&server, OUTSIDE);
    let settings = fs::read(server.data().join("postgresql.conf")).unwrap();
    fs::remove_dir_all(server.data()).unwrap();
    let mut initdb = installation.command("initdb");
    initdb.args(["--allow-group-access", "--auth=trust", "--username=postgres", "--no-sync"]);
    run_quietly(initdb.args(["--locale=C", "--wal-segsize=1"]).arg(server.data()));
    fs::write(server.data().join("postgresql.conf"), settings).unwrap();
    for data_dir in [OUTSIDE, INSIDE] {
        // Earlier versions gave their folder this mode.
        let folder = server.data().join(data_dir);
        let _same_or_absent = fs::rename(server.data().join(OUTSIDE), &folder);
        let _absent = fs::set_permissions(&folder, Permissions::from_mode(0o700));
        server.configure(&[("pgraft.data_dir", data_dir)]);
        start(&installation, &mut server).put("key", "value").unwrap();
        // Otherwise tar could report that a file has changed.
        server.suspend();
        for (path, file) in files(&server.data()) {
            let is_readable = file.mode() & 0o040 != 0 || path.ends_with("pgraft.sock");
            assert!(is_readable, "{}", path.display());
        }
        let mut tar = Command::new("tar");
        if is_root() {
            tar.uid(65533).gid(fs::metadata(server.data()).unwrap().gid());
        }
        if data_dir == INSIDE {
            tar.arg("--warning=no-file-ignored");
        }
        let archive = run_quietly(tar.args(["--create", "."]).current_dir(server.data()));
        assert_eq!(archive.contains("./pgraft/raft.db"), data_dir == INSIDE);
        server.resume();
        server.stop();
    }
}

#[test]
#[ignore = "needs pgBackRest; scripts/test --promises runs it"]
fn pgbackrest_backs_up_and_restores() {
    let installation = Installation::default_major();
    let file = pgraft_servers::tools().join("pgbackrest/pgbackrest").display().to_string();
    for data_dir in [OUTSIDE, INSIDE] {
        let mut server = create(&installation, data_dir, &[]);
        let (home, data) = (home(&server).display().to_string(), server.data());
        let settings = format!(
            "[global]\nrepo1-path={home}/backups\nrepo1-retention-full=1\nlock-path={home}\n\
             log-level-file=off\ncompress-type=none\nstart-fast=y\nspool-path={home}\n\
             [main]\npg1-path={home}/data\npg1-socket-path={home}\npg1-user=postgres\n"
        );
        fs::write(format!("{home}/pgbackrest.conf"), settings).unwrap();
        let program = format!("{file} --config={home}/pgbackrest.conf --stanza=main");
        let archive = format!("env --unset=LD_LIBRARY_PATH {program} archive-push %p");
        server.configure(&[("archive_mode", "on"), ("archive_command", &archive)]);
        let pgbackrest = |command: &str| {
            let mut shell = installation.command("/bin/sh");
            shell.env_remove("LD_LIBRARY_PATH").args(["-c", &format!("{program} {command}")]);
            assert_eq!(run_quietly(&mut shell), "", "warnings of {command}");
        };
        let mut sql = start(&installation, &mut server);
        sql.put("key", "value").unwrap();
        sql.run("CREATE TABLE written AS SELECT 'before' AS place").unwrap();
        pgbackrest("stanza-create");
        pgbackrest("backup --type=full");
        assert_eq!(server.log().matches(WARNING).count(), usize::from(data_dir == INSIDE));
        server.kill();
        fs::rename(&data, data.with_extension("lost")).unwrap();
        pgbackrest("restore");
        server.start(&installation);
        let mut sql = server.connect();
        assert_eq!(sql.one::<String>("SELECT place FROM written").unwrap(), "before");
        if data_dir == INSIDE {
            server.wait_logged("is a copy");
        } else {
            assert_eq!(until("the node answers", || sql.get("key").ok()).unwrap(), "value");
        }
    }
}

#[test]
fn a_node_works_in_every_folder_that_postgresql_would_accept() {
    let installation = Installation::default_major();
    let mut server = create(&installation, OUTSIDE, &[]);
    start(&installation, &mut server);
    server.stop();
    let home = home(&server);
    let make = |name: &str, mode: u32| {
        let folder = home.join(name);
        fs::create_dir_all(folder.parent().unwrap()).unwrap();
        installation.folder(&folder);
        installation.copy(&home.join("node/code"), &folder);
        fs::create_dir(folder.join("lost+found")).unwrap();
        fs::set_permissions(folder.join("lost+found"), Permissions::from_mode(0o700)).unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(mode)).unwrap();
        folder
    };
    symlink(make("it's a földer?a=%20#", 0o755), home.join("link")).unwrap();
    let long = vec!["x".repeat(200); 4].join("/");
    let mut folders = vec![(home.join("link"), 0o700), (make(&long, 0o2750), 0o2750)];
    if is_root() {
        // A volume in Kubernetes belongs to root.
        let volume = make("volume", 0o700);
        chown(&volume, Some(0), None).unwrap();
        fs::set_permissions(&volume, Permissions::from_mode(0o2775)).unwrap();
        folders.push((volume, 0o2775));
    } else {
        pgraft_servers::report_skip("files of other users need root");
    }
    for (folder, mode) in folders {
        server.configure(&[("pgraft.data_dir", folder.to_str().unwrap())]);
        let mut sql = start(&installation, &mut server);
        sql.put("key", "value").unwrap();
        server.kill();
        start(&installation, &mut server);
        assert_eq!(get_with_program(&installation, &server), "value");
        assert_eq!(fs::metadata(&folder).unwrap().mode() & 0o7777, mode);
        assert_eq!(fs::metadata(folder.join("raft.db")).unwrap().mode() & 0o027, 0);
        server.stop();
    }
}
