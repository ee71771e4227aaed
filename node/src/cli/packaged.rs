//! Finds the socket of the cluster that the packaged services run on this computer.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::Error;
use crate::serve::file;

fn folders(parent: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(parent).into_iter().flatten().flatten().map(|it| it.path())
}

/// `etc` is the folder of all configuration. A command must never reach the wrong cluster, so a
/// second cluster and an unreadable file are errors.
pub(super) fn socket(etc: &Path) -> Result<Option<PathBuf>, Error> {
    let debian = etc.join("postgresql");
    let clusters = folders(&debian).flat_map(|it| folders(&it)).map(|folder| {
        let name = folder.strip_prefix(&debian).unwrap_or(&folder).display();
        // As in scripts/package-files/pgraft-cluster.
        (folder.join("pgraft.toml"), Some(format!("/var/lib/postgresql/{name}.pgraft")))
    });
    let mut found = BTreeSet::new();
    for (path, default) in clusters.chain([(etc.join("pgraft/run.toml"), None)]) {
        let named = match std::fs::read(&path) {
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                continue;
            }
            read => read.map_err(|it| it.to_string()).and_then(|bytes| file::data_dir(&bytes)),
        };
        let data_dir = named.and_then(|it| {
            let absolute = it.or(default).filter(|it| it.starts_with('/'));
            absolute.ok_or_else(|| "it has no absolute data_dir".to_owned())
        });
        let failed = |why| format!("read {}: {why}; set PGRAFT_SOCKET or --socket", path.display());
        found.insert(
            Path::new(&data_dir.map_err(failed).map_err(Error::Other)?).join("pgraft.sock"),
        );
    }
    if found.len() > 1 {
        let all = Vec::from_iter(found.iter().map(|it| it.display().to_string())).join(", ");
        return Err(Error::Other(format!(
            "this computer has several clusters; set PGRAFT_SOCKET or --socket to one of {all}"
        )));
    }
    Ok(found.pop_first())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_cluster_is_chosen() {
        let etc = tempfile::tempdir().unwrap();
        let with = |file: &str, text: &str| {
            let path = etc.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            socket(etc.path()).map_err(|it| it.to_string())
        };
        let main = Ok(Some("/var/lib/postgresql/15/main.pgraft/pgraft.sock".into()));
        assert_eq!(with("postgresql/15/other/postgresql.conf", ""), Ok(None));
        assert_eq!(with("postgresql/15/main/pgraft.toml", "name = 'a'"), main);
        let upgraded = "DATA_DIR = '/var/lib/postgresql/15/main.pgraft/'";
        assert_eq!(with("postgresql/17/main/pgraft.toml", upgraded), main);
        assert!(with("pgraft/run.toml", "data_dir = '/b'").unwrap_err().contains("/b/pgraft.sock"));
        assert!(with("pgraft/run.toml", "data_dir =").unwrap_err().contains("run.toml"));
    }
}
