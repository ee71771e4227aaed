//! The Unix sockets at which PostgreSQL's programs on this server reach the primary. The gate (the
//! replication proxy) listens on them, and forwards each connection to the current primary.

use std::path::PathBuf;

use crate::hub::Hub;
use crate::sql;

/// The folder of the sockets.
pub(crate) const FOLDER: &str = "gate";
/// The number in the name of the socket for the WAL receiver.
pub(crate) const RECEIVER_PORT: u16 = 1;
/// The number in the name of the socket for `pg_basebackup` and `pg_rewind`.
pub(crate) const TOOL_PORT: u16 = 2;

pub(crate) fn socket(hub: &Hub, port: u16) -> PathBuf {
    hub.sockets.join(FOLDER).join(format!(".s.PGSQL.{port}"))
}

/// The connection string with which a program of this server reaches the primary.
pub(crate) fn connection_string(hub: &Hub, port: u16) -> String {
    let folder = hub.sockets.join(FOLDER);
    // The primary's gate chooses the role. The options replace those of the environment. Each line
    // has the first major version whose libpq knows its options, or 0 for all versions.
    let fixed = [
        ("user=pgraft sslmode=disable gssencmode=disable target_session_attrs=any", 0),
        ("hostaddr='' options='' requirepeer='' sslrootcert='' channel_binding=disable", 0),
        ("require_auth='' sslcertmode=disable", 16),
        ("sslnegotiation=postgres", 17),
        ("min_protocol_version=3.0 max_protocol_version=3.0", 18),
    ];
    let fixed = fixed.iter().filter(|(_, first_major)| hub.programs.major() >= *first_major);
    let fixed = Vec::from_iter(fixed.map(|(options, _)| *options)).join(" ");
    let database = sql::database().replace('\\', "\\\\").replace('\'', "\\'");
    format!("host={} port={port} dbname='{database}' {fixed}", folder.display())
}
