//! Follows docs/OPERATIONS.md with `pgraft node` processes.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use pgraft_servers::page::{self, Section};
use pgraft_servers::writer::Writer;

use crate::cluster::{Cluster, Node, wait_until};
use crate::survival::{assert_no_write_is_lost, write_keys};

const PAGE: &str = "docs/OPERATIONS.md";

/// A shell on the server of this node. Some commands of the page wait, so it has a time limit.
pub(crate) fn shell_on(node: &Node) -> Command {
    let programs = node.program.parent().unwrap().display();
    let mut bash = Command::new("timeout");
    bash.args(["60", "bash"]).env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
    bash.env("PGRAFT_SOCKET", node.socket()).env("PGRAFT_DATA_DIR", &node.dir);
    bash.current_dir(node.dir.parent().unwrap());
    bash
}

#[test]
fn after_the_loss_of_a_majority() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[1].put("key", "value").unwrap();
    cluster.converge();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let mut section = Section::of(&page::read(PAGE), "After the loss of a majority");
    section.replace("10.0.1.11:7001", &cluster.nodes[0].address);
    let data_dir = cluster.nodes[0].dir.display().to_string();
    section.replace("/var/lib/postgresql/17/main/pgraft", &data_dir);
    section.run(&mut shell_on(&cluster.nodes[0]));
    section.run(&mut shell_on(&cluster.nodes[0]));
    assert!(cluster.nodes[0].stop());
    section.run(&mut shell_on(&cluster.nodes[0]));
    cluster.boot(0);
    wait_until("the new cluster accepts changes", || cluster.nodes[0].put("new", "yes").is_ok());
    section.run(&mut shell_on(&cluster.nodes[0]));
    assert_eq!(cluster.nodes[0].get("key").unwrap().as_deref(), Some("value"));
}

#[test]
fn back_up_and_restore() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put("key", "value").unwrap();
    let writer = write_keys(&cluster, 0);
    wait_until("there are writes", || writer.count() > 50);
    let mut section = Section::of(&page::read(PAGE), "Back up and restore");
    let confirmed = writer.count();
    section.run(&mut shell_on(&cluster.nodes[1]));
    assert!(writer.count() > confirmed, "writes go on during the backup");
    let mut keys = writer.finish();
    keys.truncate(confirmed);
    cluster.nodes[0].put("key", "after the backup").unwrap();
    for node in &mut cluster.nodes {
        node.kill();
        fs::remove_dir_all(&node.dir).unwrap();
    }
    for (address, node) in
        ["10.0.1.11:7001", "10.0.1.12:7001", "10.0.1.13:7001"].iter().zip(&cluster.nodes)
    {
        section.replace(address, &node.address);
    }
    section.run(&mut shell_on(&cluster.nodes[0]));
    for at in [1, 2] {
        section.replace("--name node1", &format!("--name {}", cluster.nodes[at].name));
        section.repeat(&mut shell_on(&cluster.nodes[at]));
    }
    (0..3).for_each(|at| cluster.boot(at));
    cluster.leader();
    for node in &cluster.nodes {
        assert_eq!(node.get("key").unwrap().as_deref(), Some("value"));
    }
    assert_no_write_is_lost(&cluster, &keys);
}

/// The cluster grows from one member to five and shrinks to three while a client writes.
#[test]
fn add_remove_and_replace_servers() {
    let mut cluster = Cluster::start(1);
    let writer = write_keys(&cluster, 0);
    let mut section = Section::of(&page::read(PAGE), "Add, remove and replace servers");
    for id in 2..=5 {
        let at = cluster.start_joining_node();
        let Node { name, address, .. } = &cluster.nodes[at];
        section.replace("node4 10.0.1.14:7001", &format!("{name} {address}"));
        match id {
            2 => section.run(&mut shell_on(&cluster.nodes[0])),
            _ => section.repeat(&mut shell_on(&cluster.nodes[0])),
        }
        wait_until("the new member votes", || {
            cluster.nodes[0].role_of(id).as_deref() == Some("voter")
        });
    }
    section.run(&mut shell_on(&cluster.nodes[4]));
    section.run(&mut shell_on(&cluster.nodes[0]));
    assert_eq!(cluster.nodes[3].wait_for_end(), Some(3), "node 4 was removed");
    section.replace("remove 4", "remove 2");
    wait_until("node 4 is gone", || cluster.nodes[0].role_of(4).as_deref() == Some("gone"));
    section.repeat(&mut shell_on(&cluster.nodes[2]));
    assert_eq!(cluster.nodes[1].wait_for_end(), Some(3), "node 2 was removed");

    let before = writer.count();
    wait_until("writes go on", || writer.count() > before + 20);
    let keys = writer.finish();
    for at in [0, 2, 4] {
        for key in &keys {
            assert_eq!(cluster.nodes[at].get(key).unwrap().as_ref(), Some(key), "{key} is lost");
        }
    }
}

/// Copies the sources to `$tree`, increases the version number, and builds `pgraft`. The program
/// gets another name, because this build and that of the tests share their target folder.
const BUILD_NEXT: &str = r#"
mkdir --parents "$tree/programs"
git ls-files -z --cached --others --exclude-standard |
  tar --create --null --ignore-failed-read --files-from=- | tar --extract --directory "$tree"
target=$PWD/target
cd "$tree"
sed --in-place '0,/^version = /s/^version = .*/version = "1.0.99"/' Cargo.toml
sed --in-place '/^name = "pgraft/{n;s/.*/version = "1.0.99"/}' Cargo.lock
sed --in-place '/^\[\[bin\]\]/{n;s/.*/name = "pgraft-next"/}' node/Cargo.toml
unset ${!CARGO_PKG_@} ${!CARGO_MANIFEST_@}
cargo build --quiet --locked --target-dir "$target" \
  --package pgraft-features --package pgraft-node --bin pgraft-next
cp "$target/debug/pgraft-next" programs/pgraft
cp "$target/debug/pgraft-compile" programs/
programs/pgraft -V
"#;

#[test]
#[ignore = "builds the program a second time, which takes minutes"]
fn upgrade_pgraft() {
    let tree = Path::new(env!("CARGO_TARGET_TMPDIR")).join("next-version");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-euo", "pipefail", "-c", BUILD_NEXT]).current_dir(root).env("tree", &tree);
    let output = bash.output().unwrap();
    let version = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(version, "pgraft 1.0.99\n", "{}", String::from_utf8_lossy(&output.stderr));

    let mut cluster = Cluster::start(3);
    let writers: Vec<_> = (0..3).map(|at| write_keys(&cluster, at)).collect();
    let mut section = Section::of(&page::read(PAGE), "Upgrade pgraft");
    let leader = cluster.leader();
    for (turn, at) in [(leader + 1) % 3, (leader + 2) % 3, leader].into_iter().enumerate() {
        assert!(cluster.nodes[at].stop());
        cluster.nodes[at].program = tree.join("programs/pgraft");
        cluster.boot(at);
        match turn {
            0 => section.run(&mut shell_on(&cluster.nodes[at])),
            _ => section.repeat(&mut shell_on(&cluster.nodes[at])),
        }
        let before = writers[at].count();
        wait_until("the new version writes", || writers[at].count() > before + 20);
    }
    cluster.leader();
    let keys: Vec<String> = writers.into_iter().flat_map(Writer::finish).collect();
    assert_no_write_is_lost(&cluster, &keys);
}

/// Runs a test again in a mount namespace. Returns whether this process is in that namespace.
fn in_mount_namespace(test: &str) -> bool {
    const INSIDE: &str = "PGRAFT_TEST_INSIDE";
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let namespace = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-root-user", "--mount"]);
        unshare
    };
    if !namespace().arg("true").status().is_ok_and(|status| status.success()) {
        pgraft_servers::report_skip("this computer does not allow mount namespaces");
        return false;
    }
    let mut again = namespace();
    again.arg(std::env::current_exe().unwrap()).args([test, "--exact", "--include-ignored"]);
    assert!(again.args(["--nocapture"]).env(INSIDE, "yes").status().unwrap().success());
    false
}

/// One member has a small disk of its own.
#[test]
#[ignore = "takes half a minute; scripts/test --promises runs it"]
fn full_disk() {
    if !in_mount_namespace("operations::full_disk") {
        return;
    }
    let mut cluster = Cluster::assemble(3, &[]);
    let disk = cluster.nodes[2].dir.clone();
    fs::create_dir(&disk).unwrap();
    let mount = ["-t", "tmpfs", "-o", "size=1200m", "pgraft"];
    assert!(Command::new("mount").args(mount).arg(&disk).status().unwrap().success());
    (0..3).for_each(|at| cluster.boot(at));
    cluster.leader();
    let has_ballast = || disk.join("ballast").metadata().is_ok_and(|file| file.len() == 64 << 20);
    wait_until("there is a ballast file", has_ballast);

    let other_files = disk.join("other-files");
    let fill_disk = || {
        let mut file = fs::File::create(&other_files).unwrap();
        while file.write_all(&[1; 1 << 16]).is_ok() {}
    };
    let value = "x".repeat(1_000_000);
    wait_until("a change is accepted", || cluster.nodes[0].put("early", &value).is_ok());
    cluster.converge();
    // The next start copies this value from the write-ahead log of raft.db, which needs space.
    cluster.nodes[2].kill();
    fill_disk();
    cluster.boot(2);
    wait_until("the node starts on a full disk", || {
        cluster.nodes[2].get_stale("early").is_ok_and(|found| found.is_some())
    });
    assert!(!has_ballast());
    fs::remove_file(&other_files).unwrap();
    assert!(cluster.nodes[2].stop());
    cluster.boot(2);
    wait_until("there is a ballast file again", has_ballast);

    fill_disk();
    for number in 0..100 {
        let key = format!("large{number}");
        wait_until("the other members continue", || cluster.nodes[0].put(&key, &value).is_ok());
    }
    assert_eq!(cluster.nodes[2].wait_for_end(), Some(1));
    let log = cluster.nodes[2].log();
    assert!(log.contains("disk full: no write is acknowledged until there is free space"), "{log}");
    assert!(!has_ballast());

    fs::remove_file(&other_files).unwrap();
    cluster.boot(2);
    Section::of(&page::read(PAGE), "Full disk").run(&mut shell_on(&cluster.nodes[2]));
    cluster.converge();
    assert_eq!(cluster.nodes[2].get_stale("large99").unwrap(), Some(value));
    wait_until("there is a ballast file again", has_ballast);
    cluster.nodes[2].kill();
    assert!(Command::new("umount").arg(&disk).status().unwrap().success());
}
