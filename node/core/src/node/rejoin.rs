//! Makes a node a new member under its old name and address.
//!
//! The node asks the other members to replace its old member (`clients/gateway/members.rs`). Its
//! files are touched only after the cluster has agreed, and they are kept in a folder `old-N`. Each
//! step can be repeated after a crash, because the finding is deleted last.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pgraft_client::report::Rejoined;
use pgraft_store::Disk;
use pgraft_watch as watch;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::clients::Service;
use crate::clients::rejoin_requests::{Request, Requests};
use crate::environment::Environment;
use crate::node::data_dir::{self, DataDir};
use crate::node::finding::Finding;
use crate::node::genesis::Genesis;
use crate::node::join_protocol::Welcome;
use crate::node::joining::{Refusals, ask_members};
use crate::node::new_log::{create, new_incarnation};
use crate::node::settings::Settings;
use crate::rpc::{Answer, Failure, FailureKind};

/// If this file exists at the start, the node joins anew.
pub(super) const REQUEST_FILE: &str = "rejoin";
/// The folder for the old files, until all of them are in it.
const UNFINISHED: &str = "old.new";

/// The parts of a starting node that are needed to join anew.
pub(crate) struct Rejoin<'a> {
    pub(super) env: &'a Arc<dyn Environment>,
    pub(super) settings: &'a Settings,
    pub(super) dir: &'a DataDir,
    pub(super) disk: &'a Disk,
    pub(super) service: &'a watch::Sender<Service>,
    requests: (Requests, mpsc::Receiver<Request>),
    /// Identifies the new data directory. All attempts use the same number, so the cluster
    /// recognises an attempt that it has already carried out.
    incarnation: Option<u128>,
}

impl<'a> Rejoin<'a> {
    pub(super) fn new(
        env: &'a Arc<dyn Environment>,
        settings: &'a Settings,
        dir: &'a DataDir,
        disk: &'a Disk,
        service: &'a watch::Sender<Service>,
    ) -> Rejoin<'a> {
        let (sender, receiver) = mpsc::channel(1);
        let requests = (Requests(sender), receiver);
        Rejoin { env, settings, dir, disk, service, requests, incarnation: None }
    }

    pub(super) fn requests(&self) -> Requests {
        self.requests.0.clone()
    }

    pub(super) async fn next_request(&mut self) -> Request {
        self.requests.1.recv().await.expect("this value has a sender")
    }

    pub(super) fn is_requested_by_file(&self) -> bool {
        self.dir.path().join(REQUEST_FILE).exists()
    }

    /// Joins anew, however long that takes.
    pub(super) async fn until_accepted(&mut self) -> Result<Welcome, String> {
        if self.is_requested_by_file() {
            tracing::info!("the file {REQUEST_FILE} exists, so this node joins as a new member");
        }
        let (take_over, incarnation) = requested_take_over(self.dir.path()).unzip();
        self.incarnation = incarnation.or(self.incarnation);
        let welcome = self.ask(&Refusals::of_all_but(take_over)).await?;
        self.begin_anew(&welcome)?;
        Ok(welcome)
    }

    /// Carries out a client's request. `None` if the cluster did not accept the node in time.
    ///
    /// # Errors
    /// When the node's disk fails.
    pub(super) async fn carry_out(&mut self, request: Request) -> Result<Option<Welcome>, String> {
        let wait = Duration::from_millis(match request.deadline_ms {
            0 => self.settings.request_timeout_ms,
            ms => ms.into(),
        });
        let refusals = Refusals::default();
        let asked = timeout(wait, self.ask(&refusals)).await;
        let welcome = match asked.unwrap_or_else(|_elapsed| Err(refusals.to_string())) {
            Ok(welcome) => welcome,
            Err(why) => {
                let message = format!("the cluster has not accepted this node: {why}");
                let failure = Failure::new(FailureKind::NoQuorum, message).hint(
                    "The files of this node are unchanged. A majority of the members must be \
                     running without it.",
                );
                let _gone = request.reply.send(Answer::Failed(failure));
                return Ok(None);
            }
        };
        let old_files = self.begin_anew(&welcome)?.map(|path| path.display().to_string());
        let report = serde_json::json!(Rejoined { id: welcome.id, old_files });
        let _gone = request.reply.send(Answer::Json(report.to_string()));
        Ok(Some(welcome))
    }

    async fn ask(&mut self, refusals: &Refusals) -> Result<Welcome, String> {
        let incarnation = match self.incarnation {
            Some(incarnation) => incarnation,
            None => *self.incarnation.insert(new_incarnation(|| self.env.random())?),
        };
        let (known, name) = (data_dir::stored_members(self.dir.path()), self.settings.name.clone());
        ask_members(&**self.env, self.settings, &known, incarnation, Some(name), refusals).await
    }

    /// Replaces the files by those of the new member. Returns the folder with the old ones.
    fn begin_anew(&self, welcome: &Welcome) -> Result<Option<PathBuf>, String> {
        self.service.send_replace(Service::Starting);
        let path = self.dir.path();
        let failed = |error: io::Error| format!("replace the files in {}: {error}", path.display());
        let genesis = Genesis::decode(&welcome.genesis).map_err(|error| error.to_string())?;
        let incarnation = welcome.incarnation().ok_or("the cluster has not listed this node")?;
        let old_files = set_aside(path).map_err(failed)?;
        self.env.databases_were_moved();
        create(self.disk, &genesis, welcome.id, incarnation)?;
        self.dir.make_home().map_err(|error| error.to_string())?;
        Finding::forget(path)
            .and_then(|()| data_dir::remove(path, REQUEST_FILE))
            .map_err(failed)?;
        let kept_in = old_files.as_ref().map(|path| tracing::field::display(path.display()));
        tracing::info!(id = welcome.id, old_files = kept_in, "this node joins as a new member");
        Ok(old_files)
    }
}

/// The take-over whose cluster the node is to join, and the incarnation for all attempts, so that a
/// crash does not cost the node its id.
pub(super) fn requested_take_over(dir: &Path) -> Option<(u64, u128)> {
    let text = fs::read_to_string(dir.join(REQUEST_FILE)).ok()?;
    let (id, incarnation) = text.trim().strip_prefix("take-over ")?.split_once(' ')?;
    Some((id.parse().ok()?, incarnation.parse().ok()?))
}

/// Moves the databases in `dir` into a new folder `old-N`. `None` if there are none.
pub(super) fn set_aside(dir: &Path) -> io::Result<Option<PathBuf>> {
    let mut names = Vec::new();
    for file in fs::read_dir(dir)? {
        let name = file?.file_name();
        if name.to_str().is_some_and(|it| it.starts_with("raft.db") || it.starts_with("state-")) {
            names.push(name);
        }
    }
    let unfinished = dir.join(UNFINISHED);
    if names.is_empty() && !unfinished.exists() {
        return Ok(None);
    }
    fs::create_dir_all(&unfinished)?;
    // A node that is started with the old files must not take part either.
    Finding::replaced().store(&unfinished)?;
    for name in names {
        fs::rename(dir.join(&name), unfinished.join(name))?;
    }
    File::open(&unfinished)?.sync_all()?;
    let mut folders = (1..u32::MAX).map(|number| dir.join(format!("old-{number}")));
    let folder = folders.find(|path| !path.exists()).expect("a disk has fewer folders");
    fs::rename(&unfinished, &folder)?;
    File::open(dir)?.sync_all()?;
    Ok(Some(folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_files_stay_together_and_are_never_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        assert_eq!(set_aside(folder.path()).unwrap(), None);
        // An earlier attempt was interrupted after its first file.
        fs::create_dir(path(UNFINISHED)).unwrap();
        for name in ["old.new/state-0.db", "state-0.db-wal", "raft.db", "members"] {
            fs::write(path(name), "first").unwrap();
        }
        assert_eq!(set_aside(folder.path()).unwrap(), Some(path("old-1")));
        fs::write(path("raft.db"), "second").unwrap();
        assert_eq!(set_aside(folder.path()).unwrap(), Some(path("old-2")));
        for name in ["old-1/state-0.db", "old-1/state-0.db-wal", "old-1/raft.db", "members"] {
            assert_eq!(fs::read_to_string(path(name)).unwrap(), "first", "{name}");
        }
        assert_eq!(fs::read_to_string(path("old-2/raft.db")).unwrap(), "second");
        assert_eq!(Finding::stored(&path("old-1")), Ok(Some(Finding::replaced())));
    }
}
