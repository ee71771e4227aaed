//! A node with a finding: it stores the finding and ends. After the next start it is *excluded*: it
//! has no replica and no connection to other nodes, but tells its clients why, until it has joined
//! anew (`rejoin.rs`).

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pgraft_watch as watch;
use tokio::time::sleep;

use crate::clients::excluded::Excluded;
use crate::clients::{Service, etcd};
use crate::consensus::driver::End;
use crate::consensus::driver::status::StatusSink;
use crate::node::calls::Listener;
use crate::node::finding::{Cause, Finding};
use crate::node::join_protocol::Welcome;
use crate::node::rejoin::Rejoin;

/// Time between two publications of the status.
const PUBLISH_PAUSE: Duration = Duration::from_millis(40);
/// Pause after the finding could not be stored.
const STORE_PAUSE: Duration = Duration::from_secs(1);

/// Whether a node continues its start.
pub(super) enum Start {
    /// It may take part. Contains the cluster's answer if it has just joined anew.
    Continue(Option<Welcome>),
    End(End),
}

/// Returns at once unless the node has a finding, or an administrator wants it to join anew.
pub(super) async fn before_start(
    rejoin: &mut Rejoin<'_>,
    status_sink: &dyn StatusSink,
    stopping: &mut watch::Receiver<bool>,
) -> Result<Start, String> {
    let (path, copy_of) = (rejoin.dir.path(), rejoin.dir.copy_of());
    let finding = match (Finding::stored(path)?, copy_of) {
        _ if rejoin.is_requested_by_file() => None,
        (None, Some(made)) => return Ok(Start::End(End::Excluded(Finding::copied(path, made)))),
        (None, None) => return Ok(Start::Continue(None)),
        (Some(finding), None) if finding.cause == Cause::Copied => {
            Finding::forget(path).map_err(|error| format!("write {}: {error}", path.display()))?;
            return Ok(Start::Continue(None));
        }
        (Some(finding), _) if finding.cause == Cause::Removed => {
            return Ok(Start::End(End::Excluded(finding)));
        }
        (Some(finding), _) => Some(finding),
    };
    let joined = async {
        match finding {
            Some(finding) if finding.cause == Cause::SecondCluster => {
                let mut calls = Listener::start(&**rejoin.env, rejoin.settings, path, None).await?;
                let welcome = stay_out(rejoin, &finding, status_sink, calls.run()).await;
                calls.close().await;
                welcome
            }
            Some(finding) => stay_out(rejoin, &finding, status_sink, pending()).await,
            None => rejoin.until_accepted().await.map(Some),
        }
    };
    tokio::select! {
        biased;
        _ = stopping.wait_for(|stop| *stop) => Ok(Start::End(End::Stopped)),
        welcome = joined => Ok(Start::Continue(welcome?)),
    }
}

/// Answers clients with the finding, until one of them has made the node join anew. Returns
/// `None` if `until` ends first.
pub(super) async fn stay_out(
    rejoin: &mut Rejoin<'_>,
    finding: &Finding,
    status_sink: &dyn StatusSink,
    until: impl Future<Output = ()>,
) -> Result<Option<Welcome>, String> {
    let excluded = Arc::new(Excluded::new(rejoin.env, rejoin.disk, finding, rejoin.requests()));
    tracing::error!("{}", excluded.failure());
    let _refusing = etcd::refuse(rejoin.env, rejoin.settings, excluded.failure().to_string())?;
    rejoin.service.send_replace(Service::Excluded(Arc::clone(&excluded)));
    let publish = async {
        loop {
            status_sink.publish(&excluded.status());
            sleep(PUBLISH_PAUSE).await;
        }
    };
    let joined = async {
        let mut until = pin!(until);
        loop {
            let request = tokio::select! {
                biased;
                () = &mut until => return Ok(None),
                request = rejoin.next_request() => request,
            };
            if let Some(welcome) = rejoin.carry_out(request).await? {
                return Ok(Some(welcome));
            }
        }
    };
    tokio::select! {
        biased;
        welcome = joined => welcome,
        never = publish => never,
    }
}

/// Stores a finding. While that fails, the node does not end by itself: it would be started again,
/// and would take part.
pub(super) async fn remember(
    finding: &Finding,
    dir: &std::path::Path,
    stopping: &mut watch::Receiver<bool>,
) {
    let mut is_logged = false;
    while let Err(error) = finding.store(dir) {
        if !std::mem::replace(&mut is_logged, true) {
            tracing::error!(
                %finding,
                %error,
                "cannot store that this node must not take part; trying again. Repair the disk, \
                 and do not restart the node before"
            );
        }
        if tokio::time::timeout(STORE_PAUSE, stopping.wait_for(|stop| *stop)).await.is_ok() {
            return;
        }
    }
}
