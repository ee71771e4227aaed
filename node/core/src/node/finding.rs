//! Findings: the reasons why a node must not take part in its cluster with its present files.
//!
//! A node often notices such a reason only once, in a message of another node. If it forgot that
//! at a restart, it could elect a leader that lacks confirmed changes. So the finding is stored in
//! the data directory before the node ends.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;

use pgraft_replica::{Index, NodeId};

use crate::chain;
use crate::node::data_dir;

/// Name of the file. Its first line is the name of the [`Cause`], and the rest is the text.
const FILE: &str = "excluded";

/// A reason why a node must not take part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) cause: Cause,
    text: String,
}

/// The kinds of findings that a node treats differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// An administrator has removed the member. The node ends at each start.
    Removed,
    /// The data directory is a copy. This ends when an administrator confirms that it was moved.
    Copied,
    /// The node has founded a cluster, or would do so, although it belongs to another one.
    SecondCluster,
    /// The files lack something that the member has confirmed, or differ from the cluster's data.
    Files,
}

impl Cause {
    fn name(self) -> &'static str {
        match self {
            Cause::Removed => "removed",
            Cause::Copied => "copied",
            Cause::SecondCluster => "second-cluster",
            Cause::Files => "files",
        }
    }
}

/// Whether the node of this data directory has learned that it is no member any more.
pub fn was_removed(dir: &Path) -> bool {
    Finding::stored(dir).is_ok_and(|it| it.is_some_and(|it| it.cause == Cause::Removed))
}

/// Whether the node of this data directory has closed, because another cluster calls it.
pub fn was_called(dir: &Path) -> bool {
    Finding::stored(dir).is_ok_and(|it| it.is_some_and(|it| it.cause == Cause::SecondCluster))
}

impl Finding {
    /// `others` are the addresses of the caller's cluster, as far as they are known.
    pub(crate) fn called(dir: &Path, others: &[String]) -> Finding {
        let at =
            if others.is_empty() { String::new() } else { format!(" at {}", others.join(", ")) };
        let text = format!(
            "the cluster{at} calls this server as its member, so it must not run a second cluster. \
             To return to that cluster, run `pgraft member rejoin`; if it has no majority, stop \
             this server, and see the status there. To open this server by itself, \
             stop that cluster or remove the server from it, delete the file {}, and start again",
            dir.join(FILE).display()
        );
        Finding { cause: Cause::SecondCluster, text }
    }

    pub(crate) fn without_consent(dir: &Path, remedy: &str) -> Finding {
        let text = format!(
            "this server has been in a cluster with other members, but {} has no Raft log. Mount \
             its disk, or start the other members and run `pgraft member rejoin`. Only if they are \
             all lost, {remedy}",
            dir.display()
        );
        Finding { cause: Cause::SecondCluster, text }
    }

    pub(crate) fn removed() -> Finding {
        Finding { cause: Cause::Removed, text: "it was removed from the cluster".to_owned() }
    }

    /// `made` describes the original directory: its device, its inode and its path.
    pub(crate) fn copied(path: &Path, made: &str) -> Finding {
        let (path, made) = (path.display(), made.splitn(3, ' ').last().unwrap_or(made));
        let text = format!(
            "data directory {path} is a copy of one that was created as {made}, says \
             {path}/home. A copied node would vote twice. If that file is damaged, or if you \
             moved the directory or restored the whole cluster and the original is gone for good, \
             create the empty file {path}/moved and start again"
        );
        Finding { cause: Cause::Copied, text }
    }

    pub(crate) fn log_lost(commit: Index, last: Index) -> Finding {
        Finding::about_files(format!(
            "the cluster has committed index {commit}, but this log ends at {last}: acknowledged \
             entries were lost here (another disk, or an old copy)"
        ))
    }

    pub(crate) fn other_history(index: Index) -> Finding {
        Finding::about_files(format!(
            "the leader has committed another entry at index {index} than this node: other nodes \
             have lost confirmed changes, and this node may have the only copy of them"
        ))
    }

    pub(crate) fn refused_by(peer: NodeId) -> Finding {
        Finding::about_files(format!(
            "node {peer} refuses connections from this node: another data directory with this \
             node's id has been in the cluster"
        ))
    }

    pub(crate) fn id_taken(id: NodeId) -> Finding {
        Finding::about_files(format!("node id {id} belongs to another data directory"))
    }

    pub(crate) fn replaced() -> Finding {
        Finding::about_files("a new member has replaced the member of these files".to_owned())
    }

    pub(crate) fn unusable_files(error: &dyn std::error::Error) -> Finding {
        Finding::about_files(chain(error))
    }

    fn about_files(text: String) -> Finding {
        Finding { cause: Cause::Files, text }
    }

    /// Makes the finding durable in the directory `dir`.
    pub(crate) fn store(&self, dir: &Path) -> io::Result<()> {
        data_dir::replace(dir, FILE, &format!("{}\n{}", self.cause.name(), self.text))
    }

    /// The finding in the directory `dir`. A file with any content counts as a finding.
    pub(crate) fn stored(dir: &Path) -> Result<Option<Finding>, String> {
        let path = dir.join(FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| format!("read {}: {error}", path.display()))?,
        };
        let content = String::from_utf8_lossy(&bytes);
        let Some((name, text)) = content.trim().split_once('\n') else {
            return Ok(Some(Finding::about_files(format!("the file {} exists", path.display()))));
        };
        let cause = [Cause::Removed, Cause::Copied, Cause::SecondCluster]
            .into_iter()
            .find(|it| it.name() == name.trim());
        Ok(Some(Finding { cause: cause.unwrap_or(Cause::Files), text: text.to_owned() }))
    }

    /// Deletes the finding in the directory `dir`, if there is one.
    pub(crate) fn forget(dir: &Path) -> io::Result<()> {
        data_dir::remove(dir, FILE)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_is_kept_until_it_is_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        let findings = [
            Finding::removed(),
            Finding::copied(Path::new("/two\nlines"), "1 2 /a"),
            Finding::other_history(Index(7)),
        ];
        for finding in findings {
            finding.store(dir).unwrap();
            assert_eq!(Finding::stored(dir), Ok(Some(finding)));
        }
        Finding::forget(dir).unwrap();
        assert_eq!(Finding::stored(dir), Ok(None));
    }

    #[test]
    fn a_damaged_file_still_keeps_the_node_out() {
        let folder = tempfile::tempdir().unwrap();
        for content in [&b""[..], b"\xff\0", b"a later cause\nits text"] {
            fs::write(folder.path().join(FILE), content).unwrap();
            assert_eq!(Finding::stored(folder.path()).unwrap().unwrap().cause, Cause::Files);
        }
    }
}
