//! Runs HAProxy with the manual's configuration, and with the HTTP checks that users of Patroni
//! have. Its statistics show which servers pass each check, which must match their roles.
//!
//! The role `copy` is an asynchronous standby; a *voter* counts for commits and can be promoted.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::path::Path;

use pgraft_servers::network::host;
use pgraft_servers::{PATIENCE, Process};

use crate::cluster::Cluster;
use crate::scenarios::tools::{self, TOOLS_HOST};

/// The roles that pass a check.
#[derive(Clone, Copy)]
struct Passing {
    primary: bool,
    voter: bool,
    copy: bool,
}

const NOBODY: Passing = Passing { primary: false, voter: false, copy: false };
const PRIMARY: Passing = Passing { primary: true, ..NOBODY };
const VOTERS: Passing = Passing { voter: true, ..NOBODY };
const COPIES: Passing = Passing { copy: true, ..NOBODY };
const STANDBYS: Passing = Passing { voter: true, copy: true, ..NOBODY };
const PRIMARY_AND_VOTERS: Passing = Passing { primary: true, voter: true, ..NOBODY };
const EVERYBODY: Passing = Passing { primary: true, voter: true, copy: true };

/// The column `status` of `show stat`. The first two columns name the section and the server.
const STATUS_COLUMN: usize = 17;

const STATISTICS_PORT: u16 = 7000;
/// These ports have the usual intervals of Patroni's users. The second one leads to PgBouncer.
pub(super) const USUAL_PORTS: [u16; 2] = [5002, 5003];

/// The words after `option httpchk`, and the roles that must pass.
const CHECKS: [(&str, Passing); 15] = [
    ("", PRIMARY),
    ("OPTIONS /master", PRIMARY),
    ("OPTIONS/master", PRIMARY),
    ("HEAD /primary", PRIMARY),
    ("GET /leader HTTP/1.1", PRIMARY),
    ("/read-write", PRIMARY),
    ("OPTIONS/replica", STANDBYS),
    ("GET /replica?lag=100MB HTTP/1.0", STANDBYS),
    ("OPTIONS /sync", VOTERS),
    ("GET /quorum", VOTERS),
    ("OPTIONS /async?lag=104857600", COPIES),
    ("GET /read-only", EVERYBODY),
    ("GET /read-only-sync", PRIMARY_AND_VOTERS),
    ("GET /readiness", EVERYBODY),
    ("GET /standby-leader", NOBODY),
];

/// Lists the three servers. Clients go to `port`, and checks to the HTTP port of `pgraft run`.
fn server_lines(port: u16) -> String {
    let line =
        |node| format!("server node{node} {}:{port} maxconn 100 check port 8008\n", host(node));
    [1, 2, 3].map(line).concat()
}

/// Starts HAProxy with the manual's sections `primary` and `standbys`, a section `usualPORT` for
/// each of [`USUAL_PORTS`], and a section `checkN`, without clients, for each of [`CHECKS`].
pub(super) fn start(cluster: &Cluster<'_>, program: &Path) -> Result<Process, String> {
    let mut parts = vec![
        format!("global\nmaxconn 200\nstats socket ipv4@*:{STATISTICS_PORT}\n"),
        tools::example("listen primary")?,
        "defaults\nmode tcp\nretries 2\ntimeout connect 4s\ntimeout check 5s\n\
         timeout client 30m\ntimeout server 30m\n"
            .to_owned(),
    ];
    parts.extend(USUAL_PORTS.into_iter().zip([5432, 6432]).map(|(port, target)| {
        format!(
            "listen usual{port}\nbind *:{port}\noption httpchk\nhttp-check expect status 200\n\
             default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions\n{}",
            server_lines(target)
        )
    }));
    parts.extend(CHECKS.iter().enumerate().map(|(number, (words, _))| {
        format!(
            "backend check{number}\noption httpchk {words}\nhttp-check expect status 200\n\
             default-server inter 2s fall 1 rise 1\n{}",
            server_lines(5432)
        )
    }));
    let file = tools::write(cluster, "haproxy.cfg", &parts.concat())?;
    tools::start(cluster, TOOLS_HOST, program, &["-db", "-f", &file])
}

/// The pairs of a section and a server that has passed its last check.
fn passing() -> io::Result<BTreeSet<String>> {
    let mut stream = TcpStream::connect((host(TOOLS_HOST), STATISTICS_PORT))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"show stat\n")?;
    let table = io::read_to_string(stream)?;
    let rows = table.lines().map(|line| line.split(',').collect::<Vec<_>>());
    // The status is "UP 1/3" before the first check, and while a server goes down.
    let is_up =
        |row: &Vec<&str>| row.get(STATUS_COLUMN).is_some_and(|status| status.starts_with("UP"));
    // The name leaves out HAProxy's summary rows, such as `BACKEND`.
    let rows = rows.filter(is_up).filter(|row| row[1].starts_with("node"));
    Ok(rows.map(|row| format!("{} {}", row[0], row[1])).collect())
}

/// Waits until each section has exactly the servers that it should have.
pub(super) fn wait_for_backends(
    cluster: &mut Cluster<'_>,
    primary: u64,
    voters: &[u64],
    copies: &[u64],
) -> Result<(), String> {
    let mut sections = vec![("standbys".to_owned(), STANDBYS)];
    let to_primary = USUAL_PORTS.map(|port| format!("usual{port}")).into_iter();
    sections.extend(to_primary.chain(["primary".to_owned()]).map(|it| (it, PRIMARY)));
    for (number, (_, passes)) in CHECKS.into_iter().enumerate() {
        sections.push((format!("check{number}"), passes));
    }
    let primaries = [primary];
    let mut expected = BTreeSet::new();
    for (section, passes) in sections {
        let groups =
            [(&primaries[..], passes.primary), (voters, passes.voter), (copies, passes.copy)];
        let nodes = groups.into_iter().filter(|(_, passes)| *passes).flat_map(|(nodes, _)| nodes);
        expected.extend(nodes.map(|node| format!("{section} node{node}")));
    }
    // The awaited value is an empty list of differences, so that a failure shows just those.
    tools::wait_for_value(
        cluster,
        "HAProxy has no wrong and no missing servers",
        &Vec::new(),
        || {
            let found = passing().map_err(|error| format!("HAProxy: {error}"))?;
            Ok(found.symmetric_difference(&expected).cloned().collect())
        },
    )
}
