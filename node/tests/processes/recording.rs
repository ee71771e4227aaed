//! Tests of recordings by real processes: they are replayed, also after SIGKILL, and must give the
//! same outputs. Files that were cut or changed must be detected.

use std::fs;
use std::path::PathBuf;

use pgraft_replay::{
    RecordContent, RecordError, Recorder, Records, ReplayError, ReplayErrorKind, replay,
};

use crate::cluster::{Cluster, wait_until};

fn file(cluster: &Cluster, at: usize) -> PathBuf {
    cluster.nodes[at].dir.with_extension("record")
}

/// Puts keys through the nodes `among`, until `count` puts are acknowledged.
fn put(cluster: &Cluster, among: &[usize], round: &str, count: usize) {
    let mut done = 0;
    let mut number = 0;
    wait_until("writes go on", || {
        let key = format!("{round}/{number}");
        number += 1;
        let node = &cluster.nodes[among[number % among.len()]];
        done += usize::from(node.put(&key, &key).is_ok());
        done == count
    });
}

/// Kills the leader and then a follower. A killed process may lose only its last records.
#[test]
fn recorded_processes_replay_alike() {
    let mut cluster = Cluster::start_with(3, &["--record", "{dir}.record"]);
    put(&cluster, &[0, 1, 2], "first", 100);
    let leader = cluster.leader();
    let follower = (leader + 1 + cluster.rng.index(2)) % 3;
    for victim in [leader, follower] {
        cluster.nodes[victim].kill();
        let others: Vec<usize> = (0..3).filter(|at| *at != victim).collect();
        cluster.leader();
        put(&cluster, &others, &format!("without {victim}"), 50);
        cluster.boot(victim);
        cluster.leader();
        put(&cluster, &[0, 1, 2], &format!("again {victim}"), 50);
    }
    cluster.converge();
    for at in 0..3 {
        assert!(cluster.nodes[at].stop(), "{}", cluster.nodes[at].log());
    }
    for at in 0..3 {
        let recording = fs::read(file(&cluster, at)).unwrap();
        let report = replay(&recording[..]);
        let report = report.unwrap_or_else(|stopped| panic!("node {at}: {stopped}"));
        println!("node {at}: {report}");
        let starts = if at == leader || at == follower { 2 } else { 1 };
        assert_eq!((report.runs, report.ended, report.unfinished), (starts, 1, 0));
        assert!(report.steps > 300, "{report}");
        assert_eq!(report.bytes, recording.len() as u64);
    }
    canary_altered_files_are_noticed(&fs::read(file(&cluster, leader)).unwrap());
}

/// Checks that `replay` detects each of these: a cut file, a changed byte, a removed record, a
/// changed output, and a changed random seed.
fn canary_altered_files_are_noticed(recording: &[u8]) {
    let why = |bytes: &[u8]| match replay(bytes) {
        Ok(report) => panic!("not noticed: {report}"),
        Err(ReplayError { why, .. }) => why,
    };
    let cut = why(&recording[..recording.len() - 1]);
    assert!(matches!(cut, ReplayErrorKind::Damaged(RecordError::Cut { .. })), "{cut}");
    let mut changed = recording.to_vec();
    changed[recording.len() / 2] ^= 1;
    let changed = why(&changed);
    assert!(matches!(changed, ReplayErrorKind::Damaged(RecordError::Checksum { .. })), "{changed}");

    let mut records = Records::open(recording).unwrap();
    let mut all = Vec::new();
    while let Some(record) = records.read_next().unwrap() {
        all.push(record);
    }
    let (one, next) = (&all[all.len() / 2], &all[all.len() / 2 + 1]);
    let at = |offset: u64| usize::try_from(offset).unwrap();
    let dropped = [&recording[..at(one.offset)], &recording[at(next.offset)..]].concat();
    let dropped = why(&dropped);
    assert!(matches!(dropped, ReplayErrorKind::Damaged(RecordError::Order { .. })), "{dropped}");

    let altered = |alter: &mut dyn FnMut(&mut RecordContent)| {
        let mut copy = Recorder::new();
        for record in &all {
            let mut body = record.content.clone();
            alter(&mut body);
            copy.append_record(&body);
        }
        let failure = why(&copy.take());
        assert!(matches!(failure, ReplayErrorKind::Different(_)), "{failure}");
        println!("{failure}");
    };
    let mut steps = 0;
    altered(&mut |body| {
        if let RecordContent::Step(step) = body {
            steps += 1;
            if steps == 200 {
                let mut effects = step.effects.to_vec();
                effects[0] ^= 1;
                step.effects = effects.into();
            }
        }
    });
    altered(&mut |body| {
        if let RecordContent::Start(start) = body {
            start.config.seed ^= 1;
        }
    });
}

/// The setting `record` is in the configuration file. The node is killed and not started again. All
/// complete records must be replayed; a record that was only partly written is reported.
#[test]
fn a_killed_process_is_replayed_as_far_as_it_wrote() {
    let mut cluster = Cluster::assemble(1, &["--config", "{dir}.toml"]);
    let (dir, record) = (&cluster.nodes[0].dir, file(&cluster, 0));
    fs::write(dir.with_extension("toml"), format!("record = {record:?}\n")).unwrap();
    cluster.boot(0);
    cluster.leader();
    put(&cluster, &[0], "only", 100);
    cluster.nodes[0].kill();
    let report = match replay(&fs::read(record).unwrap()[..]) {
        Ok(report) => report,
        Err(ReplayError { before, why: ReplayErrorKind::Damaged(RecordError::Cut { .. }) }) => {
            before
        }
        Err(other) => panic!("{other}"),
    };
    assert_eq!((report.runs, report.ended), (1, 0));
    assert!(report.steps > 200, "{report}");
}

#[test]
fn nothing_is_recorded_by_default() {
    let cluster = Cluster::start(1);
    cluster.nodes[0].put("key", "value").unwrap();
    let found = fs::read_dir(&cluster.nodes[0].dir).unwrap();
    let names: Vec<String> =
        found.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert!(names.iter().all(|name| !name.contains("record")), "{names:?}");
    assert!(!file(&cluster, 0).exists());
}

/// A file that is not a recording is refused at the start and not changed.
#[test]
fn a_node_refuses_to_record_into_another_file() {
    let mut cluster = Cluster::assemble(1, &["--record", "{dir}.record"]);
    fs::write(file(&cluster, 0), "somebody's notes").unwrap();
    cluster.boot(0);
    assert_eq!(cluster.nodes[0].wait_for_end(), Some(1));
    let log = cluster.nodes[0].log();
    assert!(log.contains("not a recording") && log.contains("move it away"), "{log}");
    assert_eq!(fs::read_to_string(file(&cluster, 0)).unwrap(), "somebody's notes");
}
