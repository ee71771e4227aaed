//! Answers the other servers on the TCP port of this server's gate (its replication proxy).
//!
//! Each connection begins with a greeting that names its [`Purpose`]. Connections for heartbeats
//! (*pulses*), WAL, read leases and PostgreSQL's tools go to the primary's side of the gate. Most
//! others get one [`Reply`]. The [`Hub`] gives access to the *keeper*, which makes the decisions of
//! this server.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use pgraft_supervisor::keeper::KeeperRequest;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::{operator, status};
use crate::archive::segments;
use crate::config::inspection;
use crate::eras::{inquiries, sources};
use crate::error::Result;
use crate::gate::lead;
use crate::hooks::pool;
use crate::hub::Hub;
use crate::layout::{self, Layout};
use crate::link::protocol::{CopySize, Purpose, Reply, accept_link};
use crate::parts::Parts;
use crate::scope::run_blocking;
use crate::sql::{self, FLUSH};
use crate::{directory, files, take_over};

const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The limit for connections that are open at the same time. Each needs two file descriptors.
const CONNECTIONS_MAX: usize = 256;

/// Answers each connection in a task of its own. Connections beyond the limit are closed.
pub(crate) async fn serve(parts: &'static Parts, listener: TcpListener) {
    // Each task holds a clone, so the reference count tells the number of connections.
    let connections = Rc::new(());
    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let counted = Rc::clone(&connections);
        if Rc::strong_count(&counted) <= CONNECTIONS_MAX {
            spawn_local(async move {
                // The other server reports the error, so a debug line is enough here.
                if let Err(error) = answer(parts, stream).await {
                    tracing::debug!(%peer, "a connection to the gate has ended: {error}");
                }
                drop(counted);
            });
        }
    }
}

async fn answer(parts: &Parts, stream: TcpStream) -> Result<()> {
    let hub = parts.hub;
    let (mut link, from, purpose) = accept_link(hub, parts.links, stream).await?;
    let reply = match purpose {
        Purpose::Pulses { epoch }
        | Purpose::Wal { epoch }
        | Purpose::Reads { epoch }
        | Purpose::Tool { epoch, .. } => {
            return lead::serve(hub, parts.gateway, link, from, epoch, purpose).await;
        }
        Purpose::Size => measure_data_directory(hub).await,
        // A standby asks whether it may take its base backup now.
        Purpose::CopyTurn => match hub.request(KeeperRequest::PermitBaseBackup(from)) {
            Ok(()) => Reply::Accepted,
            Err(why) => Reply::Wait(why.to_string()),
        },
        // A standby offers WAL files that this primary must still archive.
        Purpose::Archive => return segments::fetch(hub, parts.archive, link, from).await,
        Purpose::Segment(wanted) => return sources::send(hub.options, link, wanted).await,
        Purpose::Flush => reply_to(sql::run(hub, FLUSH).await),
        // A switch of the segment moves the end of the WAL towards this LSN.
        Purpose::Approach(lsn) => {
            let is_before = format!("pg_current_wal_insert_lsn() < '{lsn}'");
            let switch = format!("SELECT pg_switch_wal() WHERE {is_before}; {FLUSH}");
            reply_to(sql::run(hub, &switch).await)
        }
        Purpose::Reinit => reply_to(operator::request_reinit(parts).await),
        // The plan of an operator's command, such as a restore, needs facts from this server.
        Purpose::Era(inquiry) => Reply::Findings(
            inquiries::answer(hub, parts.check_results, parts.staging, inquiry).await.into(),
        ),
        Purpose::TakeOverReport => {
            Reply::TakeOverReport(inquiries::take_over_report(hub, parts.check_results).await)
        }
        // In a take-over, this server bootstraps the new Raft cluster of the survivors.
        Purpose::Found(change) => {
            reply_to(take_over::begin_founding(hub, parts.take_over, change, None).await)
        }
        // The same, with a chosen era (a database from before a restore or major upgrade).
        Purpose::FoundInEra { change, era } => {
            reply_to(take_over::begin_founding(hub, parts.take_over, change, Some(era)).await)
        }
        Purpose::Delay(request) => {
            let done = super::delay::carry_out(parts, request).await;
            done.map_or_else(|why| Reply::Refused(why.to_string()), Reply::Done)
        }
        // `pgraft config` compares the settings of the servers.
        Purpose::Values => Reply::Values(inspection::comparison_rows(hub, parts.config).await),
        // A switchover pauses the connection pool. The connection ends when that is done.
        Purpose::Pause(at) => {
            pool::request_pause(hub, at);
            link.send(&Reply::Accepted).await?;
            pool::await_pause(hub).await;
            return Ok(());
        }
        Purpose::Status => Reply::Status(status::own(parts).into()),
    };
    link.send(&reply).await
}

fn reply_to(done: Result<()>) -> Reply {
    done.map_or_else(|why| Reply::Refused(why.to_string()), |()| Reply::Accepted)
}

/// Tells a standby what it must know before a base backup of this primary: the size of the data
/// directory without its WAL, its tablespaces, and the files that cannot be read.
async fn measure_data_directory(hub: &Hub) -> Reply {
    let pgdata = hub.options.pgdata.clone();
    let major = hub.programs.major();
    let measure = move || {
        // The backup would pass a damaged `PG_VERSION` on to the standby.
        directory::repair_version(&pgdata, major)?;
        let layout = Layout::without_major(&pgdata)?;
        layout.remove_lost_and_found();
        let any_depth = u32::MAX;
        let checks = [layout.check_readable(any_depth), layout.check_wal_readable()];
        let unreadable = checks.map(|it| it.err().map(|why| why.to_string())).into();
        // For each symbolic link except `pg_wal`: its target, and the identity of that folder.
        let mut links = BTreeMap::new();
        for (link, folder) in layout.links.into_iter().filter(|(link, _)| link != directory::WAL) {
            let text = files::link_text(&pgdata.join(&link))?;
            links.extend(text.map(|text| (link, (text, layout::folder_identity(&folder)))));
        }
        let names = directory::contents(&pgdata)?.into_iter();
        let sizes = names.filter(|it| it != directory::WAL).map(|it| files::size(&pgdata.join(it)));
        let tablespaces = links.values().map(|(text, _)| text.clone()).collect();
        Result::Ok(CopySize { bytes: sizes.sum(), tablespaces, links, unreadable })
    };
    let refuse = |why| Reply::Refused(format!("on {}, {why}", hub.options.name));
    let is_primary = hub.keeper().gate_leads();
    match is_primary {
        true => run_blocking(measure).await.map_or_else(refuse, Reply::Size),
        false => Reply::Refused("it is not the primary now".to_owned()),
    }
}
