//! Creates the data directory of a member of a new cluster, with the data in a snapshot file.
//!
//! Every member of the new cluster does this with an equal file and equal settings. So all of them
//! begin with the same state, at the same index. The new cluster has another id than the old one,
//! because the genesis contains the id of the snapshot. At its first start, a node creates the list
//! of members again ([`pgraft_host::Applier::bootstrap`]).

use std::fs::{self, DirEntry, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use pgraft_bundle::Module;
use pgraft_replica::{HardState, Index, Persist, Term};
use pgraft_store::{Disk, LogStore, Meta, SNAPSHOT_MAGIC, SinkError, SnapshotParser, SnapshotSink};

use crate::chain;
use crate::environment::clock;
use crate::machines::{MEMBERSHIP, failover};
use crate::node::etcd_data;
use crate::node::genesis::Genesis;
use crate::node::new_log::{create, new_incarnation};
use crate::node::settings::{InitialMember, Settings};

/// Generation of the state.db that is created. It must be higher than 0, the generation of a new
/// log.
const GENERATION: u64 = 1;
/// Log indexes that the new cluster leaves out, because the old one may have used them.
const INDEXES_SKIPPED: u64 = 1_000_000_000_000;
/// Bytes of a snapshot file that are read at once.
const READ_BYTES: usize = 256 << 10;

/// Creates `settings.data_dir` from the file `snapshot`. Uses only the name, the first members and
/// the token of the other settings.
///
/// The files are created in a temporary folder. When they are complete, it is renamed. If the data
/// directory exists, it may be a mount point, so the files are moved into it instead.
///
/// # Errors
/// A message for the operator. Nothing is left behind then, unless moving the files has failed.
pub fn restore(snapshot: &Path, settings: &Settings) -> Result<(), String> {
    let target = std::path::absolute(&settings.data_dir).map_err(|error| error.to_string())?;
    let failed = |doing: &str| {
        let target = target.display().to_string();
        let doing = doing.to_owned();
        move |error: io::Error| format!("{doing} {target}: {error}")
    };
    etcd_data::check(&target).map_err(|error| error.to_string())?;
    // Each ext4 file system has a folder lost+found.
    let is_data =
        |file: io::Result<DirEntry>| file.is_ok_and(|file| file.file_name() != "lost+found");
    if fs::read_dir(&target).is_ok_and(|mut files| files.any(is_data)) {
        return Err(format!(
            "{} is not empty; move its files to another folder first",
            target.display()
        ));
    }
    crate::node::data_dir::access::restrict_new_files();
    let exists = target.is_dir();
    let parent = if exists { Some(&*target) } else { target.parent() };
    let parent = parent.ok_or("the data directory cannot be /")?;
    let folder = tempfile::Builder::new().prefix("pgraft-restore-").tempdir_in(parent);
    let folder = folder.map_err(failed("create a temporary folder for"))?;
    check_owner(parent, folder.path())?;
    let members = settings.members().map_err(|error| error.to_string())?;
    fill(&Disk::new(folder.path()), snapshot, settings, &members, None)?;
    sync(folder.path()).map_err(failed("write"))?;
    if exists {
        return move_files(folder.path(), &target).map_err(failed("move the files to"));
    }
    fs::rename(folder.path(), &target).map_err(failed("create"))?;
    let _renamed = folder.keep();
    sync(parent).map_err(failed("write the folder of"))
}

/// Moves state.db first and raft.db last. If this is interrupted, the node does not start, because
/// there is a state.db without raft.db.
pub(super) fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    let names = fs::read_dir(from)?.map(|file| Ok(file?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort_unstable();
    for name in names.iter().rev() {
        fs::rename(from.join(name), to.join(name))?;
        sync(to)?;
    }
    Ok(())
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Passes the content of a snapshot file to `each`, in parts.
///
/// # Errors
/// A message for the operator, with the name of the file.
pub fn read_snapshot(
    path: &Path,
    mut each: impl FnMut(&[u8]) -> Result<(), SinkError>,
) -> Result<(), String> {
    let name = path.display();
    let mut file = File::open(path).map_err(|error| format!("open {name}: {error}"))?;
    let bytes = pgraft_etcd::snapshot_bytes(&mut file);
    let mut file = file.take(bytes.map_err(|error| format!("read {name}: {error}"))?);
    let mut part = vec![0; READ_BYTES];
    let mut begun = false;
    loop {
        let length = file.read(&mut part).map_err(|error| format!("read {name}: {error}"))?;
        if !begun && !part[..length].starts_with(&SNAPSHOT_MAGIC) {
            return Err(format!("{name} is not a snapshot of pgraft"));
        }
        if length == 0 {
            return Ok(());
        }
        begun = true;
        each(&part[..length]).map_err(|error| format!("{name}: {}", chain(&error)))?;
    }
}

/// Returns an error if root creates the data directory in a directory of another user. A PostgreSQL
/// server that runs as this user could not open it.
fn check_owner(parent: &Path, created: &Path) -> Result<(), String> {
    const ROOT: u32 = 0;
    let owner = |path: &Path| fs::metadata(path).map_or(ROOT, |file| file.uid());
    let (user, creator) = (owner(parent), owner(created));
    if creator != ROOT || user == ROOT {
        return Ok(());
    }
    Err(format!(
        "{} belongs to the user with the id {user}; run this command as that user",
        parent.display()
    ))
}

/// Creates state.db and raft.db.
pub(super) fn fill(
    disk: &Disk,
    snapshot: &Path,
    settings: &Settings,
    members: &[InitialMember],
    take_over: Option<u64>,
) -> Result<(), String> {
    let own = members.iter().find(|member| member.name == settings.name);
    let id = own.expect("members() checks that it is there").id;

    let mut sink = SnapshotSink::create(disk, GENERATION).map_err(|fault| chain(&fault))?;
    read_snapshot(snapshot, |part| sink.write(part))?;
    let content = sink.finish_for_new_cluster(INDEXES_SKIPPED);
    let content = content.map_err(|error| format!("{}: {}", snapshot.display(), chain(&error)))?;
    let mut meta = content.meta.snapshot();
    if meta.index == Index::ZERO {
        return Err(format!("{}: its cluster never had a leader", snapshot.display()));
    }
    meta.index.0 = meta.index.0.saturating_add(INDEXES_SKIPPED);

    let modules = match take_over {
        Some(_) => modules_of_take_over(snapshot)?,
        None => pgraft_bundle::modules().to_vec(),
    };
    let modules = modules.iter().map(|module| (module.name, &module.sha256));
    let token = &settings.initial_cluster_token;
    // With the plain id, versions of pgraft that leave out no indexes would accept this member.
    let genesis =
        Genesis { take_over, ..Genesis::new(token, members, modules, Some(!content.id())) };
    let incarnation = new_incarnation(|| getrandom::u64().map_err(|error| error.to_string()))?;
    create(disk, &genesis, id, incarnation)?;
    let (mut log, _) = LogStore::open(disk).map_err(|error| chain(&error))?;
    let hard_state =
        Some(HardState { term: first_term(&content.meta), vote: None, commit: meta.index });
    let task = Persist { number: 0, hard_state, entries: Vec::new(), snapshot: Some(meta) };
    log.install(&task, GENERATION).map_err(|fault| chain(&fault))
}

/// A take-over creates the machine `membership` again. The other members may still run release
/// 1.2.0, so it gets this program's module only if the old cluster had it.
fn modules_of_take_over(snapshot: &Path) -> Result<Vec<Module>, String> {
    let (mut parser, mut installed) = (SnapshotParser::default(), None);
    read_snapshot(snapshot, |part| {
        parser.write(part, &mut |keyspace, key, value| {
            if keyspace == 0
                && let Some((name, row)) = pgraft_host::machine_in_row(key, value)
                && name == MEMBERSHIP
            {
                installed = Some(row.sha256);
            }
            Ok(())
        })
    })?;
    let [.., v1_2] = failover::memberships_up_to_1_2();
    let choose = |own: &Module| {
        if own.name == MEMBERSHIP && installed != Some(own.sha256) { *v1_2 } else { *own }
    };
    Ok(pgraft_bundle::modules().iter().map(choose).collect())
}

/// The time in seconds, which is higher than every term of an earlier cluster. The first entry
/// derives revisions from it (docs/INTERNALS.md). Waits for the next second,
/// so that two restores never get the same one.
fn first_term(snapshot: &Meta) -> Term {
    let now_ms = clock::wall_ms();
    std::thread::sleep(Duration::from_millis(1000 - now_ms % 1000));
    Term(snapshot.term.0.max(now_ms.max(snapshot.time_ms) / 1000) + 1)
}
