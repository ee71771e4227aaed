//! The start of `pgraft run`, before PostgreSQL runs. [`check`] tests all that can be tested
//! without the cluster. [`prepare`] then opens the sockets, and creates the keeper (this server's
//! decision logic) and the parts that do its I/O.
//!
//! The *gate* is the proxy for all replication. The *fence* is memory shared with the extension,
//! through which `pgraft run` tells PostgreSQL whether it may serve clients. The *hub* is the
//! shared state through which all parts reach the keeper. `pgdata` is PostgreSQL's data directory,
//! and `data_dir` is pgraft's own folder.

use std::fs::File;
use std::os::fd::{AsFd, IntoRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft_client::socket::resolved;
use pgraft_run_types::control::{self, FOLDER};
use pgraft_run_types::fence::{Fence, now_ns};
use pgraft_supervisor::keeper::{Keeper, KeeperSetup, PersistentState, PgdataCondition};
use pgraft_tls::Tls;
use rustix::fs::MemfdFlags;
use tokio::net::{TcpListener, UnixListener, lookup_host};

use crate::config::versions::KnownVersions;
use crate::config::writing;
use crate::error::{AtPath, Error, Result, fatal};
use crate::gate::GateListeners;
use crate::generation::{self, TakeOverStage};
use crate::hub::{Hub, HubSetup, NS_PER_MS, OrderQueue};
use crate::link::local;
use crate::options::Options;
use crate::parts::Parts;
use crate::postgres::programs::Programs;
use crate::postgres::{children, process_tree, recovery, slot_files};
use crate::{directory, era_folders, files, layout, state_files};

/// The longest path of a folder whose sockets fit into an address.
const FOLDER_BYTES_MAX: usize = 80;

/// The sources of requests, each of which gets a task.
pub(crate) struct Listeners {
    /// The queue of the hub's background work.
    pub(crate) errands: OrderQueue,
    /// Takes the connections of other servers.
    pub(crate) network: TcpListener,
    /// Takes the connections of the local WAL receiver, and of tools such as `pg_rewind`.
    pub(crate) gate: GateListeners,
    /// Takes the operator's commands.
    pub(crate) control: UnixListener,
}

/// Checks the options and the data directory, which a running PostgreSQL may still use.
pub(crate) async fn check(
    options: &mut Options,
) -> Result<(Option<Tls>, Programs, PersistentState)> {
    options.pgdata = resolved(&options.pgdata);
    check_folders(options)?;
    let tls = options.certificates.clone().map(Tls::load).transpose();
    let tls = tls.map_err(|error| Error::Fatal(error.to_string()))?;
    if tls.is_none() {
        check_loopback(&options.gate_address).await?;
        check_loopback(&options.advertised_gate_address).await?;
    }
    let state = state_files::read(&options.data_dir.join(FOLDER))?;
    // Each era (the database after a restore or a major upgrade) can have its own programs.
    let programs =
        era_folders::find_programs(options, era_folders::installations(options)?.get(&state.era))
            .await?;
    if files::exists(&options.pgdata.join(directory::READY))? {
        // A finished base backup is only partly moved into the data directory, which therefore
        // cannot be checked. The keeper's first job moves the rest.
        return Ok((tls, programs, state));
    }
    // `Ruined` means that the files are no usable database: a rewind, a base backup or a move of
    // them is unfinished, or the server still awaits the base backup of a new era.
    if state.condition != PgdataCondition::Ruined {
        directory::check_contents(&options.pgdata)?;
        writing::check_own_files(&programs, options).await?;
    }
    // The founder is the first primary. An existing database of it becomes the cluster's.
    let is_first_start = state.marker.starts == 0;
    if is_first_start
        && options.is_founder()
        && let Ok(control) = programs.control_data(&options.pgdata).await
    {
        control.check_wal_level()?;
        // An interrupted base backup is replaced anyway, so its recovery need not be finished.
        if state.condition == PgdataCondition::Usable {
            recovery::check_finished(&programs, options).await?;
        }
    }
    Ok((tls, programs, state))
}

/// Runs [`check`], ends the processes that an earlier run has left, and creates the parts.
pub(crate) async fn prepare(mut options: Options) -> Result<(&'static Parts, Listeners)> {
    let (tls, programs, state) = check(&mut options).await?;
    let folder = options.data_dir.join(FOLDER);
    let (versions, stored_settings) = KnownVersions::read(&options);
    let address = &options.gate_address;
    let take_over = generation::read(&options)?;
    let network = TcpListener::bind(address).await;
    if network.is_ok() {
        // The free address shows that no other `pgraft run` serves here. So any program that one
        // has started for this `data_dir` is left over, such as the server of a `pg_upgrade`.
        children::kill_all(None, layout::folder_identity(&options.data_dir).as_deref());
    }
    process_tree::wait_until_unused(&options.pgdata).await?;
    let network = network.or_else(|error| {
        fatal(format!("the gate cannot listen at {address}: {error}; set --gate-address"))
    })?;

    // In a take-over, the survivors of a disaster form a new cluster. `Closed` means that they have
    // left this server out.
    let is_in_take_over = take_over.as_ref().is_some_and(|it| it.stage != TakeOverStage::Closed);
    if is_in_take_over {
        // A take-over can lose commits that logical slots have passed on, so these slots must go.
        // The failover state machine (the cluster's state in Raft) records such a loss only from
        // its version 1.3 on, so they are dropped here without asking it.
        slot_files::drop_logical_slots(&options.pgdata)?;
    }
    files::create_private_folder(&folder.join(local::FOLDER))?;
    let is_first_start = state.marker.starts == 0;
    if is_first_start {
        // `state` has the server's new random identity, which a marker file in the data directory
        // will repeat. It is stored here first. If that fails, the keeper writes the state again.
        let _repeated_by_the_keeper = state_files::create(&folder, state);
    }

    // Open the Unix sockets. Those of the gate have the names that libpq expects.
    let sockets = plain_path(&folder)?;
    let control = control::socket_in(&options.data_dir);
    let control = listen(&sockets.join(control.file_name().unwrap_or_default()))?;
    let local = |port| listen(&sockets.join(local::FOLDER).join(format!(".s.PGSQL.{port}")));
    let receiver = local(local::RECEIVER_PORT)?;
    let tools = local(local::TOOL_PORT)?;

    // Create the fence in an anonymous file.
    let memory = rustix::fs::memfd_create("pgraft-fence", MemfdFlags::CLOEXEC);
    let memory = File::from(memory.map_err(std::io::Error::from)?);
    memory.set_len(size_of::<Fence>() as u64)?;
    let fence = Fence::map(memory.as_fd())?;
    let memory = memory.into();

    // Create the keeper, and the hub through which all parts reach it. The watermark tells how far
    // the WAL was flushed when the last process ended.
    let mut keeper =
        Keeper::new(keeper_setup(&options), state, stored_settings, now_ns() / NS_PER_MS);
    let watermark_file = state_files::WatermarkFile::open(&options, state);
    if let Some(watermark) = watermark_file.get() {
        keeper.restore_watermark(watermark);
    }
    let (hub, inputs, errands) = Hub::new(
        HubSetup { options, programs, sockets, fence, memory },
        keeper,
        take_over,
        watermark_file,
    );
    let parts = Parts::create(hub, inputs, tls, versions);
    let gate = GateListeners { receiver, tools };
    Ok((parts, Listeners { errands, network, gate, control }))
}

fn keeper_setup(options: &Options) -> KeeperSetup {
    KeeperSetup {
        name: options.name.clone(),
        gate_address: options.advertised_gate_address.clone(),
        pgdata: options.pgdata.display().to_string(),
        failover_after_ms: options.failover_after_ms,
        joins_as_async_standby: options.joins_as_copy,
        joins_as_voter: options.joins_as_voter,
        place: options.place.clone(),
        has_copy_command: options.copy_command.is_some(),
        first_run: files::random(),
    }
}

fn check_folders(Options { data_dir, pgdata, .. }: &Options) -> Result<()> {
    let user = rustix::process::geteuid();
    if user.is_root() {
        return fatal("PostgreSQL does not run as root; start pgraft run as the user postgres");
    }
    if resolved(data_dir).starts_with(pgdata) {
        return fatal(format!(
            "--data-dir {} lies inside --pgdata {}, where a rewind or a copy would replace it; \
             choose a folder outside",
            data_dir.display(),
            pgdata.display()
        ));
    }
    match files::metadata(pgdata)? {
        Some(found) if !found.is_dir() || found.uid() != user.as_raw() => fatal(format!(
            "--pgdata {} is no folder of the user who starts pgraft run; start it as the owner",
            pgdata.display()
        )),
        _ => Ok(()),
    }
}

async fn check_loopback(address: &str) -> Result<()> {
    if lookup_host(address).await.is_ok_and(|mut all| all.all(|it| it.ip().is_loopback())) {
        return Ok(());
    }
    fatal(format!(
        "the gate at {address} gives access to the whole database, so it needs certificates \
         unless all addresses are loopback; make them with `pgraft cert`, and set cert_file, \
         key_file and trusted_ca_file"
    ))
}

/// A path of this folder that is short, and needs no quotes in PostgreSQL's settings.
fn plain_path(folder: &Path) -> Result<PathBuf> {
    let bytes = folder.as_os_str().as_encoded_bytes();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-".contains(byte);
    if bytes.len() <= FOLDER_BYTES_MAX && bytes.iter().all(is_plain) {
        return Ok(folder.to_owned());
    }
    // The descriptor is never closed, so the path stays valid. For a missing folder, -1 gives a
    // path that is missing, too.
    let leaked_fd = files::open(folder)?.map_or(-1, File::into_raw_fd);
    Ok(format!("/proc/{}/fd/{leaked_fd}", std::process::id()).into())
}

fn listen(path: &Path) -> Result<UnixListener> {
    files::remove(path)?;
    UnixListener::bind(path).at(path)
}
