//! Builds the queries for what the databases need from the operating system: libraries, extensions
//! and collations. Replication does not carry these, so a periodic check looks for them before a
//! standby is promoted. Each query returns JSON for the struct that builds it.
//!
//! No library is loaded for a check, because that would run its code.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The first version that records the version of a database's own collation.
const RECORDING_MAJOR: u32 = 15;
/// The first version that searches `dynamic_library_path` for names that begin with `$libdir`.
const SEARCHING_MAJOR: u32 = 18;

/// A collation or an extension whose version differs. The queries return it as a JSON array.
#[derive(Deserialize)]
#[serde(from = "(String, String, String)")]
pub(crate) struct Mismatch {
    pub(crate) name: String,
    /// The version in the database's catalog.
    pub(crate) recorded: String,
    /// The version on this computer.
    pub(crate) actual: String,
}

impl From<(String, String, String)> for Mismatch {
    fn from((name, recorded, actual): (String, String, String)) -> Mismatch {
        Mismatch { name, recorded, actual }
    }
}

/// What one session can see of the whole server.
#[derive(Default, Deserialize)]
pub(crate) struct ServerNeeds {
    pub(crate) databases: Vec<String>,
    /// The databases whose collation of the C library has another version.
    pub(crate) collations: Vec<Mismatch>,
    pub(crate) libdir: String,
    sharedir: String,
    /// The value of `max_replication_slots`.
    pub(crate) slots: usize,
    /// The WAL senders that other programs do not use.
    pub(crate) senders: usize,
    /// The value of [`FINGERPRINT`]. While it stays the same, the needs cannot have changed.
    #[serde(rename = "signs")]
    pub(crate) fingerprint: String,
}

/// What a session can see of its own database.
#[derive(Default, Deserialize)]
pub(crate) struct DatabaseNeeds {
    pub(crate) libraries: Vec<String>,
    pub(crate) library_path: String,
    pub(crate) extensions: Vec<Mismatch>,
    pub(crate) collations: Vec<Mismatch>,
}

/// An SQL expression whose value changes with each commit and each reload.
pub(crate) const FINGERPRINT: &str =
    "concat(pg_current_snapshot(), pg_last_xact_replay_timestamp(), pg_conf_load_time())";
/// Selects the databases to check. A session in a template would delay `CREATE DATABASE`, and the
/// limit -2 marks a half dropped database.
const IN_USE: &str = "datallowconn AND NOT datistemplate AND datconnlimit <> -2";

/// An SQL array of each [`Mismatch`] in the query `rows`, which returns a name and two versions.
/// `OFFSET` keeps the planner from calling the version functions for rows that `rows` filters out.
fn mismatches(rows: &str) -> String {
    format!(
        "array(SELECT json_build_array(name, recorded, coalesce(actual, 'none'))
                 FROM ({rows} OFFSET 0) found (name, recorded, actual)
                WHERE recorded <> coalesce(actual, '') ORDER BY name)"
    )
}

/// A query for [`mismatches`] about the default collations of databases. `name` is the SQL
/// expression that labels a row. `condition` is ignored before [`RECORDING_MAJOR`], where every
/// database uses the C library (the provider `c`).
fn database_collations(major: u32, name: &str, condition: &str) -> String {
    if major >= RECORDING_MAJOR {
        return format!(
            "SELECT {name}, datcollversion, pg_database_collation_actual_version(oid)
               FROM pg_database WHERE {IN_USE} AND {condition}"
        );
    }
    // initdb has recorded the version for the collation with the same locale.
    format!(
        "SELECT {name}, collversion, pg_collation_actual_version(c.oid)
           FROM pg_database JOIN pg_collation c ON collprovider = 'c'
            AND lower(replace(collname, '-', '')) = lower(replace(datcollate, '-', ''))
          WHERE {IN_USE}"
    )
}

impl ServerNeeds {
    /// Makes the fingerprint also change when a package adds or removes an extension or a locale.
    pub(crate) fn with_packages_in_fingerprint(mut self) -> ServerNeeds {
        let extensions = format!("{}/extension", self.sharedir);
        for path in [&extensions, "/usr/lib/locale", "/usr/lib/locale/locale-archive"] {
            let found = crate::files::metadata(path.as_ref());
            let changed = found.map(|it| it.map(|it| (it.ctime(), it.ctime_nsec())));
            self.fingerprint += &format!("{changed:?}");
        }
        self
    }

    pub(crate) fn query(major: u32) -> String {
        // ICU can be missing, and its error would hide all other results.
        let collations = mismatches(&database_collations(major, "datname", "datlocprovider = 'c'"));
        format!(
            "SELECT to_json(server) FROM (SELECT {collations} AS collations,
                array(SELECT datname FROM pg_database WHERE {IN_USE}) AS databases,
                (SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR') AS libdir,
                current_setting('max_replication_slots')::int AS slots,
                (SELECT setting FROM pg_config WHERE name = 'SHAREDIR') AS sharedir,
                {FINGERPRINT} AS signs,
                (SELECT current_setting('max_wal_senders')::int - count(*) FROM pg_stat_replication
                  WHERE application_name <> 'pgraft') AS senders) server"
        )
    }
}

impl DatabaseNeeds {
    pub(crate) fn query(major: u32) -> String {
        // Only indexes and partitions store data in the order of a collation.
        let mut collations = "SELECT collname, collversion, pg_collation_actual_version(oid)
              FROM pg_collation WHERE collversion IS NOT NULL AND oid IN (
                SELECT unnest(indcollation) FROM pg_index
                 UNION SELECT unnest(partcollation) FROM pg_partitioned_table)"
            .to_owned();
        if major >= RECORDING_MAJOR {
            let own = database_collations(major, "'default'", "datname = current_database()");
            collations += &format!(" UNION ALL {own}");
        }
        let collations = mismatches(&collations);
        // Objects with an id below 16384 (`FirstNormalObjectId`) are part of PostgreSQL.
        let extensions = mismatches(
            "SELECT extname, extversion, default_version FROM pg_extension
               JOIN pg_available_extensions() ON name = extname WHERE oid >= 16384",
        );
        format!(
            "SELECT to_json(needs) FROM (SELECT {collations} AS collations,
                {extensions} AS extensions, current_setting('dynamic_library_path') AS library_path,
                array(SELECT DISTINCT probin FROM pg_proc WHERE oid >= 16384 AND prolang = (
                    SELECT oid FROM pg_language WHERE lanname = 'c')) AS libraries) needs"
        )
    }
}

/// Whether a version is certainly older than another one.
pub(crate) fn is_older(version: &str, than: &str) -> bool {
    let numbers =
        |text: &str| text.split(['.', '-']).map(|it| it.parse().ok()).collect::<Option<Vec<u64>>>();
    numbers(version).zip(numbers(than)).is_some_and(|(version, than)| version < than)
}

/// The files that PostgreSQL tries for a library. They can be relative to the data directory.
pub(crate) fn library_files(name: &str, path: &str, libdir: &str, major: u32) -> Vec<PathBuf> {
    let expand = |text: &str| {
        text.strip_prefix("$libdir")
            .map_or_else(|| text.to_owned(), |rest| format!("{libdir}{rest}"))
    };
    let bare = match name.strip_prefix("$libdir/") {
        Some(rest) if major >= SEARCHING_MAJOR => rest,
        _ => name,
    };
    // Only a name without a folder is searched in `path`, the `dynamic_library_path`.
    let searched = if bare.contains('/') { Vec::new() } else { Vec::from_iter(path.split(':')) };
    let files = searched.into_iter().map(|folder| Path::new(&expand(folder)).join(bare));
    let files = files.chain([expand(name).into()]);
    files.flat_map(|file| [crate::files::with_suffix(&file, ".so"), file]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_is_searched_where_postgres_searches() {
        let finds = |name, major, file: &str| {
            library_files(name, "$libdir:/opt", "/lib", major).contains(&file.into())
        };
        assert!(finds("a", 17, "/lib/a.so") && finds("a.so", 17, "/opt/a.so"));
        assert!(finds("$libdir/a-1.2", 17, "/lib/a-1.2.so") && finds("/x/a", 17, "/x/a.so"));
        assert_eq!([17, 18].map(|major| finds("$libdir/a", major, "/opt/a.so")), [false, true]);
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(
            ["1.9", "1.10", "2", "none"].map(|it| is_older(it, "1.10")),
            [true, false, false, false]
        );
    }
}
