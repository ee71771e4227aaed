//! HAProxy with the manual's configuration, and with the checks that users of Patroni have.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::path::Path;

use pgraft_servers::network::host;
use pgraft_servers::{PATIENCE, Process};

use crate::cluster::Cluster;
use crate::scenarios::tools::{self, OUTPOST};

const STATISTICS_PORT: u16 = 7000;
/// These ports have the usual intervals of Patroni's users. The second one leads to PgBouncer.
pub(super) const USUAL_PORTS: [u16; 2] = [5002, 5003];

/// The words after `option httpchk`, and whether a primary, a voter and a copy pass.
const CHECKS: [(&str, [bool; 3]); 15] = [
    ("", [true, false, false]),
    ("OPTIONS /master", [true, false, false]),
    ("OPTIONS/master", [true, false, false]),
    ("HEAD /primary", [true, false, false]),
    ("GET /leader HTTP/1.1", [true, false, false]),
    ("/read-write", [true, false, false]),
    ("OPTIONS/replica", [false, true, true]),
    ("GET /replica?lag=100MB HTTP/1.0", [false, true, true]),
    ("OPTIONS /sync", [false, true, false]),
    ("GET /quorum", [false, true, false]),
    ("OPTIONS /async?lag=104857600", [false, false, true]),
    ("GET /read-only", [true, true, true]),
    ("GET /read-only-sync", [true, true, false]),
    ("GET /readiness", [true, true, true]),
    ("GET /standby-leader", [false, false, false]),
];

fn servers(port: u16) -> String {
    let line =
        |node| format!("server node{node} {}:{port} maxconn 100 check port 8008\n", host(node));
    [1, 2, 3].map(line).concat()
}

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
            servers(target)
        )
    }));
    parts.extend(CHECKS.iter().enumerate().map(|(number, (words, _))| {
        format!(
            "backend check{number}\noption httpchk {words}\nhttp-check expect status 200\n\
             default-server inter 2s fall 1 rise 1\n{}",
            servers(5432)
        )
    }));
    let file = tools::write(cluster, "haproxy.cfg", &parts.concat())?;
    tools::start(cluster, OUTPOST, program, &["-db", "-f", &file])
}

/// The pairs of a section and a server that has passed its last check.
fn passing() -> io::Result<BTreeSet<String>> {
    let mut stream = TcpStream::connect((host(OUTPOST), STATISTICS_PORT))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"show stat\n")?;
    let table = io::read_to_string(stream)?;
    let rows = table.lines().map(|line| line.split(',').collect::<Vec<_>>());
    // The status is "UP 1/3" before the first check, and while a server goes down.
    let is_up = |row: &Vec<&str>| row.get(17).is_some_and(|status| status.starts_with("UP"));
    let rows = rows.filter(is_up).filter(|row| row[1].starts_with("node"));
    Ok(rows.map(|row| format!("{} {}", row[0], row[1])).collect())
}

/// Waits until each section has exactly the servers that it should have.
pub(super) fn expect(
    cluster: &mut Cluster<'_>,
    primary: u64,
    voters: &[u64],
    copies: &[u64],
) -> Result<(), String> {
    let mut sections = vec![("standbys".to_owned(), [false, true, true])];
    let to_primary = USUAL_PORTS.map(|port| format!("usual{port}")).into_iter();
    sections.extend(to_primary.chain(["primary".to_owned()]).map(|it| (it, [true, false, false])));
    sections.extend(CHECKS.iter().enumerate().map(|(number, it)| (format!("check{number}"), it.1)));
    let (primaries, mut expected) = ([primary], BTreeSet::new());
    for (section, passes) in sections {
        let groups = [&primaries[..], voters, copies].into_iter().zip(passes).filter(|it| it.1);
        expected.extend(groups.flat_map(|it| it.0).map(|node| format!("{section} node{node}")));
    }
    tools::expect(cluster, "HAProxy has no wrong and no missing servers", &Vec::new(), || {
        let found = passing().map_err(|error| format!("HAProxy: {error}"))?;
        Ok(found.symmetric_difference(&expected).cloned().collect())
    })
}
